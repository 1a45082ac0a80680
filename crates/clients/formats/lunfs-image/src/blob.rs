//! The bytes of one file of an image, wherever that is stored.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Result, bail};

use crate::refusal::Reason;

/// A file that can be read at any offset.
pub trait Blob: Send + Sync {
    /// Its name in messages.
    fn shown(&self) -> &str;

    /// Its length in bytes.
    fn size(&self) -> u64;

    /// Fills a buffer, which ends within the file.
    fn fill(&self, at: u64, bytes: &mut [u8]) -> Result<()>;

    /// A text that changes with its contents, and is the same on all machines.
    fn version(&self) -> String;

    /// Its modification time, in seconds since 1970.
    fn modified(&self) -> i64;

    /// Fails if it was modified since it was opened.
    fn ensure_unchanged(&self) -> Result<()>;

    /// The end of the hole at this offset, or the offset.
    fn data_from(&self, at: u64) -> Result<u64> {
        Ok(at)
    }

    /// A number that changes whenever it is opened, if its store has one.
    fn openings(&self) -> Option<u64> {
        None
    }

    /// The file of this machine that it is, if any.
    fn as_file(&self) -> Option<&std::fs::File> {
        None
    }

    /// An estimate of its bytes outside holes.
    fn stored(&self) -> u64 {
        self.size()
    }

    /// Reads exactly `len` bytes. `what` names them in the error.
    fn bytes(&self, at: u64, len: usize, what: &str) -> Result<Vec<u8>> {
        self.ensure_len(at.saturating_add(len as u64), what)?;
        let mut bytes = vec![0; len];
        self.fill(at, &mut bytes)?;
        Ok(bytes)
    }

    /// Up to `len` bytes from `at`.
    fn bytes_up_to(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        let rest = usize::try_from(self.size().saturating_sub(at)).unwrap_or(len);
        self.bytes(at, rest.min(len), "end")
    }

    /// All of a file that may have at most `max` bytes.
    fn whole(&self, max: usize) -> Result<Vec<u8>> {
        anyhow::ensure!(self.size() <= max as u64, "{} has more than {max} bytes", self.shown());
        self.bytes_up_to(0, max)
    }

    /// Ensures that the file is at least `end` bytes long.
    fn ensure_len(&self, end: u64, what: &str) -> Result<()> {
        let (shown, len) = (self.shown(), self.size());
        if end > len {
            bail!(Reason::Truncated.error(format!(
                "{shown} is truncated or damaged: its {what} ends at byte {end}, but the file has \
                 {len}"
            )));
        }
        Ok(())
    }
}

/// Ranges of files, one after the other: a member of an archive, or a file in chunks.
pub(crate) struct Joined {
    pub shown: String,
    pub parts: Vec<(Arc<dyn Blob>, Range<u64>)>,
}

impl Blob for Joined {
    fn shown(&self) -> &str {
        &self.shown
    }

    fn size(&self) -> u64 {
        self.parts.iter().fold(0, |sum, (_, range)| sum.saturating_add(range.end - range.start))
    }

    fn fill(&self, mut at: u64, mut bytes: &mut [u8]) -> Result<()> {
        self.ensure_len(at.saturating_add(bytes.len() as u64), "data")?;
        for (file, Range { start, end }) in &self.parts {
            let here = (end - start).saturating_sub(at).min(bytes.len() as u64);
            if here > 0 {
                let (part, rest) = bytes.split_at_mut(here as usize);
                file.fill(start + at, part)?;
                bytes = rest;
            }
            at = at.saturating_sub(end - start);
        }
        Ok(())
    }

    fn version(&self) -> String {
        let each =
            self.parts.iter().map(|(file, range)| format!("{}+{}", file.version(), range.start));
        Vec::from_iter(each).join(",")
    }

    fn modified(&self) -> i64 {
        self.parts.iter().map(|(file, _)| file.modified()).max().unwrap_or(0)
    }

    fn ensure_unchanged(&self) -> Result<()> {
        self.parts.iter().try_for_each(|(file, _)| file.ensure_unchanged())
    }
}

/// Reads a file as a stream. `admit` gets the length of each read, and may refuse it.
pub(crate) struct Stream<'a> {
    pub file: &'a dyn Blob,
    pub at: u64,
    pub admit: &'a mut dyn FnMut(u64) -> Result<()>,
}

impl Read for Stream<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.file.size().saturating_sub(self.at).min(into.len() as u64);
        if len > 0 {
            let read =
                (self.admit)(len).and_then(|()| self.file.fill(self.at, &mut into[..len as usize]));
            read.map_err(io::Error::other)?;
        }
        self.at += len;
        Ok(len as usize)
    }
}

impl Seek for Stream<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.file.size().checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

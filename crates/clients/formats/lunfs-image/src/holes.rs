//! Sparse files in POSIX tar archives, as written by GNU and BSD tar: a map precedes the data.

use std::io::{self, BufRead as _, Read};

use anyhow::{Context, Result, ensure};

use crate::frames::Input;

/// Bounds the sparse map, which is held in memory.
const EXTENTS_MAX: u64 = 4 << 20;
const BLOCK: u64 = 512;

/// The extended headers of a sparse file.
pub struct Sparse {
    pub name: String,
    pub size: u64,
}

impl Sparse {
    /// Reads the extended headers of a file; `None` if it has no holes.
    pub fn of<R: Read>(entry: &mut tar::Entry<'_, R>) -> Result<Option<Sparse>> {
        let Some(extensions) = entry.pax_extensions()? else { return Ok(None) };
        let mut found = Vec::new();
        for extension in extensions {
            let extension = extension?;
            if let Some(key) = extension.key_bytes().strip_prefix(b"GNU.sparse.") {
                let value = String::from_utf8_lossy(extension.value_bytes()).into_owned();
                found.push((key.to_vec(), value));
            }
        }
        if found.is_empty() {
            return Ok(None);
        }
        let value = |key: &[u8]| found.iter().find(|(its, _)| its == key).map(|(_, value)| value);
        ensure!(
            value(b"major").is_some_and(|major| major == "1"),
            "it contains a sparse file in an old format: unpack it with tar, and import the file"
        );
        let size = value(b"realsize").and_then(|size| size.parse().ok());
        let name = value(b"name").cloned().context("a sparse file has no name")?;
        Ok(Some(Sparse { name, size: size.context("a sparse file has no size")? }))
    }
}

/// Reads a sparse file, with zeroes for its holes.
pub struct Holes<'a> {
    data: Input<'a>,
    /// Start and length of each extent, the next one last.
    extents: Vec<(u64, u64)>,
    at: u64,
    size: u64,
}

impl<'a> Holes<'a> {
    pub fn new(mut data: Input<'a>, size: u64) -> io::Result<Holes<'a>> {
        let mut read = 0;
        let mut number = || {
            let mut line = Vec::new();
            read += data.by_ref().take(BLOCK).read_until(b'\n', &mut line)? as u64;
            let number =
                std::str::from_utf8(&line).ok().and_then(|text| text.trim_end().parse().ok());
            number.ok_or_else(|| io::Error::other("its sparse map is damaged"))
        };
        let count: u64 = number()?;
        let mut extents = Vec::new();
        let mut end = 0;
        for _ in 0..count.min(EXTENTS_MAX) {
            let (start, len): (u64, u64) = (number()?, number()?);
            let is_next = start >= end && start.checked_add(len).is_some_and(|end| end <= size);
            if !is_next {
                return Err(io::Error::other("its sparse map is damaged"));
            }
            end = start + len;
            extents.push((start, len));
        }
        if count > EXTENTS_MAX {
            return Err(io::Error::other("it has too many holes"));
        }
        extents.reverse();
        let padding = read.next_multiple_of(BLOCK) - read;
        io::copy(&mut data.by_ref().take(padding), &mut io::sink())?;
        Ok(Holes { data, extents, at: 0, size })
    }
}

impl Read for Holes<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.extents.last().is_some_and(|(start, len)| start + len == self.at) {
            self.extents.pop();
        }
        let next = self.extents.last().copied();
        let is_data = next.is_some_and(|(start, _)| start <= self.at);
        let end = match next {
            Some((start, len)) if is_data => start + len,
            Some((start, _)) => start,
            None => self.size,
        };
        let len = usize::try_from(end - self.at).unwrap_or(into.len()).min(into.len());
        let part = &mut into[..len];
        let read = if is_data {
            self.data.read(part)?
        } else {
            part.fill(0);
            len
        };
        if read == 0 && len > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.at += read as u64;
        Ok(read)
    }
}

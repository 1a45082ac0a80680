//! Unpacks an image into a file, within size limits.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, bail, ensure};
use tar::EntryType;

use super::detect::{HEAD, Kind, kind};
use super::file::ImageFile;
use super::frames::{Frames, Input};
use super::holes::{Holes, Sparse};
use super::member::{Choice, Rank, rank};
use super::parts::Start;
use crate::output::progress::Progress;
use crate::output::size::Size;

/// Maximum nesting of archives and compression, as in `box.tar.gz` with a `disk.vmdk.gz`.
const DEPTH_MAX: usize = 4;
/// Maximum number of archive members.
const MEMBERS_MAX: usize = 100_000;
/// Granularity of writes and zero detection.
const PIECE: usize = 256 << 10;
static ZEROES: [u8; PIECE] = [0; PIECE];

/// Limits on the unpacked size.
#[derive(Clone, Copy)]
pub struct Limits {
    /// Bytes of a raw disk.
    pub raw: u64,
    /// Bytes of an image file in another format.
    pub image: u64,
    /// Allocated (non-zero) bytes of either.
    pub data: u64,
}

/// Parameters of an unpack operation.
pub struct Unpack<'a> {
    /// The archive member to extract.
    pub member: Option<&'a str>,
    pub limits: Limits,
    /// Set when the user interrupts the command.
    pub cancelled: &'a AtomicBool,
}

impl Unpack<'_> {
    /// Unpacks an image into an empty file.
    pub fn run(&self, packed: &ImageFile, into: File) -> Result<ImageFile> {
        let mut output = Output { file: &into, unpack: self, at: 0, data: 0, max: 0 };
        let member = match kind(&packed.bytes_up_to(0, HEAD)?, Some(packed.len)) {
            Kind::Zip => self.zip(packed, &mut output).map(Some),
            _ => {
                let mut stream = Input::new(self.with_progress(packed.reader(), packed.len));
                self.stream(&mut stream, &mut output, self.member, 0)
            }
        };
        // Report the cancellation, not the error that it caused.
        ensure!(!self.cancelled.load(Ordering::Relaxed), "interrupted by a signal");
        let member = member?;
        into.set_len(output.at)?;
        ensure!(
            self.member.is_none() || member.is_some(),
            "{} is not an archive: omit --from-member",
            packed.shown
        );
        let shown = &packed.shown;
        let shown = member.map_or(shown.clone(), |member| format!("{member} in {shown}"));
        ImageFile::new(into, shown, Vec::new())
    }

    fn with_progress<R: Read>(&self, stream: R, len: u64) -> ProgressReader<'_, R> {
        let progress = Progress::new("unpacking", len);
        ProgressReader { stream, at: 0, cancelled: self.cancelled, progress }
    }

    /// Unpacks a stream. For an archive, returns the name of the extracted member.
    fn stream(
        &self,
        input: &mut Input<'_>,
        output: &mut Output<'_>,
        wanted: Option<&str>,
        depth: usize,
    ) -> Result<Option<String>> {
        let head = input.peek(HEAD).context(DAMAGED)?;
        let kind = kind(head, (head.len() < HEAD).then_some(head.len() as u64));
        ensure!(depth < DEPTH_MAX, "it is packed more than {DEPTH_MAX} times");
        match kind {
            Kind::Packed(packing) => {
                let mut unpacked = Input::new(Frames::new(packing, Input::new(input)));
                let member = self.stream(&mut unpacked, output, wanted, depth + 1)?;
                // Drain the stream to verify its trailing checksum.
                io::copy(&mut unpacked, &mut io::sink()).context(DAMAGED)?;
                Ok(member)
            }
            Kind::Tar => {
                let member = self.tar(input, output, wanted, depth)?;
                // Read the archive's padding to reach the checksum of the enclosing container.
                io::copy(input, &mut io::sink()).context(DAMAGED)?;
                Ok(Some(member))
            }
            Kind::Zip => bail!("it contains a zip archive: unpack it, and import that"),
            Kind::Other(what, advice) => bail!("its content is {what}, not a disk. {advice}"),
            Kind::Image(_) | Kind::Raw => {
                let is_raw = kind == Kind::Raw;
                output.begin(if is_raw { self.limits.raw } else { self.limits.image })?;
                output.copy(input)?;
                Ok(None)
            }
        }
    }

    fn tar(
        &self,
        input: &mut Input<'_>,
        output: &mut Output<'_>,
        wanted: Option<&str>,
        depth: usize,
    ) -> Result<String> {
        let mut choice = Choice::new(wanted);
        let mut archive = tar::Archive::new(input);
        for entry in archive.entries().context(DAMAGED)?.take(MEMBERS_MAX) {
            let mut entry = entry.context(DAMAGED)?;
            let sparse = Sparse::of(&mut entry)?;
            let (name, size) = match &sparse {
                Some(Sparse { name, size }) => (name.clone(), *size),
                None => (String::from_utf8_lossy(&entry.path_bytes()).into_owned(), entry.size()),
            };
            let kind = entry.header().entry_type();
            let is_file =
                matches!(kind, EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse);
            if !is_file {
                // A link could refer to another member or to a file on this server.
                let is_wanted = wanted.is_some() && choice.take(&name, 0, || unreachable!());
                ensure!(!is_wanted, "{name} is a link or directory, not a file");
                continue;
            }
            let stored = entry.size();
            let mut file = CountingReader { stream: entry, len: 0 };
            let mut member = match &sparse {
                Some(_) => Input::new(Holes::new(Input::new(&mut file), size).context(DAMAGED)?),
                None => Input::new(&mut file),
            };
            let head = member.peek(HEAD).context(DAMAGED)?;
            if !choice.take(&name, size, || classify(&name, head, size)) {
                continue;
            }
            self.stream(&mut member, output, None, depth + 1)?;
            drop(member);
            let len = file.len;
            ensure!(
                len == stored,
                "it is truncated: {len} of {stored} bytes of {name} are present"
            );
        }
        choice.end().map_err(|why| anyhow!(why))
    }

    fn zip(&self, packed: &ImageFile, output: &mut Output<'_>) -> Result<String> {
        let mut archive = zip::ZipArchive::new(packed.reader()).context(DAMAGED)?;
        let mut choice = Choice::new(self.member);
        let mut taken = 0;
        for index in 0..archive.len().min(MEMBERS_MAX) {
            let file = archive.by_index(index).context("it cannot be unpacked")?;
            let (name, size) = (file.name()?.into_owned(), file.size());
            if file.is_dir() {
                continue;
            }
            let mut file = Input::new(file);
            let head = file.peek(HEAD).context(DAMAGED)?;
            if choice.take(&name, size, || classify(&name, head, size)) {
                taken = index;
            }
        }
        let name = choice.end().map_err(|why| anyhow!(why))?;
        let file = archive.by_index(taken)?;
        let size = file.size();
        self.stream(&mut Input::new(self.with_progress(file, size)), output, None, 1)?;
        Ok(name)
    }
}

fn classify(name: &str, head: &[u8], size: u64) -> (Rank, Start) {
    (rank(name, head, size), Start::of(head, size))
}

const DAMAGED: &str = "it is truncated or damaged";

/// A cancellable reader that reports progress.
struct ProgressReader<'a, R> {
    stream: R,
    at: u64,
    cancelled: &'a AtomicBool,
    progress: Progress,
}

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("interrupted by a signal"));
        }
        let read = self.stream.read(into)?;
        self.at += read as u64;
        self.progress.reach(self.at);
        Ok(read)
    }
}

/// A stream that counts its bytes.
struct CountingReader<R> {
    stream: R,
    len: u64,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(into)?;
        self.len += read as u64;
        Ok(read)
    }
}

/// The sparse output file.
struct Output<'a> {
    file: &'a File,
    unpack: &'a Unpack<'a>,
    at: u64,
    data: u64,
    max: u64,
}

impl Output<'_> {
    /// Truncates the file and sets its maximum length.
    fn begin(&mut self, max: u64) -> Result<()> {
        (self.at, self.data, self.max) = (0, 0, max);
        self.file.set_len(0).context("cannot write to the volume")
    }

    fn copy(&mut self, input: &mut Input<'_>) -> Result<()> {
        let mut piece = Vec::with_capacity(PIECE);
        loop {
            piece.clear();
            input.by_ref().take(PIECE as u64).read_to_end(&mut piece).context(DAMAGED)?;
            if piece.is_empty() {
                return Ok(());
            }
            self.write(&piece)?;
        }
    }

    fn write(&mut self, piece: &[u8]) -> Result<()> {
        ensure!(!self.unpack.cancelled.load(Ordering::Relaxed), "interrupted by a signal");
        let (len, max) = (piece.len() as u64, self.max);
        // Allow for the footer of a fixed VHD.
        if self.at + len > max.saturating_add(512) {
            bail!("it unpacks to more than {}. If it is that large, specify --size", Size(max));
        }
        if piece != &ZEROES[..piece.len()] {
            self.data += len;
            let max = self.unpack.limits.data;
            if self.data > max {
                bail!(
                    "it unpacks to more than {} of data: that is half of what is free on the \
                     volume, and the disk needs the same again",
                    Size(max)
                );
            }
            self.file.write_all_at(piece, self.at).context("cannot write to the volume")?;
        }
        self.at += len;
        Ok(())
    }
}

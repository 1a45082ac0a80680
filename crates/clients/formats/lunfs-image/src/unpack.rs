//! Unpacks an image into a file, within size limits.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, bail, ensure};
use tar::EntryType;

use crate::blob::Blob as _;
use crate::detect::{HEAD, Kind, kind};
use crate::file::ImageFile;
use crate::frames::{Frames, Input};
use crate::holes::{Holes, Sparse};
use crate::manifest::{self, Manifest, Summed, Sums, is_manifest};
use crate::member::{Choice, DEPTH_MAX, Rank, rank};
use crate::parts::Start;
use crate::refusal::{Reason, Refusal};
use crate::siblings::outdated;
use crate::sources::ends_with;

/// Maximum number of archive members.
const MEMBERS_MAX: usize = 100_000;
/// The footer of a fixed VHD, by which a file may exceed its limit.
const FOOTER: u64 = 512;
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
    /// Bytes of memory for the window of a compressed stream.
    pub window: u64,
}

/// The error for an image that unpacks to more than a limit, which is given in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    /// `Limits::raw` or `Limits::image`.
    Length(u64),
    /// `Limits::data`.
    Allocated(u64),
}

impl fmt::Display for Exceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exceeded::Length(max) => write!(f, "it unpacks to more than {max} bytes"),
            Exceeded::Allocated(max) => write!(f, "it unpacks to more than {max} bytes of data"),
        }
    }
}

impl std::error::Error for Exceeded {}

/// Receives the number of bytes that were read so far.
pub type Progress = Box<dyn FnMut(u64)>;

/// Parameters of an unpack operation.
pub struct Unpack<'a> {
    /// The archive member to extract.
    pub member: Option<&'a str>,
    /// Other members are not asked whether it is current and intact.
    pub is_alone: bool,
    /// Bounds on what the image may demand.
    pub limits: Limits,
    /// Set when the user interrupts the command.
    pub cancelled: &'a AtomicBool,
    /// Starts to report the progress of reading this many bytes.
    pub progress: fn(u64) -> Progress,
}

impl Unpack<'_> {
    /// Unpacks an image into an empty file.
    pub fn run(&self, packed: &ImageFile, into: File) -> Result<ImageFile> {
        assert_eq!(into.metadata()?.len(), 0, "unpacking overwrites no data");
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
        let progress = (self.progress)(len);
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
                let frames = Frames::new(packing, Input::new(input), self.limits.window);
                let mut unpacked = Input::new(frames);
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
        let (mut manifest, mut taken, mut has_ovf) = (Manifest::default(), Sums::default(), false);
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
            if self.read_manifest(&name, &mut entry, &mut manifest)? {
                continue;
            }
            // VirtualBox puts the manifest last.
            has_ovf |= ends_with(&name, &[".ovf", ".vmdk", ".vmdk.gz"]);
            let mut sums = manifest.begin(&name, has_ovf && !self.is_alone);
            let stored = entry.size();
            let mut file = CountingReader { stream: entry, len: 0 };
            let member = match &sparse {
                Some(_) => Input::new(Holes::new(Input::new(&mut file), size).context(DAMAGED)?),
                None => Input::new(&mut file),
            };
            let mut member = Input::new(Summed(member, &mut sums));
            let head = member.peek(HEAD).context(DAMAGED)?;
            if !choice.take(&name, size, || self.classify(&name, head, size)) {
                continue;
            }
            // Holes cost no input, so nothing else bounds the time for skipping them.
            let max = self.limits.raw.max(self.limits.image);
            ensure!(size <= max.saturating_add(FOOTER), Exceeded::Length(max));
            self.stream(&mut member, output, None, depth + 1)?;
            drop(member);
            taken = sums;
            let len = file.len;
            if len != stored {
                bail!(Reason::Truncated.error(format!(
                    "it is truncated: {len} of {stored} bytes of {name} are present"
                )));
            }
        }
        let name = self.chosen(choice)?;
        manifest.compare(&name, taken).map(|()| name)
    }

    /// Reads a member if it is a manifest that counts, and returns whether it is.
    fn read_manifest(&self, name: &str, file: impl Read, into: &mut Manifest) -> Result<bool> {
        let (counts, mut bytes) = (is_manifest(name) && !self.is_alone, Vec::new());
        if counts {
            file.take(manifest::LEN_MAX as u64 + 1).read_to_end(&mut bytes).context(DAMAGED)?;
            into.add(name, &bytes).context(Reason::Manifest.error(format!("cannot use {name}")))?;
        }
        Ok(counts)
    }

    fn chosen(&self, choice: Choice) -> Result<String> {
        let newer = choice.newer().filter(|_| !self.is_alone);
        let name = choice.end().map_err(|why| anyhow!(why))?;
        newer.map_or(Ok(name.clone()), |newer| Err(outdated(&name, &newer)))
    }

    fn zip(&self, packed: &ImageFile, output: &mut Output<'_>) -> Result<String> {
        let mut archive = zip::ZipArchive::new(packed.reader()).context(DAMAGED)?;
        let mut choice = Choice::new(self.member);
        let (mut taken, mut manifest) = (0, Manifest::default());
        for index in 0..archive.len().min(MEMBERS_MAX) {
            let mut file = archive.by_index(index).context("it cannot be unpacked")?;
            let (name, size) = (file.name()?.into_owned(), file.size());
            if file.is_dir() || self.read_manifest(&name, &mut file, &mut manifest)? {
                continue;
            }
            let mut file = Input::new(file);
            let head = file.peek(HEAD).context(DAMAGED)?;
            if choice.take(&name, size, || self.classify(&name, head, size)) {
                taken = index;
            }
        }
        let (name, file) = (self.chosen(choice)?, archive.by_index(taken)?);
        let (size, mut sums) = (file.size(), manifest.begin(&name, false));
        let file = self.with_progress(Summed(file, &mut sums), size);
        self.stream(&mut Input::new(file), output, None, 1)?;
        manifest.compare(&name, sums).map(|()| name)
    }

    fn classify(&self, name: &str, head: &[u8], size: u64) -> (Rank, Start) {
        (rank(name, head, size, self.limits.window), Start::of(head, size))
    }
}

const DAMAGED: Refusal = Reason::Truncated.fixed_error("it is truncated or damaged");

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
        (self.progress)(self.at);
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
        ensure!(self.at + len <= max.saturating_add(FOOTER), Exceeded::Length(max));
        if piece != &ZEROES[..piece.len()] {
            self.data += len;
            let max = self.unpack.limits.data;
            ensure!(self.data <= max, Exceeded::Allocated(max));
            self.file.write_all_at(piece, self.at).context("cannot write to the volume")?;
        }
        self.at += len;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::memory;

    /// An archive with a sparse file of `size` bytes that starts with `data`.
    fn sparse_tar(data: &[u8], size: u64) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        let size = size.to_string();
        let keys = [("major", "1"), ("name", "disk.img"), ("realsize", &size)];
        let keys = keys.map(|(key, value)| {
            // The length counts its own two digits.
            let record = format!(" GNU.sparse.{key}={value}\n");
            format!("{}{record}", record.len() + 2)
        });
        let records = keys.concat();
        append(&mut archive, EntryType::XHeader, records.as_bytes());
        let mut stored = format!("1\n0\n{}\n", data.len()).into_bytes();
        stored.resize(512, 0);
        stored.extend(data);
        append(&mut archive, EntryType::Regular, &stored);
        archive.into_inner().unwrap()
    }

    fn append(archive: &mut tar::Builder<Vec<u8>>, kind: EntryType, bytes: &[u8]) {
        let mut header = tar::Header::new_ustar();
        header.set_size(bytes.len() as u64);
        header.set_entry_type(kind);
        archive.append_data(&mut header, "member", bytes).unwrap();
    }

    fn unpacked(bytes: &[u8]) -> Result<ImageFile> {
        let packed = memory("packed")?;
        packed.write_all_at(bytes, 0)?;
        let limits = Limits { raw: 1 << 20, image: 1 << 20, data: 1 << 20, window: 0 };
        let cancelled = &AtomicBool::new(false);
        let unpack = Unpack {
            member: None,
            is_alone: false,
            limits,
            cancelled,
            progress: |_| Box::new(drop),
        };
        unpack.run(&ImageFile::new(packed, "packed".into(), Vec::new())?, memory("unpacked")?)
    }

    /// Regression: the exabytes of zeroes after an inner archive were read to their end, and no
    /// signal stopped that.
    #[test]
    fn a_sparse_member_beyond_the_limits_is_refused_at_once() {
        let inner = sparse_tar(&[1; 512], 4096);
        assert_eq!(unpacked(&sparse_tar(&inner, 1 << 20)).unwrap().len, 4096);
        let refusal = unpacked(&sparse_tar(&inner, 1 << 62)).err().unwrap();
        assert_eq!(refusal.downcast_ref(), Some(&Exceeded::Length(1 << 20)));
    }
}

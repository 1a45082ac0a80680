//! Imports images through qemu-img, or raw ones and VMDKs through the mover, after `lunfs-image`
//! has checked them.
//!
//! ```text
//! a file -------------------------> its format -----> checked --> copied to the disk
//! a URL ---> fetched --> unpacked --^     ^
//!    \         ^-- a packed file         |
//!     \-- a raw disk ---------------------+-- copied from there
//! ```
//!
//! Fetched and unpacked data is held in an unlinked file on the volume, freed at process exit.

use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context, Result, anyhow, ensure};
use lunfs_cli::name::DiskAt;
use lunfs_client::disk::Disk;
use lunfs_client::location;
use lunfs_image::blob::Blob as _;
use lunfs_image::chain::{Graph, Scope, format_of};
use lunfs_image::detect::{HEAD, Kind, kind};
use lunfs_image::file::{ImageFile, memory};
use lunfs_image::parts::{self, Naming, Piece, Start, ensure_not_packed_part, ensure_not_part};
use lunfs_image::refusal::Reason;
use lunfs_image::unpack::{self, Exceeded, Limits, Unpack};
use lunfs_image::{raw, siblings};
use lunfs_mover::job::Pace;
use lunfs_sys::text::decode;
use lunfs_sys::trusted_path::PathHandle;
use lunfs_terminal::out::errln;
use lunfs_terminal::progress::Progress;
use lunfs_terminal::size::Size;
use rustix::fs::{Mode, OFlags};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::chains;
use crate::partial::temporary_file;
use crate::qemu_img::{self, Described, Measure};
use crate::source::{NbdkitMissing, Source};

/// Fragments of the errors of qemu-img and nbdkit, and the advice to append.
const ADVICE: &[(&str, &str)] = &[
    ("\" lock", chains::STOP_VM),
    ("'range'", DOWNLOAD),
    ("SSL certificate", "Add the certificate to this server's trust store, or download the image"),
    ("cannot open plugin 'curl'", INSTALL_CURL),
    ("Unknown protocol 'ssh'", INSTALL_SSH),
    ("Unable to load module ssh", INSTALL_SSH),
    ("Unknown protocol", DOWNLOAD),
];
const DOWNLOAD: &str = "Download the image, and import the file";
const INSTALL_CURL: &str = "Install the qemu-img driver (Debian: qemu-block-extra, Fedora: \
     qemu-block-curl), or nbdkit with its curl plugin";
const INSTALL_SSH: &str =
    "Install the qemu-img driver (Debian: qemu-block-extra, Fedora: qemu-block-ssh)";
/// qemu-img's error when its curl driver is missing.
const NO_CURL: &str = "Unknown driver";

/// qemu-img trace events that give the exact length of an image. Its normal output rounds up to a
/// sector, padded with zeroes.
const LENGTHS: &[&str] = &["curl_open_size", "ssh_getlength", "nbd_receive_negotiate_size_flags"];
const SECTOR: u64 = 512;
/// Block size for reading a remote image.
const BLOCK: u64 = 64 << 10;
/// Trailing bytes of a remote image that are searched for a footer.
const TAIL: u64 = 1 << 20;
/// A shorter sibling is assumed to be an error page.
const PART_MIN: u64 = 1 << 20;

/// Memory for the window of a compressed stream: enough for `xz -9` and `zstd --long=31`.
const WINDOW_MAX: u64 = 2 << 30;

/// Drivers that pass bytes through unchanged.
const PLAIN: &[&str] = &["raw", "nbd", "http", "https", "ftp", "ftps", "ssh"];

/// The `--from-*` options.
pub struct ImportOptions {
    /// QEMU format driver, overriding detection.
    pub format: Option<&'static str>,
    /// Archive member to import.
    pub member: Option<String>,
    /// The image may refer to any file on this server.
    pub is_trusted: bool,
    /// It is the source of a disk already, and so must be read as before.
    pub is_attached: bool,
    /// The files beside it are not asked whether it is current and intact.
    pub is_alone: bool,
}

/// The result of opening an image.
pub enum Opened {
    /// It can be copied as it is.
    Ready(Image),
    /// It must be fetched or unpacked first.
    Pending(Pending),
}

/// A packed image, or a remote image that is not raw.
pub enum Pending {
    /// A packed file of this machine.
    File(ImageFile),
    /// An image on a server.
    Remote {
        /// Where it is.
        source: Source,
        /// The length of its file.
        len: u64,
        /// The arguments with which qemu-img reads that file unchanged.
        format: &'static [&'static str],
    },
}

/// An image that can be copied.
pub struct Image {
    source: Source,
    /// The open files of a local image.
    graph: Option<Graph>,
    /// Format arguments for qemu-img, unless the source includes them.
    format: &'static [&'static str],
    size: u64,
    data_max: u64,
}

impl Opened {
    /// Opens and probes an image. A guest can make its raw image resemble another format, so the
    /// user must declare such an image raw.
    pub fn of(from: &Path, declared: &ImportOptions) -> Result<Opened> {
        let remote = Source::by_protocol(from);
        let shown = location::shown(from);
        let opened = match remote {
            Some(source) => remote_image(source, declared),
            None => local_image(from, &resolve(from)?, declared),
        };
        opened.map_err(|why| {
            anyhow!("cannot read {shown}: {why:#}; nothing was done{}", advice(&why))
        })
    }
}

/// Follows a user's symlink only to that user's files; otherwise the disk could leak other data.
fn resolve(from: &Path) -> Result<PathHandle> {
    let is_snapshot = |text: &str| {
        let named = text.parse::<DiskAt>();
        named.is_ok_and(|at| at.snapshot.is_some() && at.disk.exists())
    };
    let missing = match PathHandle::find(from) {
        Ok(found) => return Ok(found),
        Err(missing) => anyhow!("{}", missing.full_message()),
    };
    Err(match from.to_str().is_some_and(is_snapshot) {
        true => missing.context("a snapshot is copied only without --size and --format"),
        false => missing,
    })
}

fn local_image(from: &Path, found: &PathHandle, declared: &ImportOptions) -> Result<Opened> {
    if declared.format.is_none() {
        raw::ensure_finished(&found.display(), may_exist)?;
    }
    let dirs = directories(from, found)?;
    let mut file = ImageFile::open(found, dirs.clone(), location::is_disk)?;
    file.is_guessed = declared.format.is_none();
    if !declared.is_alone {
        let (mut bar, mut done) = (None, 0);
        siblings::check(&file, &mut |len| {
            done += len;
            bar.get_or_insert_with(|| Progress::new("verifying", file.len)).reach(done);
            Ok(())
        })?;
    }
    let is_raw = file.is_raw && file.is_guessed;
    if !is_raw && is_packed(&file.bytes_up_to(0, HEAD)?, file.len, declared) {
        return Ok(Opened::Pending(Pending::File(file)));
    }
    ensure!(declared.member.is_none(), "it is not an archive: omit --from-member");
    let scope = if declared.is_trusted { Scope::Trusted } else { Scope::Below(dirs) };
    let format = declared.format.or((is_raw && declared.is_attached).then_some("raw"));
    Image::of(file, format, scope, declared.is_alone).map(Opened::Ready)
}

/// Whether the file at an encoded path exists, or that cannot be ruled out.
fn may_exist(path: &str) -> bool {
    let exists = Path::new(&decode(path)).try_exists();
    exists.unwrap_or_else(|error| error.kind() != ErrorKind::InvalidFilename)
}

/// Directories for resolving names in an image: that of the given path, as in QEMU, then that of
/// the symlink's target. The latter is omitted for a user's symlink, which could select any
/// directory.
fn directories(from: &Path, found: &PathHandle) -> Result<Vec<PathBuf>> {
    let given = from.parent().filter(|dir| !dir.as_os_str().is_empty());
    let given = PathHandle::find(given.unwrap_or(Path::new(".")))?.name().to_owned();
    let real = found.name().parent().filter(|dir| !found.has_user_links() && *dir != given);
    Ok([Some(given.clone()), real.map(Path::to_owned)].into_iter().flatten().collect())
}

fn is_packed(head: &[u8], len: u64, declared: &ImportOptions) -> bool {
    let is_packed = matches!(kind(head, Some(len)), Kind::Packed(_) | Kind::Tar | Kind::Zip);
    is_packed && declared.format != Some("raw")
}

/// Only a raw disk is copied directly. Other formats are fetched first, so that a server cannot
/// change the image between check and copy.
fn remote_image(source: Source, declared: &ImportOptions) -> Result<Opened> {
    if declared.format.is_none() && source.has_path() {
        raw::ensure_finished(&source.shown, |_| false)?;
    }
    if source.shown.contains("-flat.vmdk") && !declared.is_alone {
        errln!("if its VM has a snapshot, a flat VMDK lacks all later writes; see `lunfs import`");
    }
    let (source, info) = remote_info(source)?;
    let (size, driver) = (info.size()?, info.format.as_str());
    let is_plain = PLAIN.contains(&driver);
    // A protocol node takes no format. Otherwise force raw: a second probe could differ.
    let is_protocol = source.is_described() && is_plain && driver != "raw";
    let format: &[&str] = if is_protocol { &[] } else { &["-f", "raw"] };
    let raw = Image { source, graph: None, format, size, data_max: size };
    if declared.format == Some("raw") {
        return Ok(Opened::Ready(raw));
    }
    let unread = |raw: Image| {
        let Image { source, size: len, format, .. } = raw;
        Ok(Opened::Pending(Pending::Remote { source, len, format }))
    };
    if !is_plain {
        return unread(raw);
    }
    let head = raw.start()?;
    if is_packed(&head, size, declared) {
        return unread(raw);
    }
    let file = raw.both_ends(&head)?;
    let len = file.len;
    match format_of(&file, declared.format)? {
        "raw" => {
            raw::check(&raw.source.shown, &head, len, raw::ADD_FORMAT)?;
            let start = Start::of(&head, len);
            raw::ensure_not_headless(&raw.source.shown, start)?;
            ensure_not_remote_part(&raw.source, Piece { len: size, start })?;
            Ok(Opened::Ready(raw))
        }
        format => {
            // The header reveals references to other files, but not whether the image is complete.
            match Graph::of(file, format, Scope::SelfContained, location::is_disk) {
                Err(why) if Reason::of(&why) == Some(Reason::ExternalFiles) => Err(why),
                _ => unread(raw),
            }
        }
    }
}

/// Refuses a part of a split image by probing its siblings on the server.
fn ensure_not_remote_part(source: &Source, piece: Piece) -> Result<()> {
    let url = &source.shown;
    if !source.has_path() {
        return Ok(());
    }
    let (name, query) = url.split_at(url.find(['?', '#']).unwrap_or(url.len()));
    // Any failure counts as no such file. Servers refuse a name in many ways, and only the text of
    // curl, which varies with its version and the protocol, tells those from a network failure.
    let probe = |other: &str| {
        let other = Source::by_protocol(Path::new(&format!("{other}{query}")))?;
        let len = remote_info(other).ok()?.1.size().ok()?;
        (len >= PART_MIN).then_some(Piece { len, start: Start::Unknown })
    };
    match parts::other_part(name, piece, Naming::Split, probe) {
        Some((_, other)) => Err(parts::refusal(url, &other, raw::ADD_FORMAT)),
        None => Ok(()),
    }
}

/// Runs `qemu-img info` on a remote image, falling back to nbdkit.
fn remote_info(source: Source) -> Result<(Source, Described)> {
    let info_of = |source: &Source| {
        let format: &[&str] = if source.is_described() { &[] } else { &["-f", "raw"] };
        query::<Described>(source, &[&["info", "--output=json"], format].concat())
    };
    match (info_of(&source), source.by_nbdkit()) {
        (Err(why), Some(source)) if qemu_img::has_printed(&why, NO_CURL) => {
            let info = info_of(&source)?;
            Ok((source, info))
        }
        (info, _) => Ok((source, info?)),
    }
}

/// Runs a command of qemu-img that prints JSON.
fn query<T: DeserializeOwned>(source: &Source, options: &[&str]) -> Result<T> {
    let output = source.call(options, None).and_then(qemu_img::run_json);
    output.map_err(|why| with_display_names(why, source))
}

fn with_display_names(error: anyhow::Error, source: &Source) -> anyhow::Error {
    qemu_img::reword(error, |message| source.with_display_names(message))
}

impl Pending {
    /// Display name.
    pub fn shown(&self) -> &str {
        match self {
            Pending::File(file) => &file.shown,
            Pending::Remote { source, .. } => &source.shown,
        }
    }

    /// Fetches and unpacks the image onto the target's volume.
    pub fn read(
        self,
        declared: &ImportOptions,
        target: &Disk,
        size: Option<u64>,
        cancelled: &AtomicBool,
    ) -> Result<Image> {
        let volume = match &self {
            Pending::File(_) => target.space()?,
            Pending::Remote { len, .. } => target.space_for(*len)?,
        };
        let total = volume.f_blocks.saturating_mul(volume.f_frsize);
        let free = volume.f_bavail.saturating_mul(volume.f_frsize);
        let mut file = match self {
            Pending::File(file) => file,
            Pending::Remote { source, len, format } => {
                let [has, room] = Size::contrasted(len, free);
                ensure!(len <= free, "it has {has}, and {room} are free");
                fetch(&source, format, target, cancelled)?
            }
        };
        if is_packed(&file.bytes_up_to(0, HEAD)?, file.len, declared) {
            let raw = size.unwrap_or(total);
            let limits = Limits { raw, image: total, data: free / 2, window: WINDOW_MAX };
            let unpack = Unpack {
                member: declared.member.as_deref(),
                is_alone: declared.is_alone,
                limits,
                cancelled,
                progress,
            };
            let unpacked = unpack.run(&file, temporary_file(target)?).map_err(explain_limit)?;
            file.ensure_unchanged()?;
            if !file.dirs.is_empty() && unpacked.shown == file.shown {
                ensure_not_packed_part(&file.shown, &unpacked, raw::UNPACK)?;
            }
            file = unpacked;
        } else {
            ensure!(declared.member.is_none(), "it is not an archive: omit --from-member");
        }
        Image::of(file, declared.format, Scope::SelfContained, declared.is_alone)
    }
}

fn progress(total: u64) -> unpack::Progress {
    let mut progress = Progress::new("unpacking", total);
    Box::new(move |done| progress.reach(done))
}

/// Says where an exceeded limit comes from. Other errors are unchanged.
fn explain_limit(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<Exceeded>() {
        Some(&Exceeded::Length(max)) => {
            anyhow!("it unpacks to more than {}. If it is that large, specify --size", Size(max))
        }
        Some(&Exceeded::Allocated(max)) => anyhow!(
            "it unpacks to more than {} of data: that is half of what is free on the volume, and \
             the disk needs the same again",
            Size(max)
        ),
        None => error,
    }
}

fn fetch(
    source: &Source,
    format: &[&str],
    target: &Disk,
    cancelled: &AtomicBool,
) -> Result<ImageFile> {
    let file = temporary_file(target)?;
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let options = [&["convert", "-p"], format, &["-O", "raw"]].concat();
    let fetched = source.call(&options, Some(Path::new(&path)));
    let mut bar = Progress::new("fetching", 100);
    let fetched = fetched.and_then(|call| qemu_img::copy(call, cancelled, |done| bar.reach(done)));
    fetched
        .map_err(|why| with_display_names(why, source).context("cannot fetch it to the volume"))?;
    ImageFile::new(file, source.shown.clone(), Vec::new())
}

impl Image {
    /// Checks a local image and its backing chain.
    fn of(file: ImageFile, declared: Option<&str>, scope: Scope, is_alone: bool) -> Result<Image> {
        let shown = file.shown.clone();
        // An unpacked image has the name of its archive, so name checks do not apply.
        let is_named = !matches!(scope, Scope::SelfContained);
        let format = format_of(&file, declared)?;
        if declared.is_none() && format == "raw" && !file.is_raw {
            let (name, advice) =
                if is_named { (&*shown, raw::ADD_FORMAT) } else { ("it", raw::UNPACK) };
            let head = file.bytes_up_to(0, HEAD)?;
            raw::check(name, &head, file.len, advice)?;
            if is_named {
                raw::ensure_not_headless(&shown, Start::of(&head, file.len))?;
                ensure_not_part(&file, Naming::Counted, advice)?;
            }
        }
        let graph = Graph::of(file, format, scope, location::is_disk)?;
        if !is_alone {
            graph.ensure_sizes_agree()?;
        }
        let source = Source::of_graph(&shown, &graph);
        if let Some(chain) = graph.vmdk_chain() {
            chains::ensure_no_writer(chain)?;
            let (size, data) = (chain.size(), chain.check()?);
            return Ok(Image {
                source,
                graph: Some(graph),
                format: &[],
                size,
                data_max: data.min(size),
            });
        }
        let info: Described = query(&source.of_node(&graph.top()), &["info", "--output=json"])?;
        let size = info.size()?;
        graph.check()?;
        for node in &graph.counted {
            qemu_img::check(source.of_node(node).call(&["check", "--output=json"], None)?)
                .with_context(|| shown.clone())?;
        }
        // `measure` reports allocated data only for qcow2 output, and overestimates slightly.
        let measure = query::<Measure>(&source, &["measure", "--output=json", "-O", "qcow2"]);
        let data_max = measure.map_or(size, |measure| measure.required.min(size));
        Ok(Image { source, graph: Some(graph), format: &[], size, data_max })
    }

    /// Virtual size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Upper bound of the non-zero bytes.
    pub fn data_max(&self) -> u64 {
        self.data_max
    }

    /// Its open files, if it is local.
    pub fn graph(&self) -> Option<&Graph> {
        self.graph.as_ref()
    }

    /// A qemu-nbd for it.
    pub fn server(&self) -> Command {
        self.source.server(self.format)
    }

    /// The first bytes of a remote image.
    fn start(&self) -> Result<Vec<u8>> {
        self.peek(&format!("count={}", HEAD as u64 / BLOCK))
    }

    /// A sparse file with the length, the first and the last bytes of a remote image.
    fn both_ends(&self, start: &[u8]) -> Result<ImageFile> {
        let first = self.size.saturating_sub(TAIL) / BLOCK;
        // No count: before 10.1, qemu-img counts from the first byte regardless of `skip`.
        let end = self.peek(&format!("skip={first}"))?;
        let file = memory("image")?;
        file.write_all_at(start, 0)?;
        file.write_all_at(&end, first * BLOCK)?;
        let odd = self.exact_len()?.filter(|len| !len.is_multiple_of(SECTOR));
        file.set_len(odd.unwrap_or_else(|| self.len_of_text(start, &end)))?;
        ImageFile::new(file, self.source.shown.clone(), Vec::new())
    }

    /// The length without qemu-img's padding. Not every build reports it.
    fn exact_len(&self) -> Result<Option<u64>> {
        let events = LENGTHS.iter().flat_map(|event| ["-T", event]);
        let options: Vec<_> = events.chain(["info"]).chain(self.format.iter().copied()).collect();
        let output = self.source.call(&options, None).and_then(qemu_img::run_stderr);
        let output = output.map_err(|why| with_display_names(why, &self.source))?;
        let is_plausible = |len: &u64| self.size.checked_sub(*len).is_some_and(|pad| pad < SECTOR);
        Ok(traced_len(&output).filter(is_plausible))
    }

    /// Estimates the length from the contents, since servers pad too: text ends at the zeroes.
    fn len_of_text(&self, start: &[u8], end: &[u8]) -> u64 {
        let zeroes = end.iter().rev().take_while(|byte| **byte == 0).count() as u64;
        let len = if zeroes < SECTOR { self.size - zeroes } else { self.size };
        let text = usize::try_from(len).ok().and_then(|len| start.get(..len)).unwrap_or(start);
        if matches!(kind(text, Some(len)), Kind::Other(..)) { len } else { self.size }
    }

    /// Reads the blocks of a remote image that a `dd` operand selects.
    fn peek(&self, which: &str) -> Result<Vec<u8>> {
        let file = ImageFile::new(memory("part")?, self.source.shown.clone(), Vec::new())?;
        let block = format!("bs={BLOCK}");
        let options = [self.format, &[&block, which, "-O", "raw"]].concat();
        let call = self.source.call_dd(&options, &file.handle())?;
        let done = qemu_img::copy(call, &AtomicBool::new(false), drop);
        done.map_err(|why| with_display_names(why, &self.source))?;
        let file = ImageFile::new(file.reader().try_clone()?, file.shown, Vec::new())?;
        file.bytes_up_to(0, usize::try_from(file.len)?)
    }

    /// The same as `copy_to` for a raw file or a VMDK, by the mover. `None`: use that.
    pub fn copy_directly(
        &self,
        disk: &Path,
        pace: &Pace,
        reach: impl FnMut(u64) -> Result<()>,
    ) -> Option<Result<()>> {
        let graph = self.graph.as_ref()?;
        let open = || {
            anyhow::Ok(File::from(rustix::fs::open(
                disk,
                OFlags::WRONLY | OFlags::DIRECT,
                Mode::empty(),
            )?))
        };
        let copied = if let Some(chain) = graph.vmdk_chain() {
            open().and_then(|to| {
                chains::Copy { chain, since: 0, to: &to, room: None, pace }.run(0, reach)
            })
        } else {
            // qemu-img tries the lock again, and explains a refusal or a failure.
            let is_free = |file: &File| matches!(chains::exclude_writers(file), Ok(Some(true)));
            let file = graph.raw_file().filter(|file| is_free(file.reader()))?;
            open().and_then(|to| {
                lunfs_mover::import::import(file.reader(), file.len, &to, pace, reach)
            })
        };
        let copied = copied.and_then(|()| graph.ensure_unchanged());
        Some(copied.with_context(|| format!("cannot copy {}", self.source.shown)))
    }

    /// Copies the image onto a zeroed disk of sufficient size, and keeps `percent` current.
    pub fn copy_to(&self, disk: &Path, cancelled: &AtomicBool, percent: &AtomicU64) -> Result<()> {
        // The job has the image locks.
        let node = json!({ "file": { "driver": "file", "filename": disk, "locking": "off" } });
        let target = &PathBuf::from(format!("json:{node}"));
        let mut options = vec!["convert", "-p", "-n"];
        options.extend(self.format);
        options.extend(["-O", "raw"]);
        if supports_target_is_zero() {
            options.push("--target-is-zero");
        }
        let call = self.source.call(&options, Some(target));
        let report = |done| percent.store(done, Ordering::Relaxed);
        let done = call.and_then(|call| qemu_img::copy(call, cancelled, report));
        let done = done.map_err(|why| {
            let why = with_display_names(why, &self.source);
            let named =
                |text: &str, name: &Path| text.replace(&*name.to_string_lossy(), "the new disk");
            qemu_img::reword(why, |it| named(&named(it, target), disk))
        });
        // The disk gets its name only if the copied data is the data that was checked.
        let done = done.and_then(|()| self.graph.as_ref().map_or(Ok(()), Graph::ensure_unchanged));
        done.with_context(|| format!("cannot copy {}", self.source.shown))
    }
}

/// The length in the last of the [`LENGTHS`] that qemu-img has printed.
fn traced_len(stderr: &str) -> Option<u64> {
    let (_, trace) = LENGTHS.iter().find_map(|event| stderr.rsplit_once(event))?;
    let digits = trace.trim_start_matches(|c: char| !c.is_ascii_digit());
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    digits[..end].parse().ok()
}

/// A sentence of advice for an error; empty if there is none.
pub fn advice(error: &anyhow::Error) -> String {
    let advice = match Reason::of(error) {
        Some(reason) => Some(advice_for(reason)),
        None if error.is::<NbdkitMissing>() => Some(INSTALL_CURL),
        None => {
            let known = ADVICE.iter().find(|(fragment, _)| qemu_img::has_printed(error, fragment));
            known.map(|(_, advice)| *advice)
        }
    };
    advice.map(|advice| format!(". {advice}")).unwrap_or_default()
}

fn advice_for(reason: Reason) -> &'static str {
    match reason {
        Reason::ExternalFiles => "Download the image with all its files, and import it locally",
        Reason::TrailingData => "Unpack it manually and import its contents",
        Reason::Truncated => "Copy or download it again",
        Reason::NotPacked => {
            "Unpack it manually to see which. If it is a raw disk, add --from-format raw"
        }
        Reason::Outdated => {
            "Import that, or the whole VM with `lunfs import`. For the old contents, add \
             --from-as-is"
        }
        Reason::Manifest => "Copy or download it again. If you have changed it, add --from-as-is",
        Reason::Capacity => "Restore the right files. If it is meant so, add --from-as-is",
        Reason::Changed => "Import it again when nothing writes to it",
    }
}

/// Available since QEMU 5.1. Without it, the image's zeroes are written too.
fn supports_target_is_zero() -> bool {
    let help = Command::new("qemu-img").args(["convert", "--help"]).output();
    help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--target-is-zero"))
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;
    use lunfs_sys::text::encode;

    use super::*;

    /// An unfinished download was imported.
    #[test]
    fn a_control_file_that_cannot_be_accessed_may_exist() {
        let scratch = Scratch::dir("download");
        let control = scratch.path().join("image.aria2");
        assert!(!may_exist(&encode(&control)));
        assert!(!may_exist(&encode(scratch.path().join("x".repeat(256)))));
        std::os::unix::fs::symlink(&control, &control).unwrap();
        assert!(may_exist(&encode(&control)));
    }

    /// The padded length was taken instead, with which a truncated image appears complete.
    #[test]
    fn a_failed_query_of_the_exact_length_is_an_error() {
        let scratch = Scratch::dir("length");
        let node = json!({ "driver": "file", "filename": scratch.path().join("gone") });
        let source = Source::by_protocol(Path::new(&format!("json:{node}"))).unwrap();
        let image = Image { source, graph: None, format: &[], size: SECTOR, data_max: SECTOR };
        assert!(image.exact_len().is_err());
    }
}

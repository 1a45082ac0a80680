//! Probes an image on a server, without fetching it.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use lunfs_client::location;
use lunfs_client::terminal::out::errln;
use lunfs_image::blob::Blob as _;
use lunfs_image::chain::{Graph, Scope, format_of};
use lunfs_image::detect::{HEAD, Kind, kind};
use lunfs_image::file::{ImageFile, memory};
use lunfs_image::parts::{self, Naming, Piece, Start};
use lunfs_image::raw;
use lunfs_image::refusal::Reason;

use super::{Image, ImportOptions, Opened, Pending, is_packed, query, with_display_names};
use crate::qemu_img::{self, Described};
use crate::source::Source;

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

/// Drivers that pass bytes through unchanged.
const PLAIN: &[&str] = &["raw", "nbd", "http", "https", "ftp", "ftps", "ssh"];

/// Only a raw disk is copied directly. Other formats are fetched first, so that a server cannot
/// change the image between check and copy.
pub(super) fn open(source: Source, declared: &ImportOptions) -> Result<Opened> {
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
        let (_, info) = remote_info(other).ok()?;
        let len = info.size().ok()?;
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

impl Image {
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
}

/// The length in the last of the [`LENGTHS`] that qemu-img has printed.
fn traced_len(stderr: &str) -> Option<u64> {
    let (_, trace) = LENGTHS.iter().find_map(|event| stderr.rsplit_once(event))?;
    let digits = trace.trim_start_matches(|c: char| !c.is_ascii_digit());
    let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
    digits[..end].parse().ok()
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;
    use serde_json::json;

    use super::*;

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

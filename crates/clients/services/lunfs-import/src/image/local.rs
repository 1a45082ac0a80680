//! Opens an image of this machine, and checks it with its backing chain.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_cli::name::DiskAt;
use lunfs_client::failure::{refusal, require};
use lunfs_client::location;
use lunfs_client::terminal::progress::Progress;
use lunfs_image::blob::Blob as _;
use lunfs_image::chain::{Graph, Scope, format_of};
use lunfs_image::detect::HEAD;
use lunfs_image::file::ImageFile;
use lunfs_image::parts::{Naming, Start, ensure_not_part};
use lunfs_image::{raw, siblings};
use lunfs_sys::text::decode;
use lunfs_sys::trusted_path::PathHandle;

use super::{Image, ImportOptions, Opened, Pending, is_packed, query};
use crate::chains;
use crate::qemu_img::{self, Described, Measure};
use crate::source::Source;

/// Opens a file or a block device.
pub(super) fn open(from: &Path, declared: &ImportOptions) -> Result<Opened> {
    let found = &resolve(from)?;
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
    require!(declared.member.is_none(), Invalid, "it is not an archive: omit --from-member");
    let scope = if declared.is_trusted { Scope::Trusted } else { Scope::Below(dirs) };
    let format = declared.format.or((is_raw && declared.is_attached).then_some("raw"));
    Image::of(file, format, scope, declared.is_alone).map(Opened::Ready)
}

/// Follows a user's symlink only to that user's files; otherwise the disk could leak other data.
fn resolve(from: &Path) -> Result<PathHandle> {
    let is_snapshot = |text: &str| {
        let named = text.parse::<DiskAt>();
        named.is_ok_and(|at| at.snapshot.is_some() && at.disk.exists())
    };
    let missing = match PathHandle::find(from) {
        Ok(found) => return Ok(found),
        Err(missing) => refusal!(NotFound, "{}", missing.full_message()),
    };
    Err(match from.to_str().is_some_and(is_snapshot) {
        true => missing.context("a snapshot is copied only without --size and --format"),
        false => missing,
    })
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

impl Image {
    /// Checks a local image and its backing chain.
    pub(super) fn of(
        file: ImageFile,
        declared: Option<&str>,
        scope: Scope,
        is_alone: bool,
    ) -> Result<Image> {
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
            let data_max = data.min(size);
            return Ok(Image { source, graph: Some(graph), format: &[], size, data_max });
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
}

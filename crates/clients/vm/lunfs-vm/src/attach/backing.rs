//! The backing chain of a qcow2 image, as QEMU finds it from the image's export.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_client::failure::{failure_of, refuse, require};
use lunfs_disks::finish;
use lunfs_mover::overlay;
use lunfs_paths::resolve;
use lunfs_sys::FILE_EXPORTS;
use rustix::fs::OFlags;

const DEPTH_MAX: usize = 200;

/// A backing file.
#[derive(Clone, Debug)]
pub struct Backing {
    /// Its absolute path, outside [`FILE_EXPORTS`].
    pub path: String,
    /// Otherwise it is raw, so its header is a guest's.
    pub is_qcow2: bool,
    /// The names in the headers lead QEMU below [`FILE_EXPORTS`].
    pub is_below_exports: bool,
}

/// The backing files of a qcow2 image on a mount, nearest first.
pub fn chain_of(image: &str) -> Result<Vec<Backing>> {
    let top = Backing { path: image.into(), is_qcow2: true, is_below_exports: true };
    let mut chain = Vec::new();
    loop {
        let above = chain.last().unwrap_or(&top);
        let found = next(above).with_context(|| format!("the backing file of {}", above.path))?;
        let Some(found) = found else { return Ok(chain) };
        require!(chain.len() < DEPTH_MAX, Invalid, "{image} has over {DEPTH_MAX} backing files");
        chain.push(found);
    }
}

fn header_of(path: &Path) -> Result<Vec<u8>> {
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(flags).open(finish::usable(path)?);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    require!(file.metadata()?.is_file(), Invalid, "{} is not a regular file", path.display());
    overlay::header_of(&file)
}

fn next(above: &Backing) -> Result<Option<Backing>> {
    let header = above.is_qcow2.then(|| header_of(Path::new(&above.path))).transpose()?;
    let Some((name, format)) = header.and_then(|header| overlay::backing_file(&header)) else {
        return Ok(None);
    };
    let (path, is_below_exports) = match name.strip_prefix(FILE_EXPORTS) {
        Ok(rest) => (Path::new("/").join(rest), true),
        Err(_) if name.is_absolute() => (name, false),
        Err(_) => (beside(Path::new(&above.path), &name)?, above.is_below_exports),
    };
    let is_qcow2 = match &*format {
        "qcow2" => true,
        "raw" => false,
        _ => refuse!(
            Invalid,
            "its format is {format:?}; `qemu-img rebase -u -F` declares raw or qcow2"
        ),
    };
    let path = path.into_os_string().into_string().ok().context("its name is not UTF-8")?;
    Ok(Some(Backing { path, is_qcow2, is_below_exports }))
}

/// Resolves a relative name without symbolic links, which the directories of exports lack.
fn beside(image: &Path, name: &Path) -> Result<PathBuf> {
    let dir = image.parent().context("it has no directory")?;
    let mut path = dir.to_owned();
    let mut has_descended = false;
    for part in name.components() {
        match part {
            Component::CurDir => {}
            Component::Normal(part) => (path, has_descended) = (path.join(part), true),
            _ => require!(
                !has_descended && path.pop(),
                Invalid,
                "{} has a needless `..`",
                name.display()
            ),
        }
    }
    // In a pool the two may be on different members, so their names there must agree.
    if let Some(found) = lunfs_paths::pool::locate(dir)?
        && let Some(inside) = lunfs_paths::pool::tree::beside(&found.named.name.join("image"), name)
    {
        let is_same = finish::usable(&found.named.root.join(inside))? == finish::usable(&path)?;
        require!(is_same, Invalid, "{} leads out of a symbolic link", name.display());
        return Ok(path);
    }
    let real = dir.join(name).canonicalize();
    let real = real.with_context(|| format!("cannot find {}", name.display()))?;
    let is_same = path.canonicalize().is_ok_and(|resolved| resolved == real);
    require!(is_same, Invalid, "{} leads out of a symbolic link", name.display());
    Ok(path)
}

/// Whether a path is on a volume or in a pool, by its spelling alone.
pub(crate) fn is_on_volume(path: &str) -> bool {
    path.starts_with("/@") || resolve::as_written(path.as_ref()).is_ok_and(|found| found.is_some())
}

/// The paths of the backing chain of an image. One that is missing has none.
pub(crate) fn backing_files(overlay: &str) -> Result<Vec<String>> {
    match chain_of(overlay) {
        Err(error) if failure_of(&error).kind == ErrorKind::NotFound => Ok(Vec::new()),
        chain => Ok(chain?.into_iter().map(|backing| backing.path).collect()),
    }
}

//! The attribute by which a file names its VM.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_format::xattr::VM_XATTR;
use lunfs_paths::resolve;
use lunfs_sys::text::encode;
use rustix::fs::{XattrFlags, getxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

use crate::attach::backing::is_on_volume;
use crate::vm::existing;

const VALUE_MAX: usize = 256;

pub(super) fn read(path: &Path, name: &[u8]) -> Result<Option<String>> {
    let mut value = [0; VALUE_MAX];
    match getxattr(path, name, &mut value) {
        Ok(len) => Ok(Some(String::from_utf8_lossy(&value[..len]).into())),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot access {}", encode(path))),
    }
}

/// The UUID that a file names.
pub fn of(path: &Path) -> Result<Option<String>> {
    read(path, VM_XATTR)
}

/// Makes a file name a VM, durably.
pub fn set(path: &Path, uuid: &str) -> Result<()> {
    let set = lsetxattr(path, VM_XATTR, uuid.as_bytes(), XattrFlags::empty());
    set.with_context(|| format!("cannot change an attribute of {}", encode(path)))
}

/// The real path of a file that exists on a volume.
pub(super) fn on_volume(path: &str) -> Result<Option<PathBuf>> {
    if !is_on_volume(path) {
        return Ok(None);
    }
    let Some(real) = existing(path.as_ref())? else { return Ok(None) };
    Ok(resolve::as_written(&real)?.map(|_| real))
}

/// Lets those of these files that name a VM name none.
pub fn release<'p>(uuid: &str, paths: impl IntoIterator<Item = &'p String>) -> Result<()> {
    for path in paths {
        if let Some(real) = on_volume(path)?
            && of(&real)?.as_deref() == Some(uuid)
        {
            lremovexattr(&real, VM_XATTR).with_context(|| format!("cannot change {path}"))?;
        }
    }
    Ok(())
}

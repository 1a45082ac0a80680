//! The test of a VM: a second one, on clones of all that has been copied.
//!
//! Invariant: a disk of a test is never replaced, since its guest may have written it.

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_format::xattr::{IMPORTED_VM_XATTR, IMPORTED_XATTR};
use lunfs_mover::plan::digest;

use super::disk::Transfer;
use super::layout::Layout;
use super::{VmImport, places};

fn identity(import: &VmImport<'_>) -> String {
    digest(&format!("{} test", import.state()))
}

/// Returns whether all disks of the test exist. Fails if one belongs to anything else.
pub(super) fn check(import: &VmImport<'_>, layout: &Layout) -> Result<bool> {
    let mut has_all = !layout.disks.is_empty();
    for path in &layout.disks {
        let Some(disk) = places::begun(path)? else {
            has_all = false;
            continue;
        };
        let is_own =
            disk.exists()? && disk.xattr(IMPORTED_XATTR)? == Some(identity(import).into_bytes());
        let is_test =
            disk.exists()? && disk.xattr(IMPORTED_VM_XATTR)? == Some(layout.key.clone().into());
        let cure = if is_test { "remove that test with its disks" } else { "give another --name" };
        let why = format!("{} is no test of the VM as it is now: {cure}", disk.shown());
        require!(is_own, Exists, "{why}");
    }
    Ok(has_all)
}

/// Makes the disks of the test, unless an earlier run has.
pub(super) fn clone_all(
    import: &VmImport<'_>,
    layout: &Layout,
    all: &[Transfer<'_>],
) -> Result<Vec<Disk>> {
    let (identity, mut clones) = (identity(import), Vec::new());
    for (transfer, path) in all.iter().zip(&layout.disks) {
        if let Some(earlier) = places::existing(path)? {
            clones.push(earlier);
            continue;
        }
        let (original, snapshot) = transfer.latest();
        let new = places::place(&import.order.to, path, 0, Some(&original))?;
        places::clone(&original, snapshot.as_deref(), &identity, &new, |new| {
            new.set_identity(None, true)?;
            new.set_xattr(IMPORTED_VM_XATTR, Some(layout.key.as_bytes()))?;
            new.set_xattr(IMPORTED_XATTR, Some(identity.as_bytes()))
        })?;
        clones.push(new);
    }
    Ok(clones)
}

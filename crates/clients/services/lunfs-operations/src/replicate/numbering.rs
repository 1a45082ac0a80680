//! Numbers the recovery points of a VM, whichever disks it has had.
//!
//! A failover takes the point with the greatest number. So the directory of the replicas counts
//! them too, for a VM that gets only new disks, or goes back to earlier ones.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_format::xattr::COUNTER_XATTR;
use lunfs_mover::plan::digest;
use lunfs_mover::points::{self, VmName};
use lunfs_paths::resolve::{self, Target};
use lunfs_sys::text::{decode, encode};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

use super::lookup;
use super::site::Request;

fn counted(dir: &Path, name: &[u8]) -> Result<Option<u64>> {
    let mut value = [0; 8];
    match getxattr(dir, name, &mut value) {
        Ok(_) => Ok(Some(u64::from_le_bytes(value))),
        // A member of a pool need not have the directory.
        Err(Errno::NODATA | Errno::NOENT) => Ok(None),
        Err(why) => Err(why).with_context(|| format!("cannot read {}", encode(dir))),
    }
}

/// Returns the greatest number that a VM has had below the directory, and counts the next one.
pub fn reserve(request: &Request, replicas: &[Disk], vm: &VmName) -> Result<u64> {
    let path = PathBuf::from(decode(&request.dir));
    let Target::Directory(dir) = resolve::target(&path)? else { unreachable!("it has replicas") };
    let name = [COUNTER_XATTR, digest(&serde_json::to_string(&vm.identity())?).as_bytes()].concat();
    let mut counter = None;
    for part in &dir.parts {
        counter = counter.max(counted(&part.path, &name)?);
    }
    let mut own = None;
    for replica in replicas {
        own = own.max(points::last(replica)?.map(|point| point.number));
    }
    let mut last = own.max(counter).unwrap_or(0);
    // The directory has not counted the points that this site has sent, nor those of another one.
    if own.is_none() || counter.is_none() {
        let all = lookup::examine(lookup::disks_below(Some(&path))?, points::last).found;
        let of_vm = all.iter().filter(|(_, point)| point.is_of(vm));
        last = of_vm.map(|(_, point)| point.number).fold(last, u64::max);
    }
    // Before the point: a crash in between only skips a number.
    for part in &dir.parts {
        match setxattr(&part.path, &name[..], &(last + 1).to_le_bytes(), XattrFlags::empty()) {
            // Another member counts, or else the next point searches the directory.
            Ok(()) | Err(Errno::NOENT) => {}
            Err(why) => {
                Err(why).with_context(|| format!("cannot change {}", encode(&part.path)))?;
            }
        }
    }
    Ok(last)
}

//! Which VM uses a file, under any of its names.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_rules::census::KnownVm;

use crate::attach::backing::backing_files;
use crate::vm::existing;

/// The files that some VMs use, by any of their names.
#[derive(Default)]
pub struct Users(BTreeMap<(u64, u64), String>);

/// The device and the inode number of a file, if it exists.
pub(crate) fn identity(path: &Path) -> Result<Option<(u64, u64)>> {
    let found = existing(path)?.map(fs::metadata).transpose()?;
    Ok(found.map(|found| (found.dev(), found.ino())))
}

impl Users {
    /// Looks up the files of these VMs, and reads their overlays. Fails if one may use any file.
    pub fn of<'a>(vms: impl IntoIterator<Item = &'a KnownVm>) -> Result<Users> {
        let mut users = Users::default();
        for vm in vms {
            let why = || format!("cannot tell which files {} uses", vm.name);
            users.add(vm).with_context(why)?;
        }
        Ok(users)
    }

    fn add(&mut self, vm: &KnownVm) -> Result<()> {
        require!(!vm.is_unreadable, Failed, "{}", vm.remarks.join("; "));
        let mut paths = vm.files.clone();
        for overlay in &vm.overlays {
            paths.extend(backing_files(overlay)?);
        }
        for path in paths {
            let found = identity(path.as_ref()).with_context(|| path.clone())?;
            self.0.extend(found.map(|identity| (identity, vm.name.clone())));
        }
        Ok(())
    }

    /// The name of a VM that uses a file.
    pub fn user_of(&self, path: &Path) -> Result<Option<&str>> {
        Ok(identity(path)?.and_then(|(device, inode)| self.user_of_inode(device, inode)))
    }

    /// The same for a file that has been looked up.
    pub(crate) fn user_of_inode(&self, device: u64, inode: u64) -> Option<&str> {
        self.0.get(&(device, inode)).map(String::as_str)
    }
}

//! The lock that orders this machine's comparisons of a domain with its records.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_vm::libvirt::Domain;

const LOCKS: &str = "/run/lunfs/definitions";

/// Excludes the other threads and processes that compare a domain with its records. None of them
/// waits for libvirt meanwhile.
pub(crate) struct DomainLock(File);

impl DomainLock {
    pub fn acquire(domain: &Domain) -> Result<DomainLock> {
        let open = |()| File::create(Path::new(LOCKS).join(&domain.name));
        let file =
            fs::create_dir_all(LOCKS).and_then(open).and_then(|file| file.lock().map(|()| file));
        file.map(DomainLock).with_context(|| format!("cannot write to {LOCKS}"))
    }
}

impl Drop for DomainLock {
    fn drop(&mut self) {
        // A child that is frozen before its `exec` shares the descriptor, and would keep the lock.
        drop(self.0.unlock());
    }
}

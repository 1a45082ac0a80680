//! A VMFS datastore as a store. Its symbolic links are not followed.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use lunfs_sys::text::{decode, encode, hex};
use lunfs_vmfs::{File, Kind, Volume};
use sha2::{Digest as _, Sha256};

use crate::blob::Blob;
use crate::refusal::NotFound;
use crate::store::{Entry, Store};

/// ESXi locks a directory for each change.
const SETTLE: std::time::Duration = std::time::Duration::from_millis(500);
/// The longest target of a link.
const TARGET_MAX: usize = 4096;

/// The name of a datastore, or else its UUID.
pub(crate) fn name_of(volume: &Volume) -> String {
    if volume.label().is_empty() {
        volume.uuid().into()
    } else {
        encode(OsStr::from_bytes(volume.label()))
    }
}

impl Store for Volume {
    fn shown(&self, path: &str) -> String {
        format!("/vmfs/volumes/{}/{path}", name_of(self))
    }

    fn list(&self, dir: &str) -> Result<BTreeSet<Entry>> {
        let list = || Volume::list(self, decode(dir).as_bytes());
        let all = list().or_else(|_| {
            std::thread::sleep(SETTLE);
            list()
        });
        let all = all.with_context(|| format!("cannot list {}", self.shown(dir)))?.into_iter();
        Ok(all
            .map(|(name, is_dir)| Entry { name: encode(OsStr::from_bytes(&name)), is_dir })
            .collect())
    }

    fn is_locked(&self, path: &str) -> Result<bool> {
        let inode = self.inode(decode(path).as_bytes());
        Ok(inode.with_context(|| format!("cannot read {}", self.shown(path)))?.writer.is_some())
    }

    fn open(&self, path: &str) -> Result<Arc<dyn Blob>> {
        let shown = self.shown(path);
        let file = self
            .open_file(decode(path).as_bytes())
            .with_context(|| format!("cannot read {shown}"))?;
        let mut sum = Sha256::new_with_prefix(self.uuid());
        file.fingerprint().for_each(|number| sum.update(number.to_le_bytes()));
        let opened = Opened { file, shown, version: hex(&sum.finalize()) };
        if opened.file.inode.kind == Kind::Link {
            let target = encode(OsStr::from_bytes(&opened.whole(TARGET_MAX)?));
            let shown = &opened.shown;
            bail!(NotFound(format!(
                "{shown} is a symbolic link: name its target {target} instead"
            )));
        }
        Ok(Arc::new(opened))
    }
}

struct Opened {
    file: File,
    shown: String,
    version: String,
}

impl Blob for Opened {
    fn shown(&self) -> &str {
        &self.shown
    }

    fn size(&self) -> u64 {
        self.file.inode.size
    }

    fn fill(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        self.file.read(at, bytes).with_context(|| format!("cannot read {}", self.shown))
    }

    fn version(&self) -> String {
        self.version.clone()
    }

    fn openings(&self) -> Option<u64> {
        Some(self.file.inode.token)
    }

    fn modified(&self) -> i64 {
        self.file.inode.modified.cast_signed()
    }

    fn ensure_unchanged(&self) -> Result<()> {
        self.file.ensure_unchanged().with_context(|| format!("cannot use {}", self.shown))
    }

    fn data_from(&self, at: u64) -> Result<u64> {
        Ok(self.file.data(at).next().map_or(self.size(), |range| range.start).max(at))
    }

    fn stored(&self) -> u64 {
        self.file.data(0).map(|range| range.end - range.start).sum()
    }
}

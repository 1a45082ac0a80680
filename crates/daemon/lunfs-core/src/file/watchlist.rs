//! Changes the entries of the watchlist, which other hosts read without a lock.

use lunfs_format::xattr::WATCHLIST_XATTR;

use super::Files;
use super::attributes::{Attributes, read_prefixed};
use crate::error::Result;
use crate::inode::ensure_file;
use crate::store::load::HeldTree;
use crate::types::{Boxed, FileId};

impl Files {
    /// Changes the entries of a directory while no other host can, and publishes them. Works on a
    /// full volume. Each entry changes atomically.
    pub fn change_watchlist<'a>(
        &'a self,
        dir: FileId,
        change: &'a dyn Fn(&mut Attributes),
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let _operation = self.lifecycle.operation()?;
            let guard = self.locks.acquire(dir).await?;
            self.inodes.write_back(&guard).await?;
            let inode = self.inodes.current(dir);
            ensure_file(&inode)?;
            let store = HeldTree { store: &self.store, id: dir };
            let old = read_prefixed(&store, &inode.xattrs, WATCHLIST_XATTR).await?;
            let mut new = old.clone();
            change(&mut new);
            let written = new.iter().filter(|(name, value)| old.get(*name) != Some(value));
            // Removals come last: a crash in between leaves an entry beside its replacement.
            for name in written
                .map(|(name, _)| name)
                .chain(old.keys().filter(|name| !new.contains_key(*name)))
            {
                let value = new.get(name).map(Vec::as_slice);
                self.replace_xattr_held(dir, &[WATCHLIST_XATTR, name].concat(), value).await?;
            }
            drop(guard);
            self.publish_damage_list().await
        })
    }
}

//! Opens an unmounted volume for a change that could also be made through a mount.

use std::path::Path;

use anyhow::Result;
use lunfs_api::reply::Properties;
use lunfs_client::failure::refuse;
use lunfs_client::{location, runtime};
use lunfs_core::env::Env;
use lunfs_core::{Identity, read_superblock};
use lunfs_host::control::describe;
use lunfs_host::identity;
use lunfs_host::lun::{Access, UringLun};
use lunfs_host::machine::preflight;
use lunfs_sys::text::encode;

use super::sharing;
use crate::environment;

/// Returns whether `work` has changed the volume, and its properties after that.
pub fn change(
    path: &Path,
    work: impl AsyncFnOnce(&Env, &Identity) -> lunfs_core::Result<bool>,
) -> Result<(bool, Properties)> {
    crate::logging::waits::show_with_core();
    let source = location::source_to_change(path)?;
    if let Some(user) = preflight::in_use(&source)? {
        refuse!(
            Busy,
            "it is in use: {user}; nothing was changed. Name a mount point of the volume"
        );
    }
    let lun = UringLun::open(&source, Access::ReadWrite)?;
    let identity = identity(false)?;
    runtime::block_on(async {
        let array = sharing::array_for(&lun.source(), None).await?;
        let env = environment::offline_env(lun, &identity, array.as_ref().ok());
        let changed = work(&env, &identity).await?;
        let properties = describe::properties(encode(source.name()), &read_superblock(&env).await?);
        Ok((changed, properties))
    })
}

//! What one call of libvirt's hook leaves for a later one, or for the timer: an empty file for the
//! UUID of a domain.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;

/// Its next start resumes a saved memory.
pub const RESTORING: &str = "/run/lunfs/restoring";
/// Its last start was refused for an outdated definition.
pub const REFUSED: &str = "/run/lunfs/refused";
/// Its last start was refused, since another site had not answered.
pub const WAITING: &str = "/run/lunfs/waiting";

/// Creates a note.
pub fn leave(dir: &str, uuid: &str) -> Result<()> {
    let written = fs::create_dir_all(dir).and_then(|()| fs::write(Path::new(dir).join(uuid), ""));
    written.with_context(|| format!("cannot write to {dir}"))
}

/// Removes a note, and returns whether it was there.
pub fn take(dir: &str, uuid: &str) -> Result<bool> {
    Ok(if_found(fs::remove_file(Path::new(dir).join(uuid)))?.is_some())
}

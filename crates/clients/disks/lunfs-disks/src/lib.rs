//! The commands on disks that need more than one request, or more than one member. Each takes a
//! path on a mount, or a name of a pool.
//!
//! | module | purpose |
//! |---|---|
//! | [`expected`] | the backups, replicas and scrubs that are expected |
//! | [`plain`] | moves a plain file or a link to another member, under its name |
//! | [`finish`] | ends a move whose command has died, so that its name leads to a usable file |
//! | [`backing`] | the images that need a disk |
//! | [`list`] | finds the disks below a directory, and their snapshots |
//! | [`resize`] | the valid sizes; changes a size |
//! | [`delete`] | deletes disks and snapshots, after the checks that no daemon makes |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod backing;
pub mod delete;
pub mod expected;
pub mod finish;
pub mod list;
pub mod plain;
pub mod resize;

use std::path::Path;

use anyhow::Result;
use lunfs_api::request;
use lunfs_client::location::{self, shown};
use lunfs_paths::pool::{Named, tree};
use lunfs_paths::resolve::{self, Resolved};

/// Sets or removes the mark that makes the new files of a directory disks, for a name of a pool on
/// all members. Returns whether the directory is marked now.
pub fn mark_directory(dir: &Path, is_marked: bool) -> Result<bool> {
    let Resolved { mount, inside: path } = resolve::file_to_change(dir)?;
    let named = resolve::spelled(dir)?;
    named.iter().try_for_each(|named| named.pool.ensure_complete()).map_err(resolve::typed)?;
    let marked = Some(is_marked);
    let is_marked = location::call(&mount, request::MarkDirectory { path, marked })?;
    if let Some(Named { pool, name, .. }) = named {
        for member in &pool.members {
            if tree::directory(member.mount()?, &name)?.is_some() {
                let request = request::MarkDirectory { path: shown(&name), marked };
                location::call(member.mount()?, request)?;
            }
        }
    }
    Ok(is_marked)
}

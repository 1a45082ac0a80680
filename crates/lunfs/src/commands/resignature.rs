//! `lunfs resignature`: gives a copy of a volume an identity of its own, so that both can be used.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::{location, runtime};
use lunfs_core::env::Instant;
use lunfs_format::Superblock;
use lunfs_host::control::describe;
use lunfs_host::lun::{Access, Source, UringLun};
use lunfs_host::machine::{preflight, signature};
use lunfs_host::{Duplicate, ImageFence, find_duplicate, identity};
use lunfs_sys::text::encode;

use crate::commands::mount::COPY_WARNING;
use crate::environment;
use crate::source::sharing;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Image file or block device with the copy, not the original. It must be unmounted everywhere
    copy: PathBuf,
    /// Confirm that the hosts of other machines listed in the copy write only to the original. Also
    /// takes the LUN from any other software that has reserved it
    #[arg(long)]
    others_are_gone: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Assigns a new identity. Each run, also after an interruption, assigns a different one.
pub fn run(options: &Options) -> Result<ExitCode> {
    crate::logging::waits::show_with_core();
    let source = location::source_to_change(&options.copy)?;
    let shown = source.display();
    let opened = Arc::new(Source::open(&source, Access::ReadWrite)?);
    if let Some(user) = preflight::user_of(&opened)? {
        refuse!(Busy, "{shown} is in use: {user}; nothing was changed");
    }
    let (volume, was_in_use) = assign_identity(opened, options.others_are_gone)
        .with_context(|| format!("cannot give {shown} a new identity"))?;
    if options.json {
        out::json(describe::properties(encode(source.name()), &volume));
    } else {
        outln!("{shown}: volume {}", volume.identity);
        outln!("next: lunfs mount {shown} DIR");
    }
    if was_in_use {
        errln!("{shown} is a copy of a volume that is mounted here. {COPY_WARNING}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Also returns whether local hosts use the original.
fn assign_identity(source: Arc<Source>, others_are_gone: bool) -> Result<(Superblock, bool)> {
    let copied = match find_duplicate(&source)? {
        Some(Duplicate::SameLun(user)) => {
            refuse!(
                Invalid,
                "it is {user}: this is the volume itself, not a copy; nothing was changed"
            )
        }
        Some(Duplicate::Copied(hosts)) => hosts,
        // The one that is not mounted gets another identity, whichever is the copy.
        Some(Duplicate::SameIdentity(_)) | None => Vec::new(),
    };
    let identity = identity(false)?;
    let lun = UringLun::start(source)?;
    let fence = ImageFence::for_copy(lun.source(), identity.clone(), &copied);
    let volume = runtime::block_on(async {
        let array = sharing::array_for(&lun.source(), None).await?.ok();
        let env = environment::env(lun, fence, array.as_ref());
        let superblock = lunfs_core::resignature(&env, &identity, others_are_gone).await?;
        // A crash before this leaves a signature that the next mount corrects.
        signature::refresh(&*env.lun, &superblock, Instant::FAR).await?;
        Ok(superblock)
    })?;
    Ok((volume, !copied.is_empty()))
}

//! `lunfs resignature`: gives a copy of a volume an identity of its own, so that both can be used.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::Args;
use lunfs_core::env::Instant;
use lunfs_format::Superblock;
use lunfs_host::disk::{Access, Source, UringLun};
use lunfs_host::{Elsewhere, ImageFence, format_guard, hosts_elsewhere, identity, signature};

use crate::mount::ONE_MOMENT;
use crate::out::{say, say_err};
use crate::place;
use crate::runtime;

/// Which copy.
#[derive(Args)]
pub struct Options {
    /// Image file or block device with the copy, not the original; it must be mounted nowhere
    copy: PathBuf,
    /// Hosts of other machines that the copy names use the original, and write nothing to this copy
    #[arg(long)]
    others_are_gone: bool,
}

/// Gives the copy its identity. To run it again, also after it was interrupted, gives another one.
pub fn run(options: &Options) -> Result<ExitCode> {
    let source = place::source_to_change(&options.copy)?;
    let shown = source.display();
    let opened = Arc::new(Source::open(&source, Access::ReadWrite)?);
    if let Some(user) = format_guard::user_of(&opened)? {
        bail!("{shown} is in use: {user}; nothing was changed");
    }
    let (volume, was_in_use) = give_identity(opened, options.others_are_gone)
        .with_context(|| format!("{shown} was not given an identity of its own"))?;
    say!("{shown}: volume {}", volume.identity);
    say!("next: lunfs mount {shown} DIR");
    if was_in_use {
        say_err!("{shown} is a copy of a volume that is mounted here. {ONE_MOMENT}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Also returns whether hosts of this machine use the original.
fn give_identity(source: Arc<Source>, others_are_gone: bool) -> Result<(Superblock, bool)> {
    let copied = match hosts_elsewhere(&source)? {
        Some(Elsewhere::SameDisk(user)) => {
            bail!("it is {user}: this is the volume itself, not a copy; nothing was changed")
        }
        Some(Elsewhere::Copied(hosts)) => hosts,
        // The one that is not mounted gets another identity, whichever is the copy.
        Some(Elsewhere::Twin(_)) | None => Vec::new(),
    };
    let identity = identity(false)?;
    let disk = UringLun::start(source)?;
    let fence = ImageFence::of_copy(disk.source(), identity.clone(), &copied);
    let env = runtime::env_with(disk, fence);
    let volume = runtime::block_on(async {
        let superblock = lunfs_core::resignature(&env, &identity, others_are_gone).await?;
        // A crash before this leaves a signature that the next mount corrects.
        signature::refresh(&*env.lun, &superblock, Instant::FAR).await?;
        Ok(superblock)
    })?;
    Ok((volume, !copied.is_empty()))
}

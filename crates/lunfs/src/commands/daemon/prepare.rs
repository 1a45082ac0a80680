//! Everything that a daemon opens and checks before it joins.
//!
//! Invariants:
//! - `lunfs restart` has the new program run [`prepare`] beside the old daemon, so it writes
//!   nothing, registers nothing and takes no lock.
//! - A daemon reaches its LUN only through [`prepare`]. Each check without a slot belongs there.

use std::io::ErrorKind;
use std::sync::Arc;

use anyhow::Result;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::errln;
use lunfs_core::env::Env;
use lunfs_core::{Identity, ensure_may_write, read_mountable_superblock, read_superblock};
use lunfs_format::{Locking, Superblock};
use lunfs_host::array::Array;
use lunfs_host::lun::{Access, IoEngine, Source, UringLun};
use lunfs_host::{CopiedHeartbeats, ImageFence, OpenCopy, open_copy};
use lunfs_rules::advice;

use super::Options;
use crate::commands::mount::MountOptions;
use crate::environment;

/// A LUN that has passed all checks.
pub(super) struct Prepared {
    pub env: Env,
    pub opened: Arc<Source>,
    /// The LUN for direct I/O, which a copy lacks.
    pub direct: Option<UringLun>,
    pub engine: IoEngine,
    /// The slots of a copy, which must not change.
    pub copied: Option<CopiedHeartbeats>,
    pub array: Option<Array>,
    pub superblock: Superblock,
    pub kernel: MountOptions,
}

/// Opens the LUN, and fails if the options, the volume, the array or this machine forbid a mount.
pub(super) async fn prepare(options: &Options, identity: &Identity) -> Result<Prepared> {
    let kernel = MountOptions::parse(&options.options)?;
    if options.copy {
        let OpenCopy { env, source: opened, engine, heartbeats } =
            open_copy(open(options, Access::ReadOnly)?, identity).await?;
        let superblock = read_superblock(&env).await?;
        let (direct, copied, array) = (None, Some(heartbeats), None);
        return Ok(Prepared { env, opened, direct, engine, copied, array, superblock, kernel });
    }
    let lun = UringLun::start(Arc::new(open(options, Access::ReadWrite)?))?;
    let mut direct = None;
    direct.insert(lun.clone()).drive_on_this_thread();
    let (opened, engine) = (lun.source(), lun.engine());
    let array = Array::of_volume(&opened).await?;
    array.iter().try_for_each(Array::ensure_sole_key_manager)?;
    let fence = ImageFence::for_mount(lun.source(), identity.clone(), options.gone.clone());
    fence.wait_for_exited_hosts().await;
    let env = environment::env(lun, fence, array.as_ref());
    let superblock = read_mountable_superblock(&env).await?;
    ensure_may_write(&superblock)?;
    lunfs_check::ensure_current_start(&*env.lun).await?;
    if let Some(array) = &array {
        examine_array(array, &superblock, options.detached && !options.check)?;
        array.agreement().await.ensure_not_separate()?;
    }
    Ok(Prepared { env, opened, direct, engine, copied: None, array, superblock, kernel })
}

/// Refuses an array that cannot change the volume's locks, and warns of weak settings.
fn examine_array(array: &Array, superblock: &Superblock, is_log_hidden: bool) -> Result<()> {
    if superblock.locking() == Locking::CompareAndWrite && !array.has_compare_and_write() {
        refuse!(
            Unsupported,
            "the volume locks by compare-and-write, which this LUN lacks; nothing was changed. \
             Enable it on the array, or run `lunfs tune --locking intents`"
        );
    }
    let show = |warning: &str| {
        if is_log_hidden {
            errln!("{warning}");
        }
    };
    if let Some(warning) = array.queueing_warning() {
        tracing::warn!(event = "no_queueing", "{warning}");
        show(&warning);
    }
    if array.is_unsound(superblock.locking())
        && let Some(why) = array.doubt_about_compare_and_write()
    {
        let warning = format!(
            "the volume locks by compare-and-write, but {why}: upgrade all machines, unmount \
             everywhere and run `lunfs tune --locking intents`"
        );
        tracing::warn!(event = "locking_unsound", "{warning}");
        show(&warning);
    }
    let least = array.least_silence().as_millis();
    if least > superblock.timing.claim_ms.into() {
        let warning = format!(
            "one lost NVMe controller can get this machine fenced: unmount everywhere and run \
             {tune}",
            tune = advice!("lunfs tune --timing {}", least.div_ceil(1000))
        );
        tracing::warn!(event = "short_timing", "{warning}");
        show(&warning);
    }
    Ok(())
}

fn open(options: &Options, access: Access) -> Result<Source> {
    let opened = match options.file {
        Some(file) => Source::open_same(&options.source, file, access),
        None => Source::open(&options.source, access),
    };
    opened.map_err(|error| {
        let is_refused = matches!(
            error.kind(),
            Some(ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied)
        );
        let error = anyhow::Error::from(error);
        if is_refused {
            return error.context(
                "the storage must be writable, with --read-only too: a host writes its heartbeat, \
                 its locks and its journal; nothing was done. A copy or snapshot that is not in \
                 use can be mounted with --copy; `lunfs check` and `lunfs inspect` only read",
            );
        }
        error
    })
}

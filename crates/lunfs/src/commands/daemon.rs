//! `lunfs daemon`: serves a mount. The parent (mount/parent.rs) starts it and reads two lines from
//! its stdout: the slot, and that the mount is ready.

mod chronicle;
mod prepare;
mod unattended;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use lunfs_cli::name;
use lunfs_client::failure::refuse;
use lunfs_client::runtime;
use lunfs_core::{Kind, MountOptions, Volume, fence_order};
use lunfs_format::{Feature, Holder};
use lunfs_host::array::{self, Array};
use lunfs_host::daemon::parent::{Announcement, announce};
use lunfs_host::daemon::rejoin::{Predecessor, fingerprint};
use lunfs_host::daemon::seal::Seal;
use lunfs_host::fuse::FuseOptions;
use lunfs_host::lun::FileKey;
use lunfs_host::machine::signature;
use lunfs_host::{MountConfig, MountExit, Succession, identity, serve_in_succession};
use lunfs_rules::rejoin::Refusal;
use lunfs_sys::process::own_identity;
use lunfs_sys::text::encode;
use lunfs_sys::{HostError, waits};
use rustix::mount::MountFlags;
use tokio::task::spawn_local;

use self::chronicle::Chronicle;
use self::prepare::{Prepared, prepare};
use crate::commands::keeper;
use crate::commands::mount::{self, succession};
use crate::logging::{self, Keep};
use crate::source::{locking, sharing};
use crate::systemd::{boot, notify};
use crate::version;

/// Time allowed for reporting a panic before the process aborts.
const PANIC_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

const JOINING: &str = "this host to join the volume. That takes until each host in its slots has \
     sent a heartbeat or has been silent for the timeout, and after a crash on a SAN perhaps \
     until no late write can land; `lunfs hosts SOURCE` lists the hosts";

static IS_PARENT_GONE: AtomicBool = AtomicBool::new(false);

/// The arguments of `lunfs mount`, with defaults resolved.
#[derive(Args)]
pub struct Options {
    source: PathBuf,
    dir: PathBuf,
    #[arg(long)]
    host: String,
    #[arg(long)]
    log: PathBuf,
    #[arg(long)]
    read_only: bool,
    #[arg(short, long)]
    options: Vec<String>,
    /// Identity of the file that the parent opened as SOURCE
    #[arg(long, value_name = "DEVICE:INODE")]
    file: Option<FileKey>,
    /// Keep all changes in memory
    #[arg(long)]
    copy: bool,
    #[arg(long, value_parser = name::holder)]
    gone: Vec<Holder>,
    #[command(flatten)]
    flag: locking::Override,
    /// Detach from the terminal once the mount is ready
    #[arg(long)]
    detached: bool,
    #[arg(long)]
    resume: bool,
    #[arg(long)]
    supervised: bool,
    /// No administrator has asked for this daemon, so it obeys an order of `lunfs fence`
    #[arg(long)]
    unattended: bool,
    /// It follows a daemon of the volume with this fingerprint
    #[arg(long, value_name = "FINGERPRINT", requires = "unattended")]
    rejoin: Option<String>,
    /// Only check whether this daemon could replace the running one; write nothing
    #[arg(long)]
    check: bool,
}

/// Serves the mount until it ends. Exit code 0 reports a clean unmount to the parent.
pub fn run(options: &Options) -> Result<ExitCode> {
    if options.check {
        return check(options).map(|()| ExitCode::SUCCESS);
    }
    logging::start(&options.log, Keep::Open, !options.detached)?;
    logging::waits::log(options.detached);
    runtime::on_reload(logging::reopen)?;
    abort_on_panic();
    watch_parent();
    crate::commands::hooks::start(&options.host, &options.source, &options.dir, options.copy)?;
    let ending = runtime::block_on(serve(options));
    match ending {
        Ok(MountExit::Unmounted) => Ok(ExitCode::SUCCESS),
        Ok(MountExit::Restart) => Ok(ExitCode::from(succession::RESTART)),
        Ok(MountExit::Lossy(why)) => {
            tracing::error!(event = "unwritten", why, "unmounted, but some data was not written");
            Ok(ExitCode::FAILURE)
        }
        Ok(MountExit::Stopped(why)) => exit_now(&why, "other hosts take over"),
        Err(error) => {
            tracing::error!(event = "failed", why = format!("{error:#}"), "the daemon exits");
            if options.supervised {
                chronicle::note_failure(&options.dir, &error)?;
            }
            Err(error)
        }
    }
}

/// Runs the checks of a new parent and its daemon, for `lunfs restart`.
fn check(options: &Options) -> Result<()> {
    logging::open(&options.log, Keep::Closed)?;
    mount::examine_source(&options.source, options.copy)?;
    runtime::block_on(async { prepare(options, &identity(true)?).await.map(drop) })
}

/// Whether a request has failed because no daemon listens. A hung or overloaded one is not gone.
pub fn is_gone(error: &HostError) -> bool {
    matches!(error.kind(), Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound))
}

/// Exits without running destructors: no further write is allowed.
fn exit_now(why: &str, advice: &str) -> ! {
    tracing::error!(event = "stopped", why, "this mount is dead; {advice}");
    logging::finish();
    std::process::exit(1)
}

/// A panic may leave inconsistent state in memory, so it aborts the process. The parent writes the
/// exit record, and another host replays the journal.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // Abort even if printing the message blocks.
        let end = || {
            std::thread::sleep(PANIC_REPORT_TIMEOUT);
            std::process::abort()
        };
        drop(std::thread::Builder::new().spawn(end));
        tracing::error!(event = "panic", %info, "a bug in lunfs: this mount is dead");
        logging::finish();
        default_hook(info);
        std::process::abort();
    }));
}

/// Logs the death of the parent, which holds the only write end of stdin. The mount continues, but
/// no exit record will be written for this host.
fn watch_parent() {
    std::thread::spawn(|| {
        // The parent never writes to the pipe, so this returns at EOF.
        let ended = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        IS_PARENT_GONE.store(true, Ordering::SeqCst);
        tracing::warn!(
            event = "parent_gone",
            ?ended,
            "the parent has died; the mount continues, but a takeover will be slower if the daemon \
             dies too"
        );
    });
}

/// A successor keeps the flags of the mount that it replaces, which a remount may have changed.
fn flags_at_start(options: &Options, given: MountFlags) -> Result<MountFlags> {
    if options.resume
        && let Some(mount) = lunfs_sys::mount_table::mounted_at(&options.dir)?
    {
        return Ok(mount.flags());
    }
    Ok(given)
}

async fn serve(options: &Options) -> Result<MountExit> {
    let identity = identity(true)?;
    lunfs_host::keep_freed_buffers();
    let Prepared { env, opened, direct, engine, copied, array, superblock, kernel } =
        prepare(options, &identity).await?;
    let mut read_only = options.read_only || options.copy;
    if !superblock.upgrade().has(Feature::REQUIRED) {
        // A mount that could become writable would have to migrate the volume.
        read_only |= flags_at_start(options, kernel.flags)?.contains(MountFlags::RDONLY);
    }
    let fence = if array.is_some() { array::FENCE } else { env.fence.method() };
    let lun = Rc::clone(&env.lun);
    if array.is_some() && !options.detached {
        notify::extend_start(boot::join_time(superblock.late_writes()));
    }
    let faulty = array.as_ref().filter(|array| array.is_unsound(superblock.locking()));
    let doubt = faulty.and_then(Array::doubt_about_compare_and_write);
    let machines = match doubt.is_some() && !options.flag.allow_unsafe_locking {
        false => lunfs_core::Machines::Several,
        // A restart adds no machine, and its VMs wait for it.
        true if options.resume => lunfs_core::Machines::AsBefore,
        true => lunfs_core::Machines::One,
    };
    let name = options.host.clone();
    let mount_options = MountOptions { name, read_only, machines, identity: identity.clone() };
    if options.unattended {
        unattended::before_join(options, &env, &mount_options).await?;
    }
    let wait = waits::begin(JOINING);
    let joined = Volume::mount(env, mount_options).await;
    drop(wait);
    let volume = match joined {
        Ok(volume) => volume,
        // The features of the volume were accepted above, so it is the second machine.
        Err(error) if error.kind == Kind::Unsupported && array.is_none() && !options.copy => {
            refuse!(Failed, "{error}{}", sharing::why_one_machine(&opened).await)
        }
        Err(error) if error.kind == Kind::Unsupported && doubt.is_some() => refuse!(
            Unsupported,
            "{error}. The volume locks by compare-and-write, but {}. To admit several machines, \
             unmount everywhere and run `lunfs tune --locking intents`; or accept the risk with \
             --allow-unsafe-locking",
            doubt.unwrap_or_default()
        ),
        Err(error) if error.kind == Kind::Corrupt && options.supervised => {
            return Err(anyhow::Error::from(error).context(Refusal::Damaged));
        }
        Err(error) => return Err(error.into()),
    };
    let announced = announcement(&volume, identity.run);
    let source = encode(&options.source);
    let chronicle = match options.supervised && !options.copy {
        true => {
            let daemon = Predecessor {
                source: source.clone(),
                file: opened.file_key()?,
                process: own_identity(),
                announced: announced.clone(),
                confirmed: volume.confirmed().unwrap_or_default(),
            };
            Some(Chronicle::begin(&options.dir, &volume, daemon)?)
        }
        false => None,
    };
    if options.unattended {
        if let Err(refusal) = unattended::after_join(options, &volume).await {
            return leave(&volume).await.and(Err(refusal));
        }
    } else if !options.copy {
        fence_order::lift(&volume);
    }
    // Before the announcement: if this daemon dies after that, its parent removes the mark, which
    // an earlier daemon may have left uncounted.
    array.iter().for_each(Array::mark_cache);
    announce(std::io::stdout(), &announced)?;
    let unmark = |_: &anyhow::Error| array.iter().for_each(Array::unmark_cache);
    let (previous_flags, seal) = match options.resume {
        true => Some(remove_dead_mount(&volume, &options.dir).await.inspect_err(unmark)?).unzip(),
        false => (None, None),
    };
    if !read_only {
        drop(spawn_local(signature::refresh_after_mount(lun, volume.superblock().clone())));
    }
    if !kernel.discards {
        volume.store.unmap_only_on_request();
    }
    if !kernel.flush_logs {
        let limits = lunfs_core::FlushLogLimits { blocks: 0, ..Default::default() };
        volume.inodes.limit_flush_logs(limits);
    }
    kernel.map_cache.inspect(|bytes| volume.data.map_budget().set_limit(*bytes));
    let flags = previous_flags.unwrap_or(kernel.flags);
    let fuse = FuseOptions {
        mountpoint: options.dir.clone(),
        source: source.clone(),
        flags: if read_only { flags | MountFlags::RDONLY } else { flags },
        labels: kernel.labels,
    };
    let name = options.host.clone();
    let build = (version::VERSION, version::COMMIT);
    let config =
        MountConfig { name, source, lun: opened, direct, engine, fence, array, read_only, build };
    let ready = |mount: &lunfs_sys::Mount| {
        chronicle.iter().for_each(Chronicle::note_mounted);
        report_ready(options, &mount.point);
    };
    if let Some(heartbeats) = copied {
        drop(spawn_local(async move {
            exit_now(&heartbeats.changed().await, "unmount it, and mount the volume without --copy")
        }));
    }
    let succession = succession_of(options, seal);
    let array = config.array.clone();
    array.iter().for_each(Array::begin_watching);
    let exit = serve_in_succession(Rc::clone(&volume), &fuse, config, succession, ready).await?;
    if let (MountExit::Stopped(_), Some(array)) = (&exit, &array) {
        array.abandon_cache();
    }
    array.iter().for_each(Array::unmark_cache);
    Ok(exit)
}

/// Removes the dead mount that this one replaces, and returns its flags. Until now it has covered
/// the directory, and now the seal does. If an unmount has removed it, that unmount stands, and
/// this host leaves again.
async fn remove_dead_mount(volume: &Rc<Volume>, dir: &Path) -> Result<(MountFlags, Seal)> {
    let owned = dir.to_owned();
    let removing = tokio::task::spawn_blocking(move || {
        let seal = Seal::new(&owned);
        succession::remove_dead_mount(&owned).map(|flags| flags.map(|flags| (flags, seal)))
    });
    if let Some(removed) = removing.await?? {
        return Ok(removed);
    }
    leave(volume).await?;
    refuse!(Failed, "{} was unmounted while its daemon was being replaced", dir.display())
}

/// Frees the slot of a host that has served nothing.
async fn leave(volume: &Rc<Volume>) -> Result<()> {
    let serving = Rc::clone(volume);
    drop(spawn_local(async move { serving.serve().await }));
    Ok(volume.unmount().await?)
}

fn succession_of(options: &Options, seal: Option<Seal>) -> Succession {
    let is_copy = options.copy;
    let obstacle = Box::new(move || match IS_PARENT_GONE.load(Ordering::SeqCst) {
        true => Some("its parent has died, so only a new mount replaces it"),
        false => is_copy.then_some("it serves a copy, so only a new mount replaces it"),
    });
    Succession {
        resumes: options.resume,
        seal,
        is_supervised: options.supervised,
        obstacle,
        keeper: keeper::command,
    }
}

fn announcement(volume: &Rc<Volume>, run: [u8; 16]) -> Announcement {
    let me = volume.me();
    Announcement {
        volume: volume.superblock().volume.0,
        fingerprint: fingerprint(volume.superblock()),
        slot: me.slot.0,
        incarnation: me.incarnation.0,
        run,
    }
}

#[expect(clippy::print_stdout, reason = "a missing parent causes a panic, which is logged")]
fn report_ready(options: &Options, point: &Path) {
    tracing::info!(
        event = "mounted",
        source = %options.source.display(),
        dir = %point.display(),
        host = options.host,
        "the mount is ready"
    );
    if !options.detached {
        notify::serve_watchdog();
    }
    println!("{}", mount::READY);
    if options.detached
        && let Err(error) = mount::detach_output()
    {
        tracing::warn!(event = "terminal", %error, "cannot detach from the terminal");
    }
}

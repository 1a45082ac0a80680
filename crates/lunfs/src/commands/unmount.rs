//! `lunfs unmount`: unmounts cleanly, or removes a dead mount.

pub mod external;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::reply::Unmounted;
use lunfs_api::{record, request};
use lunfs_client::failure::refuse;
use lunfs_client::force::{self, DaemonFate, ForcedUnmount};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::time;
use lunfs_client::{control, long_waits};
use lunfs_host::daemon::seal;
use lunfs_paths::resolve;
use lunfs_rules::advice;
use lunfs_sys::Mount;
use lunfs_sys::run::rejoin::Rejoin;
use lunfs_sys::text::encode;
use rustix::mount::UnmountFlags;

use crate::systemd::service;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point, or a source that is mounted only once on this machine
    dir: PathBuf,
    /// Unmount even if the mount is busy or the daemon hangs; takes at most the deadline plus 20 s
    #[arg(long)]
    force: bool,
    /// With --force: how long to wait for users of the mount, as in 10s or 500ms
    #[arg(long, value_name = "TIME", default_value = "10s", requires = "force")]
    #[arg(value_parser = time::parse)]
    deadline: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Print nothing on success, as umount(8) does.
    #[arg(skip)]
    is_quiet: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The former mount point.
        pub mountpoint: String,
        /// Its daemon was dead: only synced data is on the volume.
        pub was_dead: bool,
        /// The effect on its users.
        #[key(flatten)]
        pub unmounted: Unmounted,
    }
}

/// Unmounts; a mount whose daemon is dead is removed from the kernel.
pub fn run(options: &Options) -> Result<ExitCode> {
    let point = resolve::point(&options.dir)?;
    // The service may have mounted just before it was told to end.
    if service::end_wait(&point)? && control::mount_at(&point)?.is_none() {
        return report_ended_wait(&point, options);
    }
    let mount = select_mount(&point)?;
    // If the device stalls, the probe of a live mount blocks, and keeps that mount busy.
    let is_dead = || (options.force || !force::has_listener(&mount)) && force::is_dead(&mount);
    if is_dead() {
        return remove(&mount, options);
    }
    if options.force {
        return force_unmount(&mount, options);
    }
    let request = request::Unmount { force: false, deadline_ms: 0 };
    let unmount = || long_waits::show_during(&mount, || control::call(&mount, request));
    match force::until_exit(&mount, unmount) {
        Ok(_) => report_unmounted(&mount, &[], options),
        // A daemon that is dying still listens for a moment.
        Err(_) if is_dead() => remove(&mount, options),
        Err(e) => Err(e.into()),
    }
}

fn report_ended_wait(point: &Path, options: &Options) -> Result<ExitCode> {
    let unmounted = Unmounted::default();
    match options.json {
        true => out::json(Output { mountpoint: encode(point), was_dead: false, unmounted }),
        false => outln!("{} no longer waits for its volume", point.display()),
    }
    Ok(ExitCode::SUCCESS)
}

fn report_unmounted(mount: &Mount, taken_from: &[String], options: &Options) -> Result<ExitCode> {
    match options.json {
        true => print_json(mount, false, taken_from),
        false if options.is_quiet => {}
        false => outln!("unmounted {}", mount.point.display()),
    }
    for name in taken_from {
        errln!("taken from {name}");
    }
    Ok(ExitCode::SUCCESS)
}

fn print_json(mount: &Mount, was_dead: bool, taken_from: &[String]) {
    let unmounted = Unmounted { taken_from: taken_from.to_vec() };
    out::json(Output { mountpoint: encode(&mount.point), was_dead, unmounted });
}

/// Finds the mount. A path inside a mount is refused: a file does not stand for the whole volume.
fn select_mount(path: &Path) -> Result<Mount> {
    if let Some(mount) = control::mount_at(path)? {
        return Ok(mount);
    }
    let shown = path.display();
    let mut mounts = match control::containing_mount(path)? {
        // Accessing the path would block if the daemon hangs.
        Some(_) => Vec::new(),
        None => control::mounts_from(path)?,
    };
    if mounts.len() > 1 {
        let points: Vec<_> = mounts.iter().map(|one| one.point.display().to_string()).collect();
        refuse!(
            Invalid,
            "{shown} is mounted at {}; nothing was done. Name one of them",
            points.join(", ")
        );
    }
    if let Some(mount) = mounts.pop() {
        return Ok(mount);
    }
    let point = control::find_mount(path)?.point;
    refuse!(
        Invalid,
        "{shown} lies inside the mount at {point}; nothing was done. {unmount} unmounts the \
         volume",
        point = point.display(),
        unmount = advice!("lunfs unmount {}", point.display())
    )
}

fn remove(mount: &Mount, options: &Options) -> Result<ExitCode> {
    let point = mount.point.display();
    let below = lunfs_host::mounted_below(mount);
    // The scan took time: a new mount may have replaced the dead one.
    if !force::is_dead(mount) {
        refuse!(Failed, "the dead mount at {point} is gone; nothing was done to the current mount");
    }
    rustix::mount::unmount(&mount.point, UnmountFlags::DETACH)
        .with_context(|| format!("cannot remove the dead mount at {point}"))?;
    seal::lift(&mount.point);
    report_removed(mount, &below, options)
}

fn report_removed(mount: &Mount, below: &[String], options: &Options) -> Result<ExitCode> {
    let point = mount.point.display();
    match options.json {
        true => print_json(mount, true, below),
        false => match Rejoin::of(mount) {
            Some(Rejoin::Refused(refusal)) if !refusal.is_data_safe() => outln!(
                "removed the dead mount at {point}; {refusal}, so synced data may be lost. Before \
                 you mount again, {}",
                refusal.advice()
            ),
            _ => outln!("removed the dead mount at {point}; all synced data is on the volume"),
        },
    }
    report_detached(below);
    Ok(ExitCode::SUCCESS)
}

/// Submounts of an unresponsive mount cannot be unmounted separately.
fn report_detached(below: &[String]) {
    for name in below {
        errln!("also detached: {name}");
    }
}

fn force_unmount(mount: &Mount, options: &Options) -> Result<ExitCode> {
    let point = mount.point.display();
    let below = lunfs_host::mounted_below(mount);
    let daemon = match long_waits::show_during(mount, || force::unmount(mount, options.deadline))? {
        ForcedUnmount::Clean(taken_from) => return report_unmounted(mount, &taken_from, options),
        ForcedUnmount::WasDead => return report_removed(mount, &below, options),
        ForcedUnmount::Unclean(why) => refuse!(Busy, "{why}"),
        ForcedUnmount::Detached(daemon) => daemon,
    };
    report_detached(&below);
    let daemon = match daemon {
        DaemonFate::Ended(pid) => {
            format!("its daemon (process {pid}) did not respond and has exited")
        }
        DaemonFate::Killed(pid) => {
            format!("its daemon (process {pid}) did not exit and was killed")
        }
        DaemonFate::Hangs(pid) => {
            format!("its daemon (process {pid}) was killed, and exits when its I/O completes")
        }
        DaemonFate::Unknown => "its daemon could not be reached; if it runs, it will notice".into(),
    };
    refuse!(
        Failed,
        "the mount at {point} is gone, but not cleanly: {daemon}. Synced data is safe; another \
         host or the next mount recovers it. Its log shows what it waited for"
    )
}

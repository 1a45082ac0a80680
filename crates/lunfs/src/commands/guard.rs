//! `lunfs guard`: the process that freezes and kills the holders of named locks.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use clap::Args;
use lunfs_client::failure::{refuse, require};
use lunfs_client::location::shown;
use lunfs_client::{control, runtime};
use lunfs_ha::site::Site;
use lunfs_ha::{guard, mount_points};
use lunfs_paths::resolve;
use lunfs_sys::Signals;

use crate::commands::mount::succession;
use crate::logging::{self, Keep};
use crate::systemd;

static STOP: AtomicBool = AtomicBool::new(false);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Reset the machine through this device if the guard hangs; `none` for no watchdog [default:
    /// /dev/watchdog; none on Proxmox VE]
    #[arg(long, value_name = "DEVICE")]
    watchdog: Option<PathBuf>,
    /// Exit when there is nothing to guard
    #[arg(long)]
    on_demand: bool,
    /// Only tell the guard to kill the VMs with disks in this directory if the host is fenced
    #[arg(long, value_name = "IMAGES")]
    proxmox: Option<PathBuf>,
    /// With --proxmox: tell it not to
    #[arg(long, requires = "proxmox")]
    off: bool,
}

/// The choice of a volume, for the commands that name no file.
#[derive(Args)]
pub struct Volume {
    /// Mount point of the volume [default: the only one of this machine; for `ha` all, or the one
    /// that has the workload]
    #[arg(long, value_name = "DIR", global = true)]
    volume: Option<PathBuf>,
}

impl Volume {
    /// The chosen volume.
    pub fn site(&self) -> Result<Site> {
        if let Some(dir) = &self.volume {
            return site_of(dir);
        }
        match &control::lunfs_mounts()?[..] {
            [only] => site_of(&only.point),
            [] => refuse!(NotFound, "no lunfs volume is mounted"),
            all => {
                let points: Vec<_> = all.iter().map(|mount| shown(&mount.point)).collect();
                refuse!(
                    Invalid,
                    "several volumes are mounted: name {} with --volume",
                    points.join(" or ")
                )
            }
        }
    }

    /// The chosen volume, the members of the chosen pool, or else all of this machine.
    pub fn sites(&self) -> Result<Vec<Site>> {
        let points = match &self.volume {
            Some(dir) => resolve::points(dir)?,
            None if control::lunfs_mounts()?.len() > 1 => mount_points::writable()?,
            None => Vec::new(),
        };
        match points.is_empty() {
            true => Ok(vec![self.site()?]),
            false => points.iter().map(|point| site_of(point)).collect(),
        }
    }

    /// The mount points: the chosen one, or all that can take locks.
    pub fn points(&self) -> Result<Vec<PathBuf>> {
        if self.volume.is_some() {
            return Ok(vec![self.site()?.point]);
        }
        mount_points::writable()
    }
}

/// The volume that contains a path.
pub fn site_of(dir: &Path) -> Result<Site> {
    Ok(Site::new(mount_points::containing(dir)?, launch))
}

/// Starts the guard: as its service, which restarts it, or else as a process of its own.
pub fn launch() -> io::Result<()> {
    let quiet = |command: &mut Command| {
        command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn()
    };
    // An ordered start would wait for the stop of the agent, which may be the caller.
    let start = ["start", "--job-mode=ignore-dependencies", "lunfs-guard.service"];
    if systemd::manages_mounts() && quiet(Command::new("systemctl").args(start))?.wait()?.success()
    {
        return Ok(());
    }
    let mut guard = succession::own_program().map_err(io::Error::other)?;
    let mut child = quiet(guard.args(["guard", "--on-demand"]))?;
    std::thread::spawn(move || child.wait());
    Ok(())
}

/// Sets a flag on SIGTERM and SIGINT, and starts the log `name`.
pub fn begin_service(name: &str, to_stderr: bool) -> Result<&'static AtomicBool> {
    require!(
        rustix::process::geteuid().is_root(),
        Denied,
        "only root may run the {name}; use sudo"
    );
    let log = logging::default_path(name)?.with_file_name(format!("{name}.jsonl"));
    logging::start(&log, Keep::Closed, to_stderr)?;
    runtime::on_reload(|| ())?;
    runtime::on_signals(Signals::listen_without_hang_up, || STOP.store(true, Ordering::Relaxed))?;
    Ok(&STOP)
}

/// Guards until it is told to stop, and then leaves its workloads frozen.
pub fn run(options: &Options) -> Result<ExitCode> {
    if let Some(images) = &options.proxmox {
        guard::proxmox::watch(&site_of(images)?, images, !options.off)?;
        return Ok(ExitCode::SUCCESS);
    }
    let default = Path::new(if guard::proxmox::is_installed() { "none" } else { "/dev/watchdog" });
    let watchdog = options.watchdog.as_deref().unwrap_or(default);
    let is_on_demand = options.on_demand;
    let stop = begin_service("guard", !is_on_demand)?;
    let is_watchdog_named = options.watchdog.is_some();
    guard::run(&guard::Options { watchdog, is_watchdog_named, is_on_demand, stop })?;
    Ok(ExitCode::SUCCESS)
}

//! `lunfs locks`: lists named locks, a host's on-disk locks and the byte-range locks of processes.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::{Lock, RangeLock};
use lunfs_api::{record, request};
use lunfs_client::location;
use lunfs_client::terminal::out::{self, errln, or_dash, outln};
use lunfs_client::terminal::table::Table;
use lunfs_paths::resolve;
use lunfs_rules::ha::lock::{Mode, Presence};
use lunfs_sys::Mount;
use lunfs_sys::text::encode;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point
    dir: PathBuf,
    /// Show only this file, with its byte-range locks on all hosts: a path below the mount point
    path: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The locks on the volume that this host holds.
        pub locks: Vec<Lock>,
        /// fcntl and flock locks of this host; with PATH, those of all hosts.
        pub range_locks: Vec<RangeLock>,
        /// The holders and waiters of named locks on all hosts; only for root, and without PATH.
        pub named_locks: Vec<NamedLock>,
    }

    /// A holder of a named lock, or a waiter.
    pub struct NamedLock {
        /// Name of the lock.
        pub name: String,
        /// `held`, `waiting`, or `expiring` if its mount has ended.
        pub state: String,
        /// `exclusive` or `shared`.
        pub mode: String,
        /// Name of its host.
        pub host: String,
        /// The process that asked, on that machine.
        #[unit(id)]
        pub pid: u32,
        /// The fencing token of a holder.
        #[unit(id)]
        pub token: Option<u64>,
    }
}

/// Prints the host's locks, then the byte-range locks.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mount = resolve::mount(&options.dir)?;
    let path = options.path.as_deref().map(|path| volume_path(path, &mount)).transpose()?;
    let locks = location::call(&mount, request::Locks { path: path.clone() })?;
    let lists_names = path.is_none() && rustix::process::geteuid().is_root();
    let range_locks = location::call(&mount, request::RangeLocks { path })?;
    let named = lists_names.then(|| named_locks(&options.dir)).transpose();
    let named_locks = named.inspect_err(|e| errln!("named locks are left out: {e:#}"));
    let named_locks = named_locks.ok().flatten().unwrap_or_default();
    if options.json {
        out::json(Output { locks, range_locks, named_locks });
        return Ok(ExitCode::SUCCESS);
    }
    if locks.is_empty() {
        outln!("this host holds no on-disk lock there");
    } else {
        let mut table = Table::new(&[">block", "mode", ">holder", "generation"]);
        for Lock { address, mode, holder, generation, .. } in &locks {
            table.add(&[address, mode, &or_dash(holder.as_ref()), generation]);
        }
        table.print();
    }
    if !range_locks.is_empty() {
        let mut table =
            Table::new(&[">file", "host", ">process", "call", "mode", "state", "bytes"]);
        for RangeLock { file, host, pid, call, mode, state, first, last, .. } in range_locks {
            let bytes =
                format!("{first} to {}", last.map_or("end".into(), |last| last.to_string()));
            table.add(&[&file, &or_dash(host), &pid, &call, &mode, &state, &bytes]);
        }
        outln!("");
        table.print();
    }
    if !named_locks.is_empty() {
        let mut table = Table::new(&["name", "state", "mode", "host", ">process", "token"]);
        for NamedLock { name, state, mode, host, pid, token } in named_locks {
            table.add(&[&name, &state, &mode, &host, &pid, &or_dash(token)]);
        }
        outln!("");
        table.print();
    }
    Ok(ExitCode::SUCCESS)
}

fn named_locks(dir: &Path) -> Result<Vec<NamedLock>> {
    let mut rows = Vec::new();
    for (name, record, presence) in lunfs_ha::locks::list(&super::guard::site_of(dir)?)? {
        for entry in record.holders.into_iter().chain(record.waiters) {
            let token = (entry.token > 0).then_some(entry.token);
            let state = match (token, presence[&entry.mount]) {
                (Some(_), Presence::Mounted) => "held",
                (Some(_), Presence::Gone(_)) => "expiring",
                (None, Presence::Mounted) => "waiting",
                (None, Presence::Gone(_)) => continue,
            };
            let mode = if entry.mode == Mode::Shared { "shared" } else { "exclusive" };
            let (name, state, mode) = (name.clone(), state.into(), mode.into());
            rows.push(NamedLock { name, state, mode, host: entry.host, pid: entry.pid, token });
        }
    }
    Ok(rows)
}

/// Accepts any name of a file, or a path relative to the mount point.
fn volume_path(path: &Path, mount: &Mount) -> Result<String> {
    let path = &resolve::point(path)?;
    location::path_on(mount, path).or_else(|_| Ok(encode(path)))
}

//! One module for each subcommand. A new one also gets a variant of `Command`, a section in
//! `schema.txt` for its output, and a group and an example in the `help.txt` of `lunfs-cli`.

mod attach;
mod backup;
mod check;
mod clone;
mod daemon;
mod demo;
mod df;
mod diff;
mod disk;
mod expect;
mod export;
mod exports;
mod fence;
mod format;
mod generate;
mod grow;
mod guard;
mod ha;
mod hooks;
mod hosts;
mod import;
mod info;
mod inspect;
mod job;
mod keeper;
mod libvirt;
mod lock;
mod locks;
mod metrics;
pub mod mount;
mod pool;
mod probe;
mod receive;
mod replicate;
mod resignature;
mod restart;
mod run_timer;
mod schema;
mod scrub;
mod send;
mod setup;
mod snapshot;
mod start_waiting;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
mod trim;
mod tune;
mod ui;
mod unexport;
pub mod unmount;
mod upgrade;
mod vm;
mod watch_shutdown;

use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory as _, Parser, Subcommand};
use lunfs_client::terminal::out;

use crate::{systemd, version};

/// A clustered file system for virtual machine disks: one volume, mounted by many hosts at once.
#[derive(Parser)]
#[command(name = "lunfs", version = version::BOTH, max_term_width = 100)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Test what an array really does, and say for how many machines it is fit
    Probe(probe::Options),
    /// Create an empty volume on an image file or a block device
    Format(format::Options),
    /// Make this machine ready for a volume: its mount at boot, libvirt or Proxmox VE, and services
    ///
    /// It shows its plan first, never formats, and keeps what you have changed. It can be repeated.
    Setup(setup::Options),
    /// Mount a volume; returns when the mount is ready
    Mount(mount::Options),
    /// Unmount cleanly, or remove a dead mount
    #[command(visible_alias = "umount")]
    Unmount(unmount::Options),
    /// Join volumes in a pool, in which disks move under running VMs and keep their names
    Pool(pool::Options),
    /// Replace the daemon of a mount under running VMs, as after an upgrade
    Restart(restart::Options),
    /// Say whether all is well, and what to do if not
    ///
    /// Exit code 0: ok. 1: warning. 2: critical. 3: unknown.
    Status(status::Options),
    /// List, add and remove the backups, replicas and scrubs that `status` expects
    Expect(expect::Options),
    /// Show the space of mounted volumes
    Df(df::Options),
    /// Show the properties of a volume or mount
    Info(info::Options),
    /// List the hosts of a volume
    Hosts(hosts::Options),
    /// Fence another host now and take over its files, even if it is alive
    Fence(fence::Options),
    /// Run a command under a named lock, which one machine has at a time
    Lock(lock::Options),
    /// List the named locks of a volume, and the locks that a mounted host holds
    Locks(locks::Options),
    /// Start VMs and commands again when their machine dies
    Ha(ha::Options),
    /// Freeze the holders of named locks at the end of the lease; started when needed
    #[command(hide = true)]
    Guard(guard::Options),
    /// Run a guarded command, and outlast all its processes; started by `lock` and the HA agent
    #[command(hide = true)]
    Reaper(lock::Reap),
    /// Create, import, list, resize, copy, move and delete disks
    Disk(disk::Options),
    /// Short for `disk list`
    Ls(disk::List),
    /// Short for `disk delete`
    Rm(disk::Delete),
    /// Create, list, roll back, delete and prune snapshots
    Snapshot(snapshot::Options),
    /// Clone a disk or snapshot
    Clone(clone::Options),
    /// List the ranges of a disk that may have changed since a snapshot
    Diff(diff::Options),
    /// Keep replicas of disks and VMs up to date at another site, over ssh
    Replicate(replicate::Options),
    /// List, add, snapshot, clone and delete VMs, and move them between two sites
    Vm(vm::Options),
    /// Write snapshots to a stream, whole or as changes, for a replica at another site
    Send(send::Options),
    /// Apply the output of `lunfs send` to a replica
    Receive(receive::Options),
    /// List the VMs of VMware on a LUN, in a directory or in an OVA, or import one
    Import(import::Options),
    Backup(lunfs_cli::backup::Arguments),
    /// Move idle disks into the repository of the backups; the next start of a VM recalls them
    Archive(backup::Options),
    /// Read the source of a disk; started by a daemon
    #[command(hide = true)]
    Supply(disk::fill::Supply),
    /// List, follow and cancel long work, such as creating and merging disks
    Job(job::Options),
    /// Export a disk as a file, or over vhost-user-blk or NBD; list the exports
    Export(export::Options),
    /// Stop an export
    Unexport(unexport::Options),
    /// Prepare a file for a VM, and print the path to give it; for VM managers
    Attach(attach::Attach),
    /// Undo `attach` after the VM has stopped
    Detach(attach::Detach),
    /// Switch the files of a libvirt domain to exports
    ///
    /// Copies the XML of a domain or a disk from stdin to stdout. It switches the raw and qcow2
    /// images, UEFI variables and TPM state on mounted volumes, and names those that it cannot.
    LibvirtXml(libvirt::Xml),
    /// Start and end the file exports of a domain; called by libvirt
    #[command(hide = true)]
    LibvirtHook(libvirt::Hook),
    /// Print or serve the metrics of this machine's mounts, for Prometheus
    Metrics(metrics::Options),
    /// Serve a read-only web page about this machine's mounts
    Ui(ui::Options),
    /// List, test and run the programs that are called on problems and takeovers
    Hooks(hooks::Options),
    /// Check a volume: exit code 0 clean, 1 errors found or data lost, 2 could not run
    Check(check::Options),
    /// Give a copy of a volume a new identity, so that both can be mounted
    Resignature(resignature::Options),
    /// Change the fence, locking or timing of an unmounted volume
    Tune(tune::Options),
    /// Extend a volume over a larger LUN, namespace or image, also under running VMs
    Grow(grow::Options),
    /// Give all free space back to a thin array, or to the file system of an image
    Trim(trim::Options),
    /// Reread the metadata and the snapshots of a volume to find damage, also under running VMs
    Scrub(scrub::Options),
    /// Give a volume the features of this version, also under running VMs
    ///
    /// This cannot be undone: versions that lack one no longer mount the volume. A writable mount
    /// adds those of 0.7.0 by itself.
    Upgrade(upgrade::Options),
    /// Dump on-disk structures
    Inspect(inspect::Options),
    /// Describe the JSON keys and exit codes of commands
    Schema(schema::Options),
    /// Demonstrate failover: two hosts share a volume, and one is killed
    Demo(demo::Options),
    /// Serve a mount; started and watched by `lunfs mount`
    #[command(hide = true)]
    Daemon(daemon::Options),
    /// Keep file exports open between two daemons; started by a daemon
    #[command(hide = true)]
    Keeper(keeper::Options),
    /// Run the mount of a systemd service; started by `mount.lunfs`
    #[command(hide = true)]
    Service(systemd::service::Options),
    /// Start what has lacked a volume at boot; run by `lunfs-late@.service`
    #[command(hide = true)]
    StartWaiting(start_waiting::Options),
    /// Give up the volumes whose storage is gone at a shutdown; run by `lunfs-shutdown.service`
    #[command(hide = true)]
    WatchShutdown(watch_shutdown::Options),
    /// Exchange the lists of VMs with the other machines; run by `lunfs-vms.timer`
    #[command(hide = true)]
    PublishVms,
    /// Start a regular job with its settings; run by the timers for backups and replication
    #[command(hide = true)]
    RunTimer(run_timer::Options),
    /// Write manual pages and shell completions
    #[command(hide = true)]
    Generate(generate::Options),
}

impl Command {
    /// Whether it changes nothing, and its exit code tells nothing about what it has read.
    fn only_prints(&self) -> bool {
        match self {
            Command::Disk(options) => options.only_prints(),
            Command::Snapshot(options) => options.only_prints(),
            Command::Job(options) => options.only_prints(),
            Command::Expect(options) => options.only_prints(),
            Command::Hooks(options) => options.only_prints(),
            Command::Export(options) => options.only_prints(),
            Command::Ha(options) => options.only_prints(),
            Command::Pool(options) => options.only_prints(),
            Command::Vm(options) => options.only_prints(),
            Command::Df(_)
            | Command::Info(_)
            | Command::Hosts(_)
            | Command::Locks(_)
            | Command::Ls(_)
            | Command::Diff(_)
            | Command::Metrics(_)
            | Command::Ui(_)
            | Command::Inspect(_)
            | Command::Schema(_)
            | Command::Demo(_) => true,
            _ => false,
        }
    }
}

/// Runs the subcommand.
pub fn run(arguments: Arguments) -> Result<ExitCode> {
    if arguments.command.only_prints() {
        out::is_only_result();
    }
    match arguments.command {
        Command::Probe(options) => probe::run(&options),
        Command::Format(options) => format::run(&options),
        Command::Mount(options) => mount::run(&options),
        Command::Unmount(options) => unmount::run(&options),
        Command::Pool(options) => pool::run(&options),
        Command::Restart(options) => restart::run(&options),
        Command::Status(options) => status::run(&options),
        Command::Expect(options) => expect::run(&options),
        Command::Df(options) => df::run(&options),
        Command::Info(options) => info::run(&options),
        Command::Hosts(options) => hosts::run(&options),
        Command::Fence(options) => fence::run(&options),
        Command::Locks(options) => locks::run(&options),
        Command::Lock(options) => lock::run(&options),
        Command::Ha(options) => ha::run(&options),
        Command::Guard(options) => guard::run(&options),
        Command::Reaper(options) => lock::reap(&options),
        Command::Disk(options) => disk::run(&options),
        Command::Ls(options) => disk::list(&options),
        Command::Rm(options) => disk::delete(&options),
        Command::Snapshot(options) => snapshot::run(&options),
        Command::Clone(options) => clone::run(&options),
        Command::Diff(options) => diff::run(&options),
        Command::Send(options) => send::run(&options),
        Command::Receive(options) => receive::run(&options),
        Command::Import(options) => import::run(&options),
        Command::Backup(_) | Command::Archive(_) => backup::run(),
        Command::Replicate(options) => replicate::run(&options),
        Command::Vm(options) => vm::run(&options),
        Command::PublishVms => vm::publish(),
        Command::RunTimer(options) => run_timer::run(&options),
        Command::Setup(options) => setup::run(&options),
        Command::Supply(options) => disk::fill::supply(&options),
        Command::Job(options) => job::run(&options),
        Command::Export(options) => export::run(&options),
        Command::Unexport(options) => unexport::run(&options),
        Command::Attach(options) => attach::attach(&options),
        Command::Detach(options) => attach::detach(&options),
        Command::LibvirtXml(options) => libvirt::xml(&options),
        Command::LibvirtHook(options) => libvirt::hook(&options),
        Command::Metrics(options) => metrics::run(&options),
        Command::Ui(options) => ui::run(&options),
        Command::Hooks(options) => hooks::run(&options),
        Command::Check(options) => check::run(&options),
        Command::Resignature(options) => resignature::run(&options),
        Command::Tune(options) => tune::run(&options),
        Command::Grow(options) => grow::run(&options),
        Command::Trim(options) => trim::run(&options),
        Command::Scrub(options) => scrub::run(&options),
        Command::Upgrade(options) => upgrade::run(&options),
        Command::Inspect(options) => inspect::run(&options),
        Command::Schema(options) => schema::run(&options),
        Command::Demo(options) => demo::run(&options),
        Command::Daemon(options) => daemon::run(&options),
        Command::Keeper(options) => keeper::run(&options),
        Command::Service(options) => systemd::service::run(&options),
        Command::StartWaiting(options) => start_waiting::run(&options),
        Command::WatchShutdown(options) => watch_shutdown::run(&options),
        Command::Generate(options) => generate::run(&options, Arguments::command()),
    }
}

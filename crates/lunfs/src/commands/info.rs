//! `lunfs info`: shows the properties of a volume and the state of a mount.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::record::{Record as _, Unknown};
use lunfs_api::reply::{
    Counters, Fullness, MountState, Overview, Properties, Reservation, UpgradeState,
};
use lunfs_api::{record, request};
use lunfs_client::location::{self, Location};
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::size::Size;
use lunfs_format::BLOCK;
use lunfs_host::control::describe;
use lunfs_host::lun::IoEngine;
use lunfs_paths::resolve;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;

use crate::source::reader::Reader;
use crate::source::sharing;
use crate::version;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Image file, block device, or mount point
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Description {
        /// This command.
        #[key(flatten)]
        pub program: version::Program,
        /// The volume.
        #[key(flatten)]
        pub properties: Properties,
        /// `persistent reservation`, `image file` or `block device of one machine`.
        pub fence: String,
        /// State of the array, if it fences the hosts.
        pub reservation: Option<Reservation>,
        /// Slots that are not free; only of a source. The following keys are only of a mount.
        #[key(optional)]
        #[unit(count)]
        pub slots_in_use: Option<usize>,
        /// Its daemon.
        #[key(flatten)]
        pub mount: Option<MountState>,
        /// Events on this host since the mount.
        #[key(optional)]
        pub counters: Option<Counters>,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }
}

/// Prints the properties.
pub fn run(options: &Options) -> Result<ExitCode> {
    let info = match Location::of(&resolve::point(&options.path)?)? {
        Location::Source(source) => of_source(&source)?,
        Location::Mount(mount) => of_mount(&mount)?,
    };
    if options.json {
        out::json(info);
    } else {
        print(&info);
    }
    Ok(ExitCode::SUCCESS)
}

fn of_mount(mount: &Mount) -> Result<Description> {
    let info = location::current_info(mount)?;
    let counters = Some(location::call(mount, request::Counters)?);
    let Overview { properties, fence, reservation, mount, unknown } = info;
    Ok(Description {
        program: version::of_command(),
        properties,
        fence,
        reservation,
        slots_in_use: None,
        mount: Some(mount),
        counters,
        unknown,
    })
}

/// The properties that can be read without mounting.
fn of_source(source: &Path) -> Result<Description> {
    lunfs_client::long_waits::show();
    let reader = Reader::open(source)?;
    let slots = reader.heartbeats()?;
    let (fence, reservation) = sharing::fence_of(&reader, &slots);
    Ok(Description {
        program: version::of_command(),
        properties: describe::properties(encode(source), reader.superblock()),
        fence: fence.into(),
        reservation,
        slots_in_use: Some(slots.len()),
        ..Description::default()
    })
}

fn print(info: &Description) {
    let Properties { pulse_ms, lease_ms, claim_ms, .. } = info.properties;
    line("label", Some(&info.properties.label));
    line("volume", info.properties.volume.as_ref());
    line("source", Some(location::source_shown(&info.properties.source)));
    line("slots in use", info.slots_in_use);
    info.mount.iter().for_each(print_host);
    line("fence", Some(&info.fence));
    let list = |all: &Vec<String>| if all.is_empty() { "none".into() } else { all.join(", ") };
    line("features", Some(list(&info.properties.features)));
    line("upgrade", upgrade_advice(&info.properties));
    if info.mount.as_ref().is_some_and(|mount| mount.lease_expired) {
        outln!("{:14}expired: I/O waits for the storage", "lease");
    }
    version::print(info.mount.as_ref());
    info.reservation.iter().for_each(sharing::print_report);
    line("size", Some(size(info.properties.volume_blocks)));
    info.mount.iter().for_each(|mount| print_space(mount, info.counters.as_ref()));
    outln!("{:14}heartbeat {pulse_ms} ms, lease {lease_ms} ms, claim {claim_ms} ms", "timing");
    info.counters.iter().for_each(print_counters);
}

/// What to say about a volume that lacks a feature.
pub fn upgrade_advice(properties: &Properties) -> Option<&'static str> {
    match properties.upgrade {
        UpgradeState::Available | UpgradeState::Begun => Some(
            "due: the next writable mount, `lunfs restart` or `lunfs upgrade` adds the features of \
             0.7.0, and older versions then no longer mount it",
        ),
        _ => None,
    }
}

fn print_host(mount: &MountState) {
    line("mounted on", Some(&mount.mountpoint));
    line("host", Some(&mount.name));
    line("slot", Some(mount.slot));
    line("daemon", Some(mount.pid));
    line("stopped", mount.stopped.as_ref());
}

fn print_space(mount: &MountState, counters: Option<&Counters>) {
    line("free", mount.blocks_free.map(size));
    line("available", mount.blocks_available.map(size));
    line("to root", mount.blocks_available_to_root.map(size));
    line("freeing", mount.blocks_freeing.map(size));
    line("flush logs", mount.blocks_in_flush_logs.map(size));
    let unmaps =
        mount.unmap_unit.map(|unit| format!("freed space goes back, in pieces of {}", Size(unit)));
    line("unmap", unmaps.or_else(|| mount.unmap_refusal.clone()));
    line(
        "given back",
        counters.map(|counters| format!("{} since the mount", size(counters.blocks_unmapped))),
    );
    if mount.io == IoEngine::Threads.name() {
        outln!("{:14}through threads, which is slower: the kernel refuses io_uring", "I/O");
    }
    if let Some(fullness @ (Fullness::Low | Fullness::Critical)) = &mount.fullness {
        outln!("{:14}{fullness}: delete disks or snapshots to free space", "space");
    }
}

fn print_counters(counters: &Counters) {
    outln!("since the mount:");
    for (name, count) in counters.to_object().iter().filter(|(_, count)| **count != 0) {
        outln!("{:>12}  {}", count.to_string(), counter_title(name));
    }
}

/// Some counters keep a retired term as their key.
fn counter_title(key: &str) -> String {
    match key {
        "pulses" => "heartbeats".into(),
        "rings" => "doorbell requests sent".into(),
        "rings_served" => "doorbell requests served".into(),
        "handovers" => "locks transferred".into(),
        "images_in_place" => "images already checkpointed".into(),
        _ => key.replace('_', " "),
    }
}

fn size(blocks: u64) -> Size {
    Size(blocks.saturating_mul(BLOCK as u64))
}

fn line(title: &str, value: Option<impl Display>) {
    if let Some(value) = value {
        outln!("{title:14}{value}");
    }
}

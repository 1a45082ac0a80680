//! `lunfs hosts`: lists the hosts in the heartbeat region.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::{Host, HostState, Overview, Reservation};
use lunfs_api::{record, request};
use lunfs_client::location::{self, Location};
use lunfs_client::terminal::out::{self, or_dash, outln};
use lunfs_client::terminal::table::Table;
use lunfs_format::{DecodeError, Heartbeat, SlotNo};
use lunfs_host::control::describe;
use lunfs_host::{Presence, array, presences};
use lunfs_paths::resolve;

use crate::source::reader::{Reader, Slot};
use crate::source::sharing;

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
    pub struct Listing {
        /// The slots that are not free; a corrupt one lacks most keys.
        pub hosts: Vec<Row>,
        /// `persistent reservation`; absent with other fences, like the next key.
        #[key(optional)]
        pub fence: Option<String>,
        /// State of the array; null if it cannot be read.
        #[key(optional)]
        pub reservation: Option<Option<Reservation>>,
    }

    /// A host with its paths.
    pub struct Row {
        /// Its registrations with the array.
        #[each("initiator and target port, or `unnamed`")]
        pub paths: Vec<String>,
        /// The host.
        #[key(flatten)]
        pub host: Host,
    }
}

/// Prints a line for each slot that is in use.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (hosts, Overview { properties, fence, reservation, .. }) =
        match Location::of(&resolve::point(&options.path)?)? {
            Location::Source(source) => of_source(&source)?,
            Location::Mount(mount) => {
                (location::call(&mount, request::Hosts)?, location::current_info(&mount)?)
            }
        };
    if options.json {
        let hosts = hosts.into_iter().map(|host| with_paths(host, reservation.as_ref())).collect();
        let (fence, reservation) = (fence == array::FENCE).then_some((fence, reservation)).unzip();
        out::json(Listing { hosts, fence, reservation });
        return Ok(ExitCode::SUCCESS);
    }
    let mut table = Table::new(&[">slot", "host", "state", ">incarnation", ">process", "silent"]);
    hosts.iter().for_each(|host| add_row(&mut table, host, properties.claim_ms.into()));
    table.print();
    if let Some(report) = reservation {
        outln!("");
        outln!("{:14}{}", "fence", array::FENCE);
        sharing::print_report(&report);
    }
    Ok(ExitCode::SUCCESS)
}

fn with_paths(host: Host, reservation: Option<&Reservation>) -> Row {
    let key = host.heartbeat.as_ref().and_then(|heartbeat| heartbeat.key.as_ref());
    let mut machines = reservation.iter().flat_map(|reservation| &reservation.machines);
    let paths =
        machines.find(|machine| Some(&machine.key) == key).map(|machine| machine.paths.clone());
    Row { paths: paths.unwrap_or_default(), host }
}

/// The hosts, and of the overview only the fence and the reservation.
fn of_source(source: &Path) -> Result<(Vec<Host>, Overview)> {
    lunfs_client::long_waits::show();
    let reader = Reader::open(source)?;
    let heartbeats = reader.heartbeats()?;
    let known = presence(source, &heartbeats)?;
    let rows = heartbeats.iter().map(|(slot, heartbeat)| row(*slot, heartbeat, known.get(slot)));
    let (fence, reservation) = sharing::fence_of(&reader, &heartbeats);
    Ok((rows.collect(), Overview { fence: fence.into(), reservation, ..Overview::default() }))
}

/// Probes the liveness of the hosts whose slots are marked live.
pub fn presence(source: &Path, heartbeats: &[Slot]) -> Result<BTreeMap<SlotNo, Presence>> {
    let heartbeats =
        heartbeats.iter().filter_map(|(_, heartbeat)| heartbeat.as_ref().ok().cloned());
    let heartbeats: Vec<Heartbeat> = heartbeats.collect();
    let known = presences(source, &heartbeats)?;
    let known = heartbeats.iter().zip(known);
    Ok(known.filter_map(|(heartbeat, known)| Some((heartbeat.slot, known?))).collect())
}

fn row(slot: SlotNo, heartbeat: &Result<Heartbeat, DecodeError>, known: Option<&Presence>) -> Host {
    let host = describe::slot(slot, heartbeat.as_ref().ok());
    if let Err(why) = heartbeat {
        return Host { why: Some(why.to_string()), ..host };
    }
    let state = match known {
        Some(Presence::Live(_)) => HostState::Live,
        Some(Presence::Silent(_)) => HostState::Silent,
        Some(Presence::Dead(_)) => HostState::Dead,
        None => host.state,
    };
    Host { state, known_by: Some(known.map(|known| known.reason().into())), ..host }
}

fn add_row(table: &mut Table, host: &Host, claim_ms: u64) {
    let times =
        host.monitored.as_ref().map(|monitored| (monitored.silence_ms, monitored.timeout_ms));
    let late_writes = host.monitored.as_ref().and_then(|monitored| monitored.late_writes_ms);
    let silent = match times.unwrap_or_default() {
        _ if host.is_self == Some(true) => "this mount".into(),
        (Some(silence), _) if let Some(left) = late_writes => {
            format!("{silence} ms; fenced, and its late writes are awaited for {left} ms more")
        }
        (None, _) => or_dash(host.known_by.clone().flatten()),
        (Some(silence), Some(timeout)) if timeout > claim_ms => {
            format!("{silence} ms, of {timeout} ms allowed after an outage")
        }
        (Some(silence), _) => format!("{silence} ms"),
    };
    let heartbeat = host.heartbeat.as_ref();
    let incarnation = or_dash(heartbeat.map(|heartbeat| heartbeat.incarnation));
    let pid = or_dash(heartbeat.map(|heartbeat| heartbeat.pid));
    table.add(&[&host.slot, &or_dash(host.name()), &host.state, &incarnation, &pid, &silent]);
}

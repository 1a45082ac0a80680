//! `lunfs hosts`: lists the hosts in the heartbeat region.

use crate::source::reader::Slot;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_format::{DecodeError, Heartbeat, SlotNo};
use lunfs_host::control::Request;
use lunfs_host::{Presence, array, presences};
use serde_json::{Value, json};

use crate::client::location::{self, Location};
use crate::output::out::{self, outln};
use crate::source::reader::Reader;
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

/// Prints a line for each slot that is in use.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (mut hosts, info) = match Location::of(&options.path)? {
        Location::Source(source) => of_source(&source)?,
        Location::Mount(mount) => {
            let mut hosts = location::call(&mount, &Request::Hosts)?;
            // An older daemon does not know this request.
            let watch = location::call(&mount, &Request::Watch { since: None }).unwrap_or_default();
            hosts.as_array_mut().into_iter().flatten().for_each(|host| add_timeout(host, &watch));
            (hosts, location::current_info(&mount)?)
        }
    };
    let report = sharing::report_in(&info);
    for host in hosts.as_array_mut().into_iter().flatten() {
        let mut machines = report.iter().flat_map(|report| &report.machines);
        let paths = machines.find(|machine| host["key"] == machine.key).map(|it| &it.paths[..]);
        host["paths"] = json!(paths.unwrap_or_default());
    }
    if options.json {
        out::json(match info["fence"] == array::FENCE {
            true => json!({ "hosts": hosts, "fence": info["fence"], "reservation": report }),
            false => json!({ "hosts": hosts }),
        });
        return Ok(ExitCode::SUCCESS);
    }
    outln!("{:>5}  {:20} {:9} {:>5}  {:>8}  silent", "slot", "host", "state", "life", "process");
    for host in hosts.as_array().into_iter().flatten() {
        print(host, &info);
    }
    if let Some(report) = report {
        outln!("");
        outln!("{:14}{}", "fence", array::FENCE);
        sharing::print_report(&report);
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds the silence timeout of a host from the reply to `Request::Watch`.
pub fn add_timeout(host: &mut Value, watch: &Value) {
    let is_same = |it: &&Value| ["slot", "incarnation"].iter().all(|key| it[key] == host[key]);
    let watched = watch["hosts"].as_array().into_iter().flatten().find(is_same);
    host["timeout_ms"] = watched.map(|it| it["timeout_ms"].clone()).unwrap_or_default();
}

/// The hosts, and the fence as `lunfs info` has it.
fn of_source(source: &Path) -> Result<(Value, Value)> {
    crate::logging::waits::show();
    let reader = Reader::open(source)?;
    let heartbeats = reader.heartbeats()?;
    let known = presence(source, &heartbeats)?;
    let rows = heartbeats.iter().map(|(slot, heartbeat)| row(*slot, heartbeat, known.get(slot)));
    let (fence, reservation) = sharing::fence_of(&reader, &heartbeats);
    Ok((rows.collect(), json!({ "fence": fence, "reservation": reservation })))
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

/// A row in the control socket's format, without the fields that only a mounted host knows.
fn row(
    slot: SlotNo,
    heartbeat: &Result<Heartbeat, DecodeError>,
    known: Option<&Presence>,
) -> Value {
    match heartbeat {
        Err(why) => json!({ "slot": slot.0, "state": "corrupt", "why": why.to_string() }),
        Ok(heartbeat) => json!({
            "slot": slot.0,
            "state": match known {
                Some(known) => known.name().to_owned(),
                None => format!("{:?}", heartbeat.state).to_lowercase(),
            },
            "known_by": known.map(|known| known.reason()),
            "name": heartbeat.name,
            "incarnation": heartbeat.incarnation.0,
            "counter": heartbeat.counter,
            "progress": heartbeat.progress,
            "pid": heartbeat.pid,
            "key": heartbeat.fence_key.map(|key| key.to_string()),
            "has_parent": heartbeat.has_parent,
            "claimer": heartbeat.claimer.map(|holder| holder.to_string()),
            "claim_attempts": heartbeat.claim_attempts,
        }),
    }
}

fn print(host: &Value, info: &Value) {
    let text = |key: &str| match &host[key] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let silent = match (&host["is_self"], &host["silence_ms"]) {
        (Value::Bool(true), _) => "this mount".into(),
        (_, Value::Null) => text("known_by"),
        (_, silence) if host["timeout_ms"].as_u64() > info["claim_ms"].as_u64() => {
            format!("{silence} ms, of {} ms allowed after an outage", host["timeout_ms"])
        }
        (_, silence) => format!("{silence} ms"),
    };
    outln!(
        "{:>5}  {:20} {:9} {:>5}  {:>8}  {silent}",
        text("slot"),
        text("name"),
        text("state"),
        text("incarnation"),
        text("pid")
    );
}

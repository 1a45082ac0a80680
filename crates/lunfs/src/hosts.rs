//! `lunfs hosts`: lists the hosts in the heartbeat region.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_format::{DecodeError, Heartbeat, SlotNo};
use lunfs_host::control::Request;
use lunfs_host::{Presence, presences};
use serde_json::{Value, json};

use crate::location::{self, Location};
use crate::out::{self, outln};
use crate::reader::Reader;

/// A slot as it was read.
type Slot = (SlotNo, Result<Heartbeat, DecodeError>);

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
    let hosts = match Location::of(&options.path)? {
        Location::Source(source) => of_source(&source)?,
        Location::Mount(mount) => location::call(&mount, &Request::Hosts)?,
    };
    if options.json {
        out::json(json!({ "hosts": hosts }));
        return Ok(ExitCode::SUCCESS);
    }
    outln!("{:>5}  {:20} {:9} {:>5}  {:>8}  silent", "slot", "host", "state", "life", "process");
    for host in hosts.as_array().into_iter().flatten() {
        print(host);
    }
    Ok(ExitCode::SUCCESS)
}

fn of_source(source: &Path) -> Result<Value> {
    let heartbeats = Reader::open(source)?.heartbeats()?;
    let known = presence(source, &heartbeats)?;
    Ok(heartbeats.iter().map(|(slot, heartbeat)| row(*slot, heartbeat, known.get(slot))).collect())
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
            "has_parent": heartbeat.has_parent,
            "claimer": heartbeat.claimer.map(|holder| holder.to_string()),
            "claim_attempts": heartbeat.claim_attempts,
        }),
    }
}

fn print(host: &Value) {
    let text = |key: &str| match &host[key] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let silent = match (&host["is_self"], &host["silence_ms"]) {
        (Value::Bool(true), _) => "this mount".into(),
        (_, Value::Null) => text("known_by"),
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

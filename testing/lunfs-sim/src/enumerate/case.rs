//! One case: some operations on the prepared volume, recorded from the first request to the end of
//! the unmount.

use futures_util::future::{join, try_join};
use lunfs_core::StopReason;
use lunfs_core::env::Env;
use lunfs_testkit::{Image, Time, mount, sleep};

use super::env::environment;
use super::execute::Host;
use super::fixture::{Fixture, Kind};
use super::operation::Operation;
use super::recorder::{Event, Recorder};
use super::step::VolumeOp;
use super::survivor::run_caught;
use super::verdict::History;

/// Milliseconds until pending changes are written back and committed.
const SETTLES: u64 = 900;

/// A step boundary in the recording.
#[derive(Clone, Copy, Debug)]
pub enum Marker {
    /// A step has started.
    Begun(usize),
    /// A step has returned.
    Done(usize),
}

/// When a case calls fsync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syncs {
    /// Never: background commits make the changes durable.
    Never,
    /// After each operation.
    Each,
}

/// A sequence of operations.
#[derive(Clone, Debug)]
pub struct Case {
    /// Their names.
    pub name: String,
    /// Their steps.
    pub steps: Vec<VolumeOp>,
}

impl Case {
    /// These operations, one after the other, and then the unmount.
    pub fn of(operations: &[&Operation], syncs: Syncs) -> Case {
        let mut steps = Vec::new();
        for operation in operations {
            steps.extend(operation.steps.iter().cloned());
            if syncs == Syncs::Each {
                steps.push(operation.sync.clone());
            }
        }
        if syncs == Syncs::Never {
            steps.push(VolumeOp::Idle(SETTLES));
        }
        steps.push(VolumeOp::Unmount);
        let names: Vec<&str> = operations.iter().map(|operation| operation.name).collect();
        let synced = if syncs == Syncs::Each { ", fsync" } else { "" };
        Case { name: format!("{}{synced}", names.join(" + ")), steps }
    }
}

/// The I/O of one case.
pub struct Recording {
    /// The initial contents of the LUN.
    pub start: Image,
    /// The events, in order.
    pub events: Vec<Event<Marker>>,
}

/// Runs a case without any crash.
pub fn record(fixture: &Fixture, case: &Case, history: &History) -> Result<Recording, String> {
    let time = Time::begin();
    let recorder = Recorder::new(fixture.image.clone(), &time);
    let env = environment(recorder.lun.clone(), &time, 4);
    let start = run_caught(&time, run(&env, &recorder, fixture.kind, case, history))?;
    Ok(Recording { start, events: recorder.events() })
}

async fn run(
    env: &Env,
    recorder: &Recorder<Marker>,
    kind: Kind,
    case: &Case,
    history: &History,
) -> Result<Image, String> {
    let has_peer = case.steps.iter().any(VolumeOp::needs_peer);
    let join_as = async |name| mount(env, name).await.map_err(|e| format!("mount: {e}"));
    let mut start = (kind == Kind::New).then(|| recorder.record());
    let first = Host::new(join_as("first").await?);
    let peer = if has_peer { Some(Host::new(join_as("peer").await?)) } else { None };
    let serve = async {
        let serve_peer = async {
            match &peer {
                Some(peer) => peer.volume.serve().await,
                None => StopReason::Unmounted,
            }
        };
        match join(first.volume.serve(), serve_peer).await {
            (StopReason::Unmounted, StopReason::Unmounted) => Ok(()),
            stopped => Err(format!("a host stopped: {stopped:?}")),
        }
    };
    let scenario = async {
        sleep(env, 100).await;
        let start = start.take().unwrap_or_else(|| recorder.record());
        for (index, step) in case.steps.iter().enumerate() {
            recorder.add_marker(Marker::Begun(index));
            run_step(env, &first, peer.as_ref(), step, history.succeeds(index)).await?;
            recorder.add_marker(Marker::Done(index));
        }
        Ok(start)
    };
    // After a failed step there is no unmount, so a plain join would never end.
    try_join(serve, scenario).await.map(|((), start)| start)
}

async fn run_step(
    env: &Env,
    first: &Host,
    peer: Option<&Host>,
    step: &VolumeOp,
    succeeds: bool,
) -> Result<(), String> {
    let done = match (step, peer) {
        (VolumeOp::Peer(_) | VolumeOp::PeerScans, Some(peer)) => peer.execute(env, step).await,
        (VolumeOp::Unmount, Some(peer)) => {
            let left = peer.execute(env, step).await;
            first.execute(env, step).await.and(left)
        }
        _ => first.execute(env, step).await,
    };
    match (done, succeeds) {
        (Ok(()), true) | (Err(_), false) => Ok(()),
        (Ok(()), false) => Err(format!("{step:?} succeeds, and must not")),
        (Err(error), true) => Err(format!("{step:?} fails: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The failure was reported as a timeout.
    #[test]
    fn a_failed_step_reports_its_error() {
        let fixture = Fixture::build(Kind::Usual).expect("build");
        let steps = vec![
            VolumeOp::Open("k".into()),
            VolumeOp::Rollback("k".into(), "old"),
            VolumeOp::Unmount,
        ];
        let case = Case { name: "open + rollback".into(), steps };
        let history = History::new(fixture.tree.clone(), &case.steps);
        let error = record(&fixture, &case, &history).err().expect("the disk is open");
        assert!(error.contains("a process on this host uses"), "{error}");
    }
}

//! The daemon's part in named locks and HA: it tells leases and departures, and shows what the
//! guard and the agent report. No decision about the volume depends on their reports.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use lunfs_api::event::Event;
use lunfs_api::ha::{Agent, Change, Hold, Lease, Load, Peer};
use lunfs_api::reply::Done;
use lunfs_api::watch::Host;
use lunfs_core::StopReason;
use lunfs_core::env::Instant;
use lunfs_format::{AgentState, BoardEntry, Holder, Incarnation, SlotNo};
use lunfs_sys::boottime;

use super::error::Outcome;
use super::server::Server;
use crate::observe::hooks;

/// The guard reports four times a second.
const HOLDS_VALID: Duration = Duration::from_secs(5);
/// An agent may wait for a takeover.
const AGENT_VALID: Duration = Duration::from_secs(90);
/// It reports every three seconds unless it waits.
const AGENT_FRESH: Duration = Duration::from_secs(8);
/// How long one request to make way counts.
const LEAVING: Duration = Duration::from_secs(1);

/// The last reports, each with its time.
#[derive(Default)]
pub struct Reports {
    holds: RefCell<(Vec<Hold>, Instant)>,
    agent: RefCell<Option<(Agent, Instant)>>,
    leaving_until: Cell<Instant>,
}

impl Reports {
    /// The named locks on this mount.
    pub fn holds(&self) -> Vec<Hold> {
        let (holds, at) = &*self.holds.borrow();
        if boottime().since(*at) < HOLDS_VALID { holds.clone() } else { Vec::new() }
    }

    /// Descriptions of the same, since an unmount would freeze their workloads.
    pub fn in_use(&self) -> Vec<String> {
        self.holds().iter().map(|hold| format!("the holder of the lock {}", hold.name)).collect()
    }

    /// The last report of the agent, and whether that is fresh.
    pub(super) fn agent(&self) -> Option<(Agent, bool)> {
        let (agent, at) = self.agent.borrow().clone()?;
        let is_within = |limit| agent.is_running && boottime().since(at) < limit;
        let (is_running, is_fresh) = (is_within(AGENT_VALID), is_within(AGENT_FRESH));
        Some((Agent { is_running, ..agent }, is_fresh))
    }

    /// Asks the agent to keep off the mount for a moment.
    pub fn make_way(&self) {
        self.leaving_until.set(boottime() + LEAVING);
    }
}

fn peer(host: &Host, board: &[Option<BoardEntry>]) -> Peer {
    let entry = board.get(host.slot as usize).and_then(Option::as_ref);
    let entry = entry.filter(|entry| entry.incarnation.0 == host.incarnation);
    let load = match entry.map(|entry| entry.agent) {
        Some(AgentState::Running { report_ms, free_memory, pressure }) => {
            Some(Load { report_ms, free: free_memory, pressure })
        }
        _ => None,
    };
    Peer {
        slot: host.slot,
        incarnation: host.incarnation,
        host: host.name.clone(),
        is_alive: host.is_running() && !host.is_silent,
        record_changes: entry
            .filter(|it| it.agent != AgentState::Older)
            .map(|it| it.record_changes),
        load,
        silence_ms: host.silence_ms.unwrap_or(0),
    }
}

impl Server {
    pub(super) async fn lease(&self, holds: Option<Vec<Hold>>) -> Lease {
        let mounts = match holds {
            Some(holds) => {
                self.reports.holds.replace((holds, boottime()));
                Vec::new()
            }
            None => {
                let (hosts, board) = (self.watch.present_hosts().await, self.volume.board());
                hosts.iter().map(|host| peer(host, &board)).collect()
            }
        };
        let (me, superblock) = (self.volume.me(), self.volume.superblock());
        Lease {
            volume: superblock.identity.to_string(),
            is_resignatured: superblock.identity != lunfs_core::first_identity(superblock.volume),
            is_leaving: boottime() < self.reports.leaving_until.get(),
            host: self.config.name.clone(),
            slot: me.slot.0,
            incarnation: me.incarnation.0,
            left_ms: self.volume.lease_left().as_millis().try_into().unwrap_or(0),
            length_ms: superblock.timing.lease_ms.into(),
            is_fenced: matches!(self.volume.stopped(), Some(StopReason::Stopped(_))),
            mounts,
        }
    }

    pub(super) async fn departure(&self, slot: u32, incarnation: u64) -> Outcome<Option<u64>> {
        let host = Holder { slot: SlotNo(slot), incarnation: Incarnation(incarnation) };
        let silence = self.volume.departure_of(host).await?;
        Ok(silence.map(|silence| silence.as_millis().try_into().unwrap_or(u64::MAX)))
    }

    pub(super) async fn release_locks(&self, path: &str) -> Outcome<Done> {
        self.volume.release_locks(&self.find_each(path).await?).await?;
        Ok(Done)
    }

    pub(super) fn announce_records(&self) -> Done {
        self.volume.announce_records();
        Done
    }

    pub(super) fn report_ha(&self, agent: Agent, load: Option<Load>, events: Vec<Change>) -> Done {
        let state = match load {
            _ if !agent.is_running => AgentState::Absent,
            None => AgentState::Older,
            Some(Load { report_ms, free, pressure }) => {
                AgentState::Running { report_ms, free_memory: free, pressure }
            }
        };
        self.volume.announce_agent(state, AGENT_VALID);
        self.reports.agent.replace(Some((agent, boottime())));
        for change in events {
            let Change { name, state, message } = change.clone();
            tracing::info!(event = "ha", name, state, "{message}");
            hooks::offer(Event::Ha(change), &message);
        }
        Done
    }
}

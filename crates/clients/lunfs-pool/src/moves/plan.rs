//! Makes the plan of a drain or a balance, and stores it in the queues of the members.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_api::record;
use lunfs_sys::now_ms;
use lunfs_sys::text::encode;
use lunfs_terminal::size::Size;

use super::Tenants;
use super::inventory::{Entry, Inventory, Kind};
use super::planner::{self, Targets};
use super::queue::{Limits, Move, Queue};
use super::remains::{self, Obstacle};
use crate::{Member, Pool, tree};

record! {
    /// A move in the output.
    pub struct MoveRow {
        /// The file, as /@POOL/PATH.
        pub name: String,
        /// Mount point of its source.
        pub from: String,
        /// That of its target; null if an earlier move is only finished or aborted.
        pub to: Option<String>,
        /// Its space on the source, with its snapshots.
        #[unit(bytes)]
        pub size: u64,
        /// The most that it grows by, since it shares no blocks afterwards.
        #[unit(bytes)]
        pub growth: u64,
        /// The host that uses it or moves it; null if any machine may.
        pub host: Option<String>,
    }
}

impl MoveRow {
    /// Describes an entry of the queue of `from`.
    pub fn of(pool: &Pool, from: &Member, entry: &Move, host: Option<String>) -> MoveRow {
        let target = entry.to.as_ref().and_then(|volume| pool.member(volume));
        let to = target.map(|member| encode(&member.point));
        let name = format!("/@{}/{}", pool.record.name, entry.name);
        let Move { size, growth, .. } = *entry;
        MoveRow { name, from: encode(&from.point), to, size, growth, host }
    }

    /// Describes the move for people.
    pub fn text(&self) -> String {
        let MoveRow { name, from, to, size, growth, host } = self;
        let Some(to) = to else { return format!("{name}: the rest of its move from {from}") };
        let mut text = format!("{name} from {from} to {to} ({}", Size(*size));
        text.extend((*growth > 0).then(|| format!(", grows by up to {}", Size(*growth))));
        text.extend(host.iter().map(|host| format!(", on host {host}")));
        text + ")"
    }
}

/// The part of a plan for one member.
#[derive(Clone, Default)]
struct Share {
    /// Each with the host that writes its disk.
    moves: Vec<(Move, Option<String>)>,
    obstacles: Vec<Obstacle>,
}

/// A plan.
pub struct Plan<'p> {
    pool: &'p Pool,
    is_drain: bool,
    /// By the positions of the members.
    shares: Vec<Share>,
}

impl<'p> Plan<'p> {
    fn empty(pool: &'p Pool, is_drain: bool) -> Plan<'p> {
        Plan { pool, is_drain, shares: vec![Share::default(); pool.members.len()] }
    }

    /// The plan that empties all draining members.
    pub fn drain(pool: &'p Pool, tenants: &Tenants) -> Result<Plan<'p>> {
        let (mut plan, mut has_files) = (Plan::empty(pool, true), false);
        pool.ensure_complete()?;
        for (member, share) in
            pool.members.iter().zip(&mut plan.shares).filter(|(member, _)| member.is_draining)
        {
            share.obstacles = remains::besides_files(pool, member, tenants)?;
            has_files |= tree::walk(member.mount()?)?.iter().any(|(_, found)| !found.is_dir());
        }
        if has_files {
            let all = Inventory::take(pool)?;
            let items = Vec::from_iter(all.entries.iter().map(|entry| entry.item.clone()));
            let targets = planner::drain(&all.volumes, &items);
            for (at, entry) in all.entries.iter().enumerate() {
                if !matches!(targets.get(&at), Some(Some(_))) {
                    plan.add_unmoved(entry);
                }
            }
            plan.add_moves(&all, targets);
        }
        Ok(plan)
    }

    /// The plan that evens out the members. It moves only disks that are in no backing chain, and
    /// none of the `spared` paths.
    pub fn balance(pool: &'p Pool, spared: &BTreeSet<PathBuf>) -> Result<Plan<'p>> {
        let mut plan = Plan::empty(pool, false);
        let mut all = Inventory::take(pool)?;
        for entry in &mut all.entries {
            let is_spared = entry.path.ancestors().any(|path| spared.contains(path));
            entry.item.is_pinned |= entry.kind != Kind::Disk || entry.after.is_some() || is_spared;
        }
        let items = Vec::from_iter(all.entries.iter().map(|entry| entry.item.clone()));
        plan.add_moves(&all, planner::balance(&all.volumes, &items));
        Ok(plan)
    }

    /// Notes why an entry stays, and has the rest of its earlier move tidied up.
    fn add_unmoved(&mut self, Entry { name, path, kind, item, obstacle, .. }: &Entry) {
        let is_draining = |at: usize| self.pool.members[at].is_draining;
        let (share, must_leave) = (&mut self.shares[item.member], is_draining(item.member));
        if item.begun.is_some_and(is_draining) || (*kind == Kind::Original && must_leave) {
            let rest = Move { name: encode(name), is_drain: true, ..Move::default() };
            share.moves.push((rest, None));
        }
        let no_room = format!(
            "no member has room for up to {}, and any images that it is tied to: free space, or \
             use `lunfs grow` or `lunfs pool add`",
            Size(item.size + item.growth)
        );
        let why = obstacle.clone().or((!item.is_pinned).then_some(no_room)).filter(|_| must_leave);
        share.obstacles.extend(why.map(|why| Obstacle { path: encode(path), why }));
    }

    fn add_moves(&mut self, all: &Inventory, targets: Targets) {
        let mut moves = Vec::from_iter(targets.into_iter().filter_map(|(at, to)| Some((at, to?))));
        // A link serves the files that are still on its member.
        moves.sort_by_key(|(at, _)| (all.entries[*at].kind == Kind::Link, all.depth(*at)));
        for (at, to) in moves {
            let Entry { name, item, after, writer, .. } = &all.entries[at];
            let names = |below: &Vec<usize>| {
                below.iter().map(|base| encode(&all.entries[*base].name)).collect()
            };
            let entry = Move {
                name: encode(name),
                to: Some(self.pool.members[to].volume.clone()),
                is_drain: self.is_drain,
                size: item.size,
                growth: item.growth,
                after: after.as_ref().map(names),
                ..Move::default()
            };
            self.shares[item.member].moves.push((entry, writer.clone()));
        }
    }

    /// Its moves.
    pub fn rows(&self) -> Vec<MoveRow> {
        let mut rows = Vec::new();
        for (from, share) in self.pool.members.iter().zip(&self.shares) {
            for (entry, writer) in &share.moves {
                rows.push(MoveRow::of(self.pool, from, entry, writer.clone()));
            }
        }
        rows
    }

    /// What it leaves on the draining members.
    pub fn obstacles(&self) -> Vec<Obstacle> {
        self.shares.iter().flat_map(|share| share.obstacles.clone()).collect()
    }

    /// Hands it to the workers. They try again what has failed before `since_ms`. A drain replaces
    /// any balance, which would take the same room.
    pub fn store(&self, limits: Option<Limits>, since_ms: u64) -> Result<()> {
        let is_idle = self.shares.iter().all(|share| share.moves.is_empty());
        for (member, share) in self.pool.members.iter().zip(&self.shares) {
            if member.is_draining != self.is_drain && (is_idle || !self.is_drain) {
                continue;
            }
            // A full member that has no part in the plan must not fail it.
            if !member.is_draining && share.moves.is_empty() && Queue::of(member)?.moves.is_empty()
            {
                continue;
            }
            Queue::change(member, |queue| {
                let moves = share.moves.iter().map(|(entry, _)| entry.clone());
                queue.replace(moves.collect(), since_ms);
                queue.planned_ms = now_ms();
                queue.obstacles = share.obstacles.len();
                queue.limits = limits.unwrap_or(queue.limits);
            })
            .context("cannot store the plan (a full member needs a few MiB, or `lunfs grow`)")?;
            if member.is_draining && share.moves.is_empty() {
                remains::keep_directories(self.pool, member)?;
            }
        }
        Ok(())
    }
}

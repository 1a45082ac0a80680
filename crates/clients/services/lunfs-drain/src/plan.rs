//! Makes the plan of a drain or a balance, and stores it in the queues of the members.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::record;
use lunfs_client::disk::Disk;
use lunfs_client::failure::if_found;
use lunfs_client::terminal::size::Size;
use lunfs_disks::finish::disk_on;
use lunfs_mover::relocate;
use lunfs_mover::room::Room;
use lunfs_paths::pool::{Member, Pool, tree};
use lunfs_sys::now_ms;
use lunfs_sys::text::encode;
use lunfs_vm::libvirt::{DirectFiles, direct_files};

use crate::Tenants;
use crate::checks::{Departure, ensure_same_hosts, hosts_without};
use crate::inventory::{Entry, Inventory, Kind};
use crate::planner::{self, Item, Targets, Volume};
use crate::queue::{Limits, Move, Queue};
use crate::remains::{self, Obstacle};

record! {
    /// A move in the output.
    pub struct MoveRow {
        /// The file, as /@POOL/PATH; outside a pool, its path.
        pub name: String,
        /// Mount point of its source.
        pub from: String,
        /// That of its target; null if an earlier move is only finished or aborted.
        pub to: Option<String>,
        /// Its space on the source, with its snapshots.
        #[unit(bytes)]
        pub size: u64,
        /// The most that it grows by, as when it shares no blocks afterwards.
        #[unit(bytes)]
        pub growth: u64,
        /// The host that uses it or moves it; null if any machine may.
        pub host: Option<String>,
    }
}

impl MoveRow {
    /// Describes an entry of the queue of `from`.
    pub fn of(pool: Option<&Pool>, from: &Member, entry: &Move, host: Option<String>) -> MoveRow {
        let target = pool.zip(entry.to.as_ref()).and_then(|(pool, volume)| pool.member(volume));
        let to = target.map(|member| encode(&member.point));
        let root =
            pool.map_or_else(|| encode(&from.point), |pool| format!("/@{}", pool.record.name));
        let name = format!("{root}/{}", entry.name);
        let Move { size, growth, .. } = *entry;
        MoveRow { name, from: encode(&from.point), to, size, growth, host }
    }

    /// Describes the move for people.
    pub fn text(&self) -> String {
        let MoveRow { name, from, to, size, growth, host } = self;
        let Some(to) = to else { return format!("{name}: the rest of its move from {from}") };
        let mut text = format!("{name} from {from} to {to} ({}", Size(*size));
        // Less is only the margin for its map.
        text.extend((*growth >= 1 << 20).then(|| format!(", grows by up to {}", Size(*growth))));
        text.extend(host.iter().map(|host| format!(", on host {host}")));
        text + ")"
    }
}

/// The options of a drain.
#[derive(Clone, Default)]
pub struct Orders {
    /// Those of each move.
    pub limits: Limits,
    /// The directories whose files move although they belong to no VM, by their names.
    pub included: BTreeSet<String>,
    /// The domains whose files move although they open them directly.
    pub forced_domains: BTreeSet<String>,
}

/// The part of a plan for one member.
#[derive(Clone, Default)]
struct Share {
    orders: Orders,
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
    /// What this machine's domains open directly. A dry run has not published it.
    direct: DirectFiles,
}

impl<'p> Plan<'p> {
    /// Without `orders`, each member has those of its last plan.
    fn empty(pool: &'p Pool, is_drain: bool, orders: Option<&Orders>) -> Result<Plan<'p>> {
        pool.ensure_complete()?;
        let share = |member| {
            let stored = || {
                let Queue { limits, included, forced_domains, .. } = Queue::of(member)?;
                anyhow::Ok(Orders { limits, included, forced_domains })
            };
            Ok(Share { orders: orders.cloned().map_or_else(stored, Ok)?, ..Share::default() })
        };
        let shares = pool.members.iter().map(share).collect::<Result<_>>()?;
        Ok(Plan { pool, is_drain, shares, direct: direct_files() })
    }

    /// The plan that empties all draining members.
    pub fn drain(pool: &'p Pool, tenants: Tenants, orders: Option<&Orders>) -> Result<Plan<'p>> {
        let (mut plan, mut has_files) = (Plan::empty(pool, true, orders)?, false);
        for (member, share) in
            pool.members.iter().zip(&mut plan.shares).filter(|(member, _)| member.is_draining)
        {
            share.obstacles = remains::besides_files(pool, member, tenants)?;
            has_files |= tree::walk(member.mount()?)?.iter().any(|(_, found)| !found.is_dir());
        }
        if has_files {
            let included =
                Vec::from_iter(plan.shares.iter().map(|share| share.orders.included.clone()));
            let mut all = Inventory::take(pool, &included)?;
            let unreached = plan.exclude_unreached(&mut all)?;
            let targets = plan.choose(&mut all, planner::drain)?;
            for (at, entry) in all.entries.iter().enumerate() {
                if !matches!(targets.get(&at), Some(Some(_))) {
                    plan.add_unmoved(entry, unreached.as_deref());
                }
            }
            plan.add_moves(&all, targets);
        }
        Ok(plan)
    }

    /// The plan that evens out the members. It moves only disks that are in no backing chain, and
    /// none of the `spared` paths, or of those that domains open directly.
    pub fn balance(pool: &'p Pool, spared: &BTreeSet<PathBuf>, limits: Limits) -> Result<Plan<'p>> {
        let mut plan = Plan::empty(pool, false, Some(&Orders { limits, ..Orders::default() }))?;
        let mut all = Inventory::take(pool, &[])?;
        for entry in &mut all.entries {
            let is_spared = entry
                .path
                .ancestors()
                .any(|path| spared.contains(path) || plan.direct.contains_key(path));
            entry.item.is_pinned |= entry.kind != Kind::Disk || entry.after.is_some() || is_spared;
        }
        let targets = plan.choose(&mut all, planner::balance)?;
        plan.add_moves(&all, targets);
        Ok(plan)
    }

    /// Takes the room of each target that a host of a draining member lacks. Returns why, for one.
    fn exclude_unreached(&self, all: &mut Inventory) -> Result<Option<String>> {
        let members = || self.pool.members.iter().zip(&self.shares);
        let sources =
            members().filter(|(from, share)| from.is_draining && !share.orders.limits.is_forced);
        let mut why = None;
        for (from, _) in sources {
            for (to, volume) in self.pool.members.iter().zip(&mut all.volumes) {
                if !to.is_draining && !hosts_without(from, to)?.is_empty() {
                    (volume.room, why) =
                        (0, ensure_same_hosts(from, to).err().map(|why| why.to_string()));
                }
            }
        }
        Ok(why)
    }

    /// Lets `planner` choose until the mover's own checks and estimates have confirmed each move.
    /// Each round examines or pins a further file.
    fn choose(
        &self,
        all: &mut Inventory,
        planner: fn(&[Volume], &[Item]) -> Targets,
    ) -> Result<Targets> {
        let members = &self.pool.members;
        let unit_of =
            |member: &Member| Ok(Room::of(&Disk::named(&member.point.join("any"))?)?.unit);
        let is_target = |member: &&Member| {
            !member.is_draining && member.mount().is_ok_and(|mount| !mount.is_read_only())
        };
        let units = members.iter().filter(is_target).map(unit_of).collect::<Result<Vec<_>>>()?;
        let unit = units.into_iter().max().unwrap_or(1);
        let (mut examined, mut admitted) = (BTreeSet::new(), BTreeSet::new());
        loop {
            let items = Vec::from_iter(all.entries.iter().map(|entry| entry.item.clone()));
            let (targets, mut is_confirmed) = (planner(&all.volumes, &items), true);
            for (at, to) in &targets {
                let entry = &mut all.entries[*at];
                let before = (entry.item.growth, entry.item.is_pinned);
                if examined.insert(*at) {
                    self.examine(entry, unit)?;
                }
                // The result depends only on the two members and the directory.
                let key = (entry.item.member, *to, entry.name.parent().map(Path::to_owned));
                if let Some(to) =
                    to.filter(|_| entry.obstacle.is_none() && !admitted.contains(&key))
                {
                    let refusal = self.departure(entry).admit_target(&members[to]).err();
                    admitted.extend(refusal.is_none().then_some(key));
                    entry.obstacle = refusal.map(|why| format!("{why:#}"));
                }
                is_confirmed &=
                    entry.obstacle.is_none() && before == (entry.item.growth, entry.item.is_pinned);
            }
            if is_confirmed {
                return Ok(targets);
            }
            all.pin_chains();
        }
    }

    fn departure<'e>(&'e self, entry: &'e Entry) -> Departure<'e> {
        let Entry { name, kind, item, after, .. } = entry;
        let orders = &self.shares[item.member].orders;
        Departure {
            from: &self.pool.members[item.member],
            name,
            kind: *kind,
            is_in_chain: after.is_some(),
            limits: orders.limits,
            forced_domains: &orders.forced_domains,
            direct: Some(&self.direct),
        }
    }

    /// Notes the obstacle of a file, or else its growth on a volume with this unit.
    fn examine(&self, entry: &mut Entry, unit: u64) -> Result<()> {
        let departure = self.departure(entry);
        let (from, name) = (departure.from, encode(&entry.name));
        // Its own move would pass for an obstacle, and the checks would end its pause.
        let is_moving = || {
            let is_running = |queued: &Move| queued.name == name && queued.is_at_work();
            anyhow::Ok(Queue::of(from)?.moves.iter().any(is_running))
        };
        if entry.item.begun.is_some() && is_moving()? {
            return Ok(());
        }
        let need = departure.admit().and_then(|_| match entry.kind {
            Kind::Disk => relocate::estimate(&disk_on(from, &entry.name)?, unit),
            _ => Ok(entry.item.size),
        });
        match need {
            Ok(need) => entry.item.growth = need.saturating_sub(entry.item.size),
            Err(_) if is_moving()? => {}
            Err(_) if if_found(entry.path.symlink_metadata())?.is_none() => {
                entry.item.is_pinned = true;
            }
            Err(why) => entry.obstacle = Some(format!("{why:#}")),
        }
        Ok(())
    }

    /// Notes why an entry stays, and has the rest of its earlier move tidied up. `unreached`: why a
    /// member with room takes nothing.
    fn add_unmoved(&mut self, entry: &Entry, unreached: Option<&str>) {
        let Entry { name, path, kind, item, obstacle, .. } = entry;
        let is_draining = |at: usize| self.pool.members[at].is_draining;
        let (share, must_leave) = (&mut self.shares[item.member], is_draining(item.member));
        if item.begun.is_some_and(is_draining) || (*kind == Kind::Original && must_leave) {
            let rest = Move { name: encode(name), is_drain: true, ..Move::default() };
            share.moves.push((rest, None));
        }
        let no_room = format!(
            "no member has room for up to {}, and any images that it is tied to: free space, or \
             use `lunfs grow` or `lunfs pool add`{}",
            Size(item.size + item.growth),
            unreached.map(|why| format!(". {why}")).unwrap_or_default()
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
                rows.push(MoveRow::of(Some(self.pool), from, entry, writer.clone()));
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
    pub fn store(&self, since_ms: u64) -> Result<()> {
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
                queue.limits = share.orders.limits;
                queue.included.clone_from(&share.orders.included);
                queue.forced_domains.clone_from(&share.orders.forced_domains);
            })
            .context("cannot store the plan (a full member needs a few MiB, or `lunfs grow`)")?;
            if member.is_draining && share.moves.is_empty() {
                remains::keep_directories(self.pool, member)?;
            }
        }
        Ok(())
    }
}

//! Which definition of a domain is stored, and whether one may start (R38).
//!
//! A domain has up to three: the *stored* one on the volume, the *config* of each machine's
//! libvirt, and the *live* one while it runs. libvirt does not keep the last two in step.
//!
//! - While it runs, the stored definition has its live disks. An edit of the config that gives it
//!   other ones waits until it ends there.
//! - All else comes from the config, but only from an edit of one that descends from the stored
//!   definition. Any other would undo what was changed on another machine.
//! - While libvirt may be switching a disk, the stored definition is *in doubt*, and does not
//!   start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;

/// A switch may follow for this long after libvirt's last sign of it.
const SETTLE: Duration = Duration::from_secs(2);

/// The images of a disk, from the top down, as far as a definition names them.
pub type Chain = Vec<String>;
/// The writable disks of a domain, by target.
pub type Disks = BTreeMap<String, Chain>;

/// A definition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Version {
    /// The checksum of its text.
    pub sum: u32,
    /// The checksum of all but its disks.
    pub rest: u32,
    /// Its disks.
    pub disks: Disks,
}

/// What a machine remembers about its config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The checksum of the stored definition that the config descends from.
    pub stored: u32,
    /// The checksum of the config when it was last merged.
    pub config: u32,
    /// The checksum of that config without its disks.
    pub rest: u32,
    /// Its disks, without the edits that wait.
    pub disks: Disks,
    /// The targets that the domain had while it ran, or would start with.
    pub plugged: BTreeSet<String>,
    /// Beside its disks, the config may lack something that the stored definition has.
    pub is_behind: bool,
}

/// The definitions that one machine sees.
#[derive(Clone, Copy, Debug)]
pub struct Sources<'s> {
    /// The definition on the volume.
    pub stored: &'s Version,
    /// `None`: the domain is transient or unknown here.
    pub config: Option<&'s Version>,
    /// The disks that it uses here, or has used last.
    pub live: Option<&'s Disks>,
    /// It runs here.
    pub is_running: bool,
}

/// One of the three definitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The definition on the volume.
    Stored,
    /// libvirt's definition for the next start.
    Config,
    /// The definition of the running domain.
    Live,
}

/// The next stored definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The source of all but its disks.
    pub base: Side,
    /// The source of each disk, by target.
    pub disks: BTreeMap<String, Side>,
    /// The next origin, once `stored` is the checksum of the result.
    pub origin: Origin,
}

/// Why a domain must not start as libvirt has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This target has another disk in the stored definition, or none.
    Disk(String),
    /// The config is older than the stored definition.
    Outdated,
}

/// Whether two definitions mean one disk. Either may leave its backing files to the image.
fn agree(a: Option<&Chain>, b: Option<&Chain>) -> bool {
    // Equivalent mutation (`a == b` with false): where both are absent, either side gives no disk.
    a.zip(b).map_or(a == b, |(a, b)| a.iter().zip(b).all(|(own, other)| own == other))
}

impl Origin {
    /// The origin of a config that was just made from `stored`, or the other way round.
    pub fn new(stored: &Version, config: &Version) -> Origin {
        let (disks, plugged) = (config.disks.clone(), stored.disks.keys().cloned().collect());
        let (stored, config, rest) = (stored.sum, config.sum, config.rest);
        Origin { stored, config, rest, disks, plugged, is_behind: false }
    }
}

impl Sources<'_> {
    fn disk(&self, side: Side, target: &str) -> Option<&Chain> {
        match side {
            Side::Stored => self.stored.disks.get(target),
            Side::Config => self.config?.disks.get(target),
            Side::Live => self.live?.get(target),
        }
    }

    /// `origin` if it is that of the stored definition. Otherwise only later edits count, and only
    /// where the domain runs.
    fn descent(&self, origin: Option<&Origin>) -> Option<Origin> {
        let config = self.config.cloned().unwrap_or_default();
        let counts = |origin: &&Origin| !origin.is_behind || self.live.is_some();
        match origin.filter(|origin| origin.stored == self.stored.sum).filter(counts) {
            Some(origin) => Some(origin.clone()),
            None if config.sum == self.stored.sum => Some(Origin::new(self.stored, &config)),
            None => self.live.map(|_| {
                let (plugged, is_behind) = (BTreeSet::new(), true);
                Origin { plugged, is_behind, ..Origin::new(self.stored, &config) }
            }),
        }
    }

    /// Where the disk of a target comes from, unless the config was edited.
    fn in_use(&self, origin: &Origin, target: &str) -> Side {
        let (stored, live) = (self.disk(Side::Stored, target), self.disk(Side::Live, target));
        let is_unplugged = self.live.is_some() && origin.plugged.contains(target);
        if agree(stored, live) || live.is_none() && !is_unplugged {
            Side::Stored
        } else {
            Side::Live
        }
    }

    /// Decides the next stored definition. `None`: this machine has nothing to add.
    pub fn merge(&self, origin: Option<&Origin>) -> Option<Merge> {
        let old = self.descent(origin)?;
        // libvirt itself rewrites the disks of a config, also of one that is behind.
        let (config, rest) =
            self.config.map_or((old.config, old.rest), |version| (version.sum, version.rest));
        let is_edited = rest != old.rest || config != old.config && !old.is_behind;
        let base = if is_edited { Side::Config } else { Side::Stored };
        let mut disks = BTreeMap::new();
        let mut new =
            Origin { config, rest, is_behind: old.is_behind && !is_edited, ..old.clone() };
        let all = [Some(&self.stored.disks), self.config.map(|config| &config.disks), self.live];
        let targets = all.into_iter().flatten().chain([&old.disks]).flat_map(BTreeMap::keys);
        for target in BTreeSet::from_iter(targets) {
            let [config, live] = [Side::Config, Side::Live].map(|side| self.disk(side, target));
            let is_changed = self.config.is_some() && config != old.disks.get(target);
            // An image that moves to another target must not be attached twice meanwhile.
            let mut in_use = self.live.into_iter().flat_map(Disks::values);
            let is_taken = live.is_some() || in_use.any(|chain| agree(config, Some(chain)));
            let must_wait = self.is_running && is_taken && !agree(config, live);
            let in_use = self.in_use(&old, target);
            let is_in_step = agree(config, self.disk(in_use, target));
            let side = match is_changed && !must_wait || is_edited && is_in_step {
                true => Side::Config,
                false => in_use,
            };
            if side == Side::Config {
                new.disks.remove(target);
                new.disks.extend(config.map(|chain| (target.clone(), chain.clone())));
            }
            disks.extend(self.disk(side, target).map(|_| (target.clone(), side)));
        }
        new.plugged = match self.live.filter(|_| self.is_running) {
            Some(live) => live.keys().cloned().collect(),
            None => disks.keys().cloned().collect(),
        };
        Some(Merge { base, disks, origin: new })
    }

    /// Whether the config is the stored definition. It must have been merged.
    fn is_in_step(&self, origin: Option<&Origin>) -> bool {
        let idle = Sources { live: None, ..*self };
        let Some(config) = self.config else { return true };
        idle.descent(origin).is_some_and(|origin| {
            let fits = |target: &String| {
                let [own, merged, stored] = [&config.disks, &origin.disks, &self.stored.disks]
                    .map(|disks| disks.get(target));
                own != merged || agree(own, stored)
            };
            config.disks.keys().chain(self.stored.disks.keys()).all(fits)
        })
    }

    /// Whether the config is to be replaced. That of a running domain may have an edit that its
    /// guard has yet to merge.
    pub fn is_behind(&self, origin: Option<&Origin>, is_running: bool) -> bool {
        let sums = (self.stored.sum, self.config.map(|config| config.sum));
        let is_merged = origin.is_some_and(|origin| (origin.stored, Some(origin.config)) == sums);
        !self.is_in_step(origin) && (is_merged || !is_running)
    }

    /// Whether libvirt may start the domain with the disks `live`. It must have been merged.
    pub fn admit(&self, origin: Option<&Origin>) -> Result<(), Refusal> {
        let targets = self.stored.disks.keys().chain(self.live.into_iter().flat_map(Disks::keys));
        let differs = |target: &&String| {
            !agree(self.disk(Side::Stored, target), self.disk(Side::Live, target))
        };
        match targets.into_iter().find(differs) {
            Some(target) => Err(Refusal::Disk(target.clone())),
            None if self.is_in_step(origin) => Ok(()),
            None => Err(Refusal::Outdated),
        }
    }
}

/// The disks of a running domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The disks that it writes.
    pub disks: Disks,
    /// The operation that may switch one at any moment.
    pub doubt: Option<String>,
}

/// What the guard has seen of a running domain's disks, and what it has stored.
#[derive(Clone, Debug)]
pub struct Recorder {
    /// What is to be stored.
    pub seen: Usage,
    /// At first, what the guard has found. It did not freeze the domain for that.
    pub stored: Usage,
    last_sign: Instant,
}

impl Recorder {
    /// Begins with the first observation of a domain.
    pub fn new(now: Instant, usage: Usage) -> Recorder {
        Recorder { seen: usage.clone(), stored: usage, last_sign: now }
    }

    /// Notes a later observation.
    pub fn observe(&mut self, now: Instant, mut usage: Usage) {
        if usage.doubt.is_some() {
            self.last_sign = now;
        } else if usage.disks == self.seen.disks && now.since(self.last_sign) < SETTLE {
            usage.doubt = self.seen.doubt.take();
        }
        self.seen = usage;
    }

    /// Whether a failover could lose what the guest writes next, so that it must be frozen.
    pub fn is_exposed(&self) -> bool {
        let is_new = self.seen.disks != self.stored.disks || self.seen.doubt.is_some();
        is_new && self.stored.doubt.is_none()
    }
}

#[cfg(test)]
mod tests;

//! Rules that keep workloads apart, together, or on named machines.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The rules of a volume, by name.
pub type Rules = BTreeMap<String, Rule>;
/// The host of each workload that runs.
pub type Hosts = BTreeMap<String, String>;

/// What a rule demands of its workloads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Demand {
    /// No two of them share a machine.
    Apart,
    /// Those that run share one machine.
    Together,
    /// They run only on these hosts.
    On(BTreeSet<String>),
}

/// A rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// What must hold.
    pub demand: Demand,
    /// The workloads that it applies to.
    pub workloads: BTreeSet<String>,
    /// A restart or an evacuation breaks it, if it finds no other machine.
    pub is_soft: bool,
}

/// How many demands a placement breaks. Fewer is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflicts {
    /// The broken demands of strict rules.
    pub strict: usize,
    /// The broken demands of soft rules.
    pub soft: usize,
}

impl Rule {
    /// How many of its demands `name` breaks on `host`.
    fn conflicts(&self, name: &str, host: &str, hosts: &Hosts) -> usize {
        let peers =
            self.workloads.iter().filter(|peer| *peer != name).filter_map(|peer| hosts.get(peer));
        match &self.demand {
            _ if !self.workloads.contains(name) => 0,
            Demand::Apart => peers.filter(|peer_host| *peer_host == host).count(),
            Demand::Together => peers.filter(|peer_host| *peer_host != host).count(),
            Demand::On(allowed) => usize::from(!allowed.contains(host)),
        }
    }

    /// Its workloads that break it, with their hosts.
    pub fn broken_by<'h>(&self, hosts: &'h Hosts) -> Vec<(&'h String, &'h String)> {
        let running = self.workloads.iter().filter_map(|name| hosts.get_key_value(name));
        running.filter(|(name, host)| self.conflicts(name, host, hosts) > 0).collect()
    }
}

/// What `name` breaks on `host`.
pub fn conflicts(rules: &Rules, name: &str, host: &str, hosts: &Hosts) -> Conflicts {
    let count = |is_soft| {
        let chosen = rules.values().filter(|rule| rule.is_soft == is_soft);
        chosen.map(|rule| rule.conflicts(name, host, hosts)).sum()
    };
    Conflicts { strict: count(false), soft: count(true) }
}

/// The first strict rule that keeps `name` from `host`.
pub fn forbidding<'r>(rules: &'r Rules, name: &str, host: &str, hosts: &Hosts) -> Option<&'r str> {
    let forbids = |rule: &Rule| !rule.is_soft && rule.conflicts(name, host, hosts) > 0;
    rules.iter().find(|(_, rule)| forbids(rule)).map(|(name, _)| name.as_str())
}

/// `name`, and all that rules keep together with it, also through others.
pub fn companions<'r>(rules: &'r Rules, name: &'r str) -> BTreeSet<&'r str> {
    let (mut all, mut new) = (BTreeSet::from([name]), vec![name]);
    while let Some(name) = new.pop() {
        let together = rules.values().filter(|rule| rule.demand == Demand::Together);
        let peers =
            together.filter(|rule| rule.workloads.contains(name)).flat_map(|rule| &rule.workloads);
        new.extend(peers.map(String::as_str).filter(|peer| all.insert(peer)));
    }
    all
}

/// Two workloads that strict rules keep both together and apart.
pub fn contradiction(rules: &Rules) -> Option<[String; 2]> {
    let mut strict = rules.clone();
    strict.retain(|_, rule| !rule.is_soft);
    strict.values().filter(|rule| rule.demand == Demand::Apart).find_map(|apart| {
        apart.workloads.iter().find_map(|name| {
            let mut group = companions(&strict, name).into_iter();
            let peer = group.find(|peer| peer != name && apart.workloads.contains(*peer))?;
            Some([name.clone(), peer.to_owned()])
        })
    })
}

//! The states of other units: those that a late mount must start, and the progress of a shutdown.
//!
//! When a mount unit fails, systemd drops the start jobs of all units that require it. It does not
//! queue them again when the mount appears.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_client::failure::require;

use super::request::MountRequest;
use super::{escape, query, systemctl};

const PROPERTIES: &str = "--property=ActiveState,InactiveExitTimestampMonotonic,WantedBy,\
                          RequiredBy,BoundBy,RequisiteOf";

/// The state of a unit, and the units that depend on it.
#[derive(Default)]
struct Unit {
    is_active: bool,
    /// It has begun to start in this boot.
    has_run: bool,
    /// The units whose start also starts it.
    pulled_by: Vec<String>,
    /// The units that do not start without it.
    needed_by: Vec<String>,
}

/// Some units, and all that depend on them.
struct Graph(BTreeMap<String, Unit>);

impl Unit {
    /// Reads the output of `systemctl show`, which quotes a name with a backslash.
    fn parse(text: &str) -> Result<Unit> {
        let value = |key: &str| {
            let mut all = text.lines().filter_map(|line| line.split_once('='));
            all.find(|(found, _)| *found == key).map_or("", |(_, value)| value)
        };
        let names = |keys: [&str; 3]| {
            let quoted = keys.into_iter().flat_map(|key| value(key).split_whitespace());
            quoted.map(|name| name.trim_matches('"').replace("\\\\", "\\")).collect()
        };
        require!(!value("ActiveState").is_empty(), Failed, "systemd does not answer");
        Ok(Unit {
            is_active: ["active", "activating", "reloading"].contains(&value("ActiveState")),
            has_run: value("InactiveExitTimestampMonotonic") != "0",
            pulled_by: names(["RequiredBy", "BoundBy", "WantedBy"]),
            needed_by: names(["RequiredBy", "BoundBy", "RequisiteOf"]),
        })
    }
}

impl Graph {
    fn read(roots: &[String], show: impl Fn(&str) -> String) -> Result<Graph> {
        let mut units = BTreeMap::new();
        let mut unread = roots.to_vec();
        while let Some(name) = unread.pop() {
            if let Entry::Vacant(entry) = units.entry(name) {
                let unit = Unit::parse(&show(entry.key()))?;
                unread.extend(unit.pulled_by.iter().chain(&unit.needed_by).cloned());
                entry.insert(unit);
            }
        }
        Ok(Graph(units))
    }

    /// The units that can be reached from `start` in one step or more.
    fn reach<'g>(
        &'g self,
        start: &str,
        next: impl Fn(&'g Unit) -> &'g [String],
    ) -> BTreeSet<&'g String> {
        let mut found = BTreeSet::new();
        let mut unvisited = Vec::from_iter(next(&self.0[start]));
        while let Some(name) = unvisited.pop() {
            if found.insert(name) {
                unvisited.extend(next(&self.0[name]));
            }
        }
        found
    }

    /// The units that need `mount` and none of `missing`, have never run, and that an active unit
    /// has pulled in, directly or through others that have never run.
    fn waiting_for(&self, mount: &str, missing: &[String]) -> Vec<String> {
        let dependents = |mount: &str| self.reach(mount, |unit| &unit.needed_by);
        let blocked = BTreeSet::from_iter(missing.iter().flat_map(|mount| dependents(mount)));
        let is_wanted = |name: &str| {
            let pullers = self.reach(name, |unit| if unit.has_run { &[] } else { &unit.pulled_by });
            pullers.into_iter().any(|puller| self.0[puller].is_active)
        };
        let waiting = dependents(mount).into_iter().filter(|name| !blocked.contains(name));
        waiting.filter(|name| is_wanted(name)).cloned().collect()
    }
}

/// The units that have not started at boot for lack of the mount at `point`, and need none of the
/// mounts that are still `missing`.
pub fn waiting_for(point: &Path, missing: &[PathBuf]) -> Result<Vec<String>> {
    let mount_unit = |point: &Path| format!("{}.mount", escape(point));
    let mut mounts = vec![mount_unit(point)];
    mounts.extend(missing.iter().map(|point| mount_unit(point)));
    let graph = Graph::read(&mounts, |unit| query("systemctl", &["show", PROPERTIES, "--", unit]))?;
    Ok(graph.waiting_for(&mounts[0], &mounts[1..]))
}

/// Queues the start of a unit, unless that would replace a queued stop.
pub fn start(unit: &str) -> Result<()> {
    systemctl(&["start", "--no-block", "--job-mode=fail", "--", unit])
}

/// Whether a unit that stays active after its command has run in this boot.
pub fn has_run(unit: &str) -> bool {
    ["active", "failed"].contains(&&*state_of(unit))
}

fn state_of(unit: &str) -> String {
    query("systemctl", &["show", "--value", "--property=ActiveState", unit])
}

fn service_of(point: &Path) -> String {
    format!("lunfs@{}.service", escape(point))
}

/// Kills the parent and the daemon of a mount point, if a service runs them.
pub fn kill_service(point: &Path) -> Result<()> {
    let unit = service_of(point);
    match &*state_of(&unit) {
        "inactive" | "failed" => Ok(()),
        _ => systemctl(&["kill", "--signal=KILL", &unit]),
    }
}

/// The source of each mount point that a service has served or waited for in this boot.
pub fn requested_sources() -> BTreeMap<PathBuf, PathBuf> {
    MountRequest::all().into_iter().map(|request| (request.dir, request.source)).collect()
}

/// Whether the service of a mount point may still have processes. Those of a failed one may have
/// survived their SIGKILL.
pub fn may_have_processes(point: &Path) -> bool {
    state_of(&service_of(point)) != "inactive"
}

/// Whether a shutdown has stopped all mount units and their services, or has failed to.
pub fn has_unmounted_all() -> bool {
    state_of("umount.target") == "active"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line has a unit, its state, and its properties. An `idle` one has never run.
    const UNITS: &str = r#"
        boot.target active
        off.target idle
        stopped.target inactive WantedBy=boot.target
        a.mount active RequiredBy=vm,both,stopped,manual,at-end,of-stopped,"x\\x2dy",loop
        b.mount failed RequiredBy=both WantedBy=boot.target
        vm idle RequiredBy=app
        app idle WantedBy=boot.target
        both idle RequiredBy=above-both
        above-both idle WantedBy=boot.target
        stopped inactive WantedBy=boot.target
        manual idle
        at-end idle WantedBy=off.target
        of-stopped idle WantedBy=stopped.target
        loop idle WantedBy=loop
        x\x2dy idle WantedBy=boot.target"#;

    fn show(unit: &str) -> String {
        let mut lines = UNITS.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        let words = lines.find(|words| words.first() == Some(&unit)).expect(unit);
        let (state, began) = if words[1] == "idle" { ("inactive", 0) } else { (words[1], 7) };
        let properties = words[2..].join("\n").replace(',', " ");
        format!("ActiveState={state}\nInactiveExitTimestampMonotonic={began}\n{properties}")
    }

    #[test]
    fn only_wanted_units_that_have_never_run_and_lack_no_other_volume_wait() {
        let mounts = ["a.mount", "b.mount"].map(String::from);
        let graph = Graph::read(&mounts, show).unwrap();
        assert_eq!(graph.waiting_for("a.mount", &mounts[1..]), ["app", "vm", "x\\x2dy"]);
        assert_eq!(graph.waiting_for("b.mount", &[]), ["above-both", "both"]);
        assert!(Graph::read(&mounts, |_| String::new()).is_err());
    }
}

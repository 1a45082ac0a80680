//! Tests of the decisions that need a whole view. Hosts are named by one letter.

mod agent;
mod health;
mod local;
mod view;

use super::MountId;
use super::cause::{Cause, Kind};
use super::records::{AGENT_VERSION, Report, Roster, Wanted, Workload};
use super::rules::{Demand, Rule};
use super::view::{Lock, View};

const NOW_MS: u64 = 10_000_000;

/// A change of the usual case, and the outcome.
type Row<'r, T> = (fn(&mut T), &'r str);

fn check<T: Clone>(usual: &T, outcome: impl Fn(&mut T) -> String, rows: &[Row<'_, T>]) {
    let mismatch = |(index, (change, wanted)): (usize, &Row<'_, T>)| {
        let mut case = usual.clone();
        change(&mut case);
        let found = outcome(&mut case);
        (found != *wanted).then(|| format!("row {index}: {found:?} instead of {wanted:?}"))
    };
    let mismatches: Vec<_> = rows.iter().enumerate().filter_map(mismatch).collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn joined(words: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(words.into_iter().map(|word| word.to_string())).join(" ")
}

fn mount(host: &str) -> MountId {
    MountId { slot: host.as_bytes()[0].into(), incarnation: 1 }
}

fn cause(kind: Kind) -> Cause {
    Cause::new(kind, kind.name())
}

/// The hosts "a" and "b", with 100 bytes of memory each and no workloads.
fn two_hosts() -> View {
    let mut view = View { volume: "volume".into(), now_ms: NOW_MS, ..View::default() };
    for host in ["a", "b"] {
        view.mounts.insert(mount(host), true);
        view.rosters.push(Roster { mount: mount(host), ..Roster::default() });
        view.reports.push(Report {
            host: host.into(),
            mount: mount(host),
            version: AGENT_VERSION,
            time_ms: NOW_MS,
            memory: 100,
            free: 100,
            ..Report::default()
        });
    }
    view
}

/// The same, with the domain "x" on "a".
fn x_on_a() -> View {
    let mut view = two_hosts();
    view.run("x", "a");
    view
}

impl View {
    /// A workload. A new one is a domain that should run.
    fn edit(&mut self, name: &str) -> &mut Workload {
        self.table.workloads.entry(name.into()).or_insert(Workload {
            is_domain: true,
            wanted: Wanted::Started,
            memory: 30,
            attempts: 4,
            stop_ms: 100_000,
            ..Workload::default()
        })
    }

    fn report(&mut self, host: &str) -> &mut Report {
        self.reports.iter_mut().find(|report| report.host == host).unwrap()
    }

    fn guard(&mut self, host: &str) -> &mut Roster {
        self.rosters.iter_mut().find(|roster| roster.mount == mount(host)).unwrap()
    }

    /// Lets both the agent and the guard of a host list a workload.
    fn run(&mut self, name: &str, host: &str) -> &mut View {
        self.report(host).free -= self.edit(name).memory;
        self.report(host).running.insert(name.into());
        self.guard(host).workloads.insert(name.into(), None);
        self
    }

    /// Adds a workload with this holder of its lock, or with a free lock.
    fn lock(&mut self, name: &str, holder: Option<&str>) -> &mut View {
        let holders = Vec::from_iter(holder.map(|host| (mount(host), host.into())));
        self.edit(name);
        self.locks.insert(name.into(), Lock { holders, is_free: holder.is_none() });
        self
    }

    fn trouble(&mut self, name: &str, host: &str, kind: Kind) -> &mut View {
        self.guard(host).workloads.insert(name.into(), Some(cause(kind)));
        self
    }

    fn want(&mut self, name: &str, wanted: Wanted) -> &mut View {
        self.edit(name).switch(wanted);
        self
    }

    fn send(&mut self, name: &str, to: &str) -> &mut View {
        self.edit(name).move_to = Some(to.into());
        self
    }

    fn keep_apart(&mut self, names: [&str; 2]) -> &mut View {
        let workloads = names.map(Into::into).into();
        let rule = Rule { demand: Demand::Apart, workloads, is_soft: false };
        self.catalog.rules.insert(names.concat(), rule);
        self
    }

    fn silence(&mut self, host: &str) -> &mut View {
        self.mounts.insert(mount(host), false);
        self
    }

    fn copy(&mut self) -> &mut View {
        self.catalog.volume = "original".into();
        self
    }
}

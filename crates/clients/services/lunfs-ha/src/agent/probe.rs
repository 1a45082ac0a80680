//! Finds out which workloads this machine could start, on a thread of its own: libvirt, another
//! volume or a local file may hang. Each start checks again, so a stale finding costs only time.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lunfs_rules::Instant;
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::records::{Catalog, Needs, Table};
use lunfs_sys::{boottime, locked};
use lunfs_vm::libvirt::{self, Domain};

use crate::markers;
use crate::site::Site;
use crate::storage::Volumes;

const INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two calls of a libvirt that answers.
const LIBVIRT_INTERVAL: Duration = Duration::from_secs(8);

/// The domain, if it is one, and the needs of each workload.
type Subjects = BTreeMap<String, (Option<Domain>, Needs)>;

/// What keeps workloads from this machine.
#[derive(Clone, Default)]
pub struct Findings {
    /// Why no domain can start.
    pub libvirt: Option<Cause>,
    /// Why single workloads cannot start.
    pub obstacles: BTreeMap<String, Cause>,
}

/// The thread ends after this is dropped.
pub struct Probe {
    subjects: Sender<Subjects>,
    findings: Arc<Mutex<Findings>>,
}

/// Why libvirt cannot be used.
pub fn libvirt_fault() -> Option<Cause> {
    let error = libvirt::ping().err()?;
    Some(Cause::new(Kind::NoLibvirt, format!("libvirt does not answer: {error:#}")))
}

/// Why this machine cannot start a workload, if libvirt answers.
pub fn obstacle(
    site: &Site,
    volumes: &mut Volumes,
    domain: Option<&Domain>,
    needs: &Needs,
) -> Option<Cause> {
    let text = match domain.map_or(Ok(None), |domain| markers::rival(site, &domain.name)) {
        Ok(None) => return volumes.obstacle(domain, needs),
        Ok(Some(point)) => format!("a workload of {} has its name", point.display()),
        Err(error) => format!("a workload of another volume may have its name: {error:#}"),
    };
    Some(Cause::new(Kind::Namesake, text))
}

impl Probe {
    pub fn start(point: PathBuf) -> Probe {
        let (subjects, received) = channel();
        let findings = Arc::<Mutex<Findings>>::default();
        let (site, found) = (Site::for_records(point), Arc::clone(&findings));
        std::thread::spawn(move || {
            let (mut all, mut next_call) = (Subjects::new(), Instant(0));
            loop {
                match received.recv_timeout(INTERVAL) {
                    Ok(new) => all = received.try_iter().last().unwrap_or(new),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                let mut volumes = Volumes::default();
                let obstacles = all.iter().filter_map(|(name, (domain, needs))| {
                    Some((name.clone(), obstacle(&site, &mut volumes, domain.as_ref(), needs)?))
                });
                let obstacles = obstacles.collect();
                locked(&found).obstacles = obstacles;
                if boottime() >= next_call && all.values().any(|(domain, _)| domain.is_some()) {
                    let fault = libvirt_fault();
                    next_call =
                        boottime() + if fault.is_none() { LIBVIRT_INTERVAL } else { INTERVAL };
                    locked(&found).libvirt = fault;
                }
            }
        });
        Probe { subjects, findings }
    }

    pub fn update(&self, table: &Table, catalog: &Catalog, domains: &BTreeMap<String, Domain>) {
        let needs = |name: &String| catalog.needs.get(name).cloned().unwrap_or_default();
        let subject = |name: &String| (name.clone(), (domains.get(name).cloned(), needs(name)));
        drop(self.subjects.send(table.workloads.keys().map(subject).collect()));
    }

    pub fn findings(&self) -> Findings {
        locked(&self.findings).clone()
    }
}

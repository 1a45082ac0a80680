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

use crate::markers;
use crate::site::Site;
use crate::storage::Volumes;
use crate::virsh::{self, Domain};

const INTERVAL: Duration = Duration::from_secs(2);
/// While libvirt answers.
const LIBVIRT_INTERVAL: Duration = Duration::from_secs(8);

/// By workload.
type Subjects = BTreeMap<String, (Option<Domain>, Needs)>;
/// Why no domain can start, and why others cannot.
type Findings = (Option<Cause>, BTreeMap<String, Cause>);

/// The thread ends after this is dropped.
pub struct Probe {
    subjects: Sender<Subjects>,
    findings: Arc<Mutex<Findings>>,
}

/// Why libvirt cannot be used.
pub fn libvirt_fault() -> Option<Cause> {
    let error = virsh::run(&["hostname"], "").err()?;
    Some(Cause::new(Kind::NoLibvirt, format!("libvirt does not answer: {error:#}")))
}

/// Why this machine cannot start a workload, if libvirt answers.
pub fn obstacle(
    site: &Site,
    volumes: &mut Volumes,
    domain: Option<&Domain>,
    needs: &Needs,
) -> Option<Cause> {
    let rival = domain.and_then(|it| markers::rival(site, &it.name));
    let rival = rival.map(|it| format!("a workload of {} has its name", it.display()));
    rival.map(|text| Cause::new(Kind::Namesake, text)).or_else(|| volumes.obstacle(domain, needs))
}

impl Probe {
    pub fn start(point: PathBuf) -> Probe {
        let ((subjects, received), findings) = (channel(), Arc::<Mutex<Findings>>::default());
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
                locked(&found).1 = obstacles;
                if boottime() >= next_call && all.values().any(|(domain, _)| domain.is_some()) {
                    let fault = libvirt_fault();
                    next_call =
                        boottime() + if fault.is_none() { LIBVIRT_INTERVAL } else { INTERVAL };
                    locked(&found).0 = fault;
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

//! What a run of backups or of replication works on, and where its outcomes are noted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_api::transfer::RoleKind;
use lunfs_api::watchlist::{self, Routine};
use lunfs_cli::backup::Selection;
use lunfs_client::failure::refusal;
use lunfs_client::location;
use lunfs_disks::list;
use lunfs_expected::{Expectations, Limit};
use lunfs_paths::resolve::{self, Directory, Target};
use lunfs_paths::series;
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};
use lunfs_terminal::out::errln;
use lunfs_vm::libvirt::{self, Libvirt};
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::proxmox::{self, Proxmox};
use lunfs_vm::{Hypervisor as _, Role, manager_of};

use crate::paths::volume_at;
use crate::source::Source;
use crate::vm_files::belongs_on_volume;

/// Stands for the domains while libvirt does not list them.
const RUNNING_DOMAINS: &str = "(running domains)";
/// Stands for the VMs while Proxmox VE does not list them.
const PROXMOX_VMS: &str = "(VMs of Proxmox VE)";

/// What one backup or one replication holds.
pub struct Subject {
    /// The name of its VM, or the path of its first disk.
    pub name: String,
    contents: Contents,
}

enum Contents {
    Disks(Vec<PathBuf>),
    /// The VM of its name, with its UUID if that is known.
    Vm(Option<String>),
    /// It stands for subjects that are unknown for this reason, fails, and so shows in `status`.
    Unknown(String),
}

/// The subjects of a run.
pub struct Subjects {
    /// In their order.
    pub all: Vec<Subject>,
    /// The directories and lists whose subjects are all known.
    listed: Vec<String>,
    kind: Routine,
    target: String,
}

/// The identity of the volume or the VM that has a backup's name now. `None` also after an error:
/// the user must then choose among the series of that name.
pub fn owner_of(name: &str) -> Option<String> {
    if name.starts_with('/') {
        return series::owner(name).ok()?.or_else(|| volume_at(name).ok()?);
    }
    manager_of(name).uuid_of(name).ok()?
}

/// Whether a VM of Proxmox VE has a finished disk on a volume. After an error, its own backup
/// fails.
fn has_disk_on_volume(name: &str) -> bool {
    let Some(Ok(config)) = proxmox::vmid_in(name).map(proxmox::read_config) else { return true };
    if let Some(task) = Config(&config).reserved_for() {
        errln!("{name} is left out, since lunfs is {task}");
        return false;
    }
    let Ok(files) = proxmox::files(&config) else { return true };
    let mut drives = files.iter().filter(|file| file.role != Role::Medium && !file.is_excluded);
    let has_disk = drives.any(belongs_on_volume);
    if !has_disk {
        errln!("{name} has no disk on a lunfs volume, and is left out");
    }
    has_disk
}

impl Subject {
    fn of_disks(disks: Vec<PathBuf>) -> Subject {
        let absolute = |_| location::absolute(&resolve::name(&disks[0]));
        let name = series::find(&disks[0]).map_or_else(absolute, |(_, name)| name);
        Subject { name, contents: Contents::Disks(disks) }
    }

    /// Finds its disks.
    pub fn source(&self) -> Result<Source> {
        match &self.contents {
            Contents::Disks(disks) => Source::of_disks(disks),
            Contents::Vm(_) => Source::of_vm(&self.name),
            Contents::Unknown(why) => Err(refusal!(Failed, "{why}")),
        }
    }

    /// The mount of its first disk, or of the place where that should be.
    fn mount(&self) -> Option<Mount> {
        match self.source() {
            Ok(source) => Some(source.disks[0].mount.clone()),
            Err(_) if self.name.starts_with('/') => {
                Some(resolve::as_written(decode(&self.name).as_ref()).ok()??.mount)
            }
            Err(_) => None,
        }
    }
}

impl Subjects {
    /// Finds the subjects of a routine that writes to `target`.
    pub fn of(selection: &Selection, kind: Routine, target: String) -> Subjects {
        let mut subjects = Subjects { all: Vec::new(), listed: Vec::new(), kind, target };
        let mut disks = Vec::new();
        for path in &selection.disks {
            match resolve::target(path) {
                Ok(Target::Directory(dir)) => subjects.add_directory(path, &dir),
                // Its attempt reports the error.
                Ok(Target::File(_)) | Err(_) => disks.push(path.clone()),
            }
        }
        let groups = disks.chunks(if selection.each { 1 } else { disks.len().max(1) });
        subjects.all.splice(..0, groups.map(|disks| Subject::of_disks(disks.into())));
        let mut names = BTreeSet::new();
        subjects.all.retain(|subject| names.insert(subject.name.clone()));
        subjects.add_vms(selection);
        subjects
    }

    fn add_vms(&mut self, selection: &Selection) {
        let mut names = BTreeSet::from_iter(selection.domain.iter().cloned());
        names.extend(selection.vmid.iter().copied().map(proxmox::name_of));
        let is_left_out = |name: &String| {
            let id = proxmox::vmid_in(name).map(|vmid| vmid.to_string());
            selection.except.iter().any(|other| other == name || Some(other) == id.as_ref())
        };
        let is_wanted = |name: &String| !is_left_out(name) && has_disk_on_volume(name);
        let is_node = proxmox::is_node();
        if selection.running_domains && (!is_node || libvirt::has_run()) {
            let listed = Libvirt.list(true).map(|running| names.extend(running));
            self.add_list(RUNNING_DOMAINS.into(), listed.err().map(|why| format!("{why:#}")));
        }
        if selection.all_vms || selection.running_domains && is_node {
            let listed = Proxmox.list(!selection.all_vms);
            let listed = listed.map(|found| names.extend(found.into_iter().filter(is_wanted)));
            self.add_list(PROXMOX_VMS.into(), listed.err().map(|why| format!("{why:#}")));
        }
        names.retain(|name| !is_left_out(name));
        let subject = |name: String| Subject { contents: Contents::Vm(owner_of(&name)), name };
        self.all.extend(names.into_iter().map(subject));
    }

    fn add_list(&mut self, name: String, failure: Option<String>) {
        match failure {
            Some(why) => self.all.push(Subject { name, contents: Contents::Unknown(why) }),
            None => self.listed.push(name),
        }
    }

    /// Adds a subject for each disk below a directory, and one for those that may be missing.
    fn add_directory(&mut self, path: &Path, dir: &Directory) {
        let (mut disks, failure) = match list::to_back_up(dir) {
            Ok((disks, false)) => (disks, Some("not all of its disks can be listed".into())),
            Ok((disks, true)) if disks.is_empty() => (disks, Some("it has no disks".into())),
            Ok((disks, true)) => (disks, None),
            Err(why) => (BTreeSet::new(), Some(format!("{why:#}"))),
        };
        if self.kind == Routine::Replication {
            // Two sites may replicate to each other.
            let is_replica = |path| {
                anyhow::Ok(
                    series::find(path)?
                        .0
                        .history()?
                        .role
                        .is_some_and(|role| role.kind == RoleKind::Replica),
                )
            };
            disks =
                disks.iter().filter(|path| !is_replica(path).unwrap_or(false)).cloned().collect();
        }
        // A failure costs only these warnings.
        for image in list::plain_images(dir).unwrap_or_default() {
            errln!(
                "{} is a plain file, and is left out: `lunfs disk convert` makes it a disk",
                encode(image)
            );
        }
        self.all.extend(disks.into_iter().map(|disk| Subject::of_disks(vec![disk])));
        self.add_list(location::absolute(path), failure);
    }

    /// What identifies the expectation of a subject.
    pub fn key(&self, subject: &Subject) -> watchlist::Subject {
        let uuid = match &subject.contents {
            Contents::Vm(uuid) => uuid.clone().unwrap_or_default(),
            _ => String::new(),
        };
        watchlist::Subject { uuid, ..self.key_of_name(&subject.name) }
    }

    fn key_of_name(&self, name: &str) -> watchlist::Subject {
        let (kind, target) = (self.kind.clone(), self.target.clone());
        watchlist::Subject { kind, name: name.into(), target, uuid: String::new() }
    }

    /// Expects all subjects, and no longer what has stood for unknown ones.
    pub fn expect(&self, lists: &mut Expectations, limit: Limit) -> Result<()> {
        let expect =
            |subject: &Subject| lists.expect(&self.key(subject), limit, &|| subject.mount());
        let mut results = Vec::from_iter(self.all.iter().map(expect));
        for name in &self.listed {
            let found = lists.of_subject(&self.key_of_name(name)).into_iter();
            results.extend(found.map(|found| lists.forget(&found.subject).map(drop)));
        }
        results.into_iter().collect()
    }
}

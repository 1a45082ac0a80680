//! What a run of backups or of replication works on, and where its outcomes are noted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_api::request;
use lunfs_api::transfer::RoleKind;
use lunfs_api::watchlist::{self, Routine};
use lunfs_cli::selection::Selection;
use lunfs_client::failure::refusal;
use lunfs_client::location;
use lunfs_client::terminal::out::errln;
use lunfs_disks::expected::{Expectations, Limit};
use lunfs_disks::list;
use lunfs_paths::resolve::{self, Directory, Target};
use lunfs_paths::series;
use lunfs_rules::vm_record::{Phase, Standing};
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::{self, Domain, Libvirt};
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::proxmox::{self, Proxmox};
use lunfs_vm::records::{Entry, Registry, copies};
use lunfs_vm::{File, Hypervisor as _, Role};

use crate::managed::{Access, Gone, Managed};
use crate::paths::volume_at;
use crate::source::Source;
use crate::vm_files::{belongs_on_volume, is_left_out};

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
    Vm(Option<String>, Routine),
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
    match proxmox::vmid_in(name) {
        Some(_) => Proxmox.uuid_of(name).ok()?,
        None => Managed::open(name, Access::Read).ok()?.vm.uuid,
    }
}

/// The name of this machine.
pub fn machine_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

/// The drives of a VM that may be disks of a volume. `None`: it is left out.
fn drives_of(name: &str, kind: &Routine) -> Result<Option<Vec<File>>> {
    let Some(vmid) = proxmox::vmid_in(name) else {
        let managed = match Managed::open(name, Access::Read) {
            Err(why) if why.is::<Gone>() => {
                errln!("{why}, so this definition is left out");
                return Ok(None);
            }
            managed => managed?,
        };
        if let Some(machine) = managed.machine_with_state()? {
            errln!("{name} is left out, since only {machine} has its UEFI variables or its TPM");
            return Ok(None);
        }
        let mut files = managed.vm.files;
        files.retain(|file| file.role == Role::Disk);
        if *kind == Routine::Replication {
            files.retain(|file| !is_left_out(file).unwrap_or(false));
        }
        return Ok(Some(files));
    };
    let config = proxmox::read_config(vmid)?;
    if let Some(task) = Config(&config).reserved_for() {
        errln!("{name} is left out, since lunfs is {task}");
        return Ok(None);
    }
    if Config(&config).tested(vmid).is_some() {
        return Ok(None);
    }
    let mut files = proxmox::files(&config)?;
    files.retain(|file| file.role != Role::Medium && !file.is_excluded);
    Ok(Some(files))
}

/// The names that the VMs of these domains have now, which other machines may have changed.
fn current_names(domains: Vec<String>) -> Result<Vec<String>> {
    let registry = Registry::open()?;
    let current = |name: String| match copies::store(&registry, &Domain::named(&name)) {
        Ok(Some((entry, Standing::Outdated))) => entry.record.vm.name,
        // The work on that VM reports an error.
        _ => name,
    };
    Ok(domains.into_iter().map(current).collect())
}

/// Why the stopped VM with these drives is left out, if so. It may have no record that tells.
fn why_left_out(name: &str, drives: &[File]) -> Result<Option<&'static str>> {
    let mut is_standby = true;
    let mut is_written = false;
    for drive in drives {
        let (disk, _) = series::find(&drive.find()?)?;
        is_standby &= disk.history()?.role.is_some_and(|role| role.kind == RoleKind::Replica);
        // A shared disk may have other writers than its VM.
        let found = disk.call(request::Disk { path: disk.path(), space: false })?;
        is_written |= found.writer.is_some() && !found.multi_writer;
    }
    if is_standby {
        return Ok(Some("its disks are replicas"));
    }
    let is_elsewhere = is_written
        && proxmox::vmid_in(name).is_none()
        && !Libvirt.list(true)?.iter().any(|running| running == name);
    Ok(if is_elsewhere { Some("it runs on another machine") } else { None })
}

/// Whether a run over all VMs works on this one. After an error it does, and fails for that VM.
fn is_due(name: &str, kind: &Routine, may_be_stopped: bool) -> bool {
    let Ok(drives) = drives_of(name, kind) else { return true };
    let Some(mut drives) = drives else { return false };
    drives.retain(belongs_on_volume);
    if drives.is_empty() {
        errln!("{name} has no disk on a lunfs volume, and is left out");
        return false;
    }
    if may_be_stopped && let Ok(Some(why)) = why_left_out(name, &drives) {
        errln!("{name} is left out, since {why}");
        return false;
    }
    true
}

/// The records of the VMs that exist.
pub(crate) fn live_records() -> Result<Vec<Entry>> {
    let (mut all, _) = Registry::open()?.all()?;
    all.retain(|entry| entry.record.phase == Phase::Ready && entry.record.is_live());
    Ok(all)
}

/// That machine can freeze it.
fn runs_on_peer(entry: &Entry) -> bool {
    entry.record.vm.is_running
        && entry.is_of_peer()
        && !Domain::named(&entry.record.vm.name).is_running()
}

/// Whether the record of a VM leaves its routine to another machine or site, or to none.
pub(crate) fn is_skipped(entry: &Entry, kind: &Routine) -> bool {
    let record = &entry.record;
    if !record.needs_protection() {
        return true;
    }
    match kind {
        Routine::Backup => record.is_excluded || runs_on_peer(entry),
        _ => entry.is_of_peer() && !Domain::named(&record.vm.name).is_running(),
    }
}

/// The VMs that this machine can work on although its manager may lack them.
fn of_other_machines(records: &[Entry], kind: &Routine, is_node: bool) -> Vec<String> {
    let mut names = Vec::new();
    for entry @ Entry { record, .. } in records {
        let name = &record.vm.name;
        let is_reachable = match proxmox::vmid_in(name) {
            Some(_) => is_node && !entry.is_own() && !entry.is_of_peer(),
            None => true,
        };
        let is_unique = records.iter().filter(|other| other.record.vm.name == *name).count() == 1;
        if is_reachable && is_unique && !is_skipped(entry, kind) {
            names.push(name.clone());
        }
    }
    names
}

impl Subject {
    fn of_disks(disks: Vec<PathBuf>) -> Subject {
        let absolute = |_| location::absolute(&resolve::name(&disks[0]));
        let name = series::find(&disks[0]).map_or_else(absolute, |(_, name)| name);
        Subject { name, contents: Contents::Disks(disks) }
    }

    /// If it is a VM that any machine may take: the name of this one on its volume.
    pub fn host_if_shared(&self) -> Option<String> {
        let Contents::Vm(Some(uuid), _) = &self.contents else { return None };
        let entry = Registry::open().ok()?.find(uuid).ok()??;
        let is_bound = match proxmox::vmid_in(&self.name) {
            Some(_) => entry.is_own(),
            None => Domain::named(&self.name).is_running(),
        };
        if is_bound { None } else { Some(entry.volume.host) }
    }

    /// Finds its disks.
    pub fn source(&self) -> Result<Source> {
        match &self.contents {
            Contents::Disks(disks) => Source::of_disks(disks),
            Contents::Vm(_, Routine::Backup) => Source::for_backup(&self.name),
            Contents::Vm(..) => Source::of_vm(&self.name),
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
        let is_excepted = |name: &String| {
            let id = proxmox::vmid_in(name).map(|vmid| vmid.to_string());
            selection.except.iter().any(|other| other == name || Some(other) == id.as_ref())
        };
        let kind = self.kind.clone();
        let is_listing = selection.running_domains || selection.all_vms;
        let mut records = Vec::new();
        if is_listing {
            // A VM that is missing for that reason becomes overdue.
            records = live_records().inspect_err(|why| errln!("{why:#}")).unwrap_or_default();
        }
        let is_wanted = |name: &String| {
            let mut own = records.iter().filter(|entry| entry.record.vm.name == *name).peekable();
            let is_skipped = own.peek().is_some() && own.all(|entry| is_skipped(entry, &kind));
            !is_excepted(name) && !is_skipped && is_due(name, &kind, selection.all_vms)
        };
        let is_node = proxmox::is_node();
        if is_listing && (!is_node || libvirt::has_run()) {
            let listed = Libvirt.list(!selection.all_vms).and_then(current_names);
            let listed = listed.map(|found| names.extend(found.into_iter().filter(is_wanted)));
            self.add_list(RUNNING_DOMAINS.into(), listed.err().map(|why| format!("{why:#}")));
        }
        if selection.all_vms {
            let mut further = of_other_machines(&records, &kind, is_node);
            further.retain(|name| !names.contains(name));
            let is_wanted = |name: &String| match proxmox::vmid_in(name) {
                Some(_) => !is_excepted(name),
                None => is_wanted(name),
            };
            names.extend(further.into_iter().filter(is_wanted));
        }
        if is_listing && is_node {
            let listed = Proxmox.list(!selection.all_vms);
            let listed = listed.map(|found| names.extend(found.into_iter().filter(is_wanted)));
            self.add_list(PROXMOX_VMS.into(), listed.err().map(|why| format!("{why:#}")));
        }
        names.retain(|name| !is_excepted(name));
        let subject =
            |name: String| Subject { contents: Contents::Vm(owner_of(&name), kind.clone()), name };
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
            Contents::Vm(uuid, _) => uuid.clone().unwrap_or_default(),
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

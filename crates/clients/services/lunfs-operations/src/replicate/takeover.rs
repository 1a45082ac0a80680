//! Takes a VM over from a recovery point, under its lock.
//!
//! ```text
//! check -> tell its old site -> lock the replicas -> state -> define -> record -> promote -> start
//! ```
//!
//! Invariant: the VM gets its definition, its state and its record before its last disk is
//! promoted. Until then it cannot start, so a repeated command replaces nothing of a guest's.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_cli::vm_output::RecoveredVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{if_found, refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_disks::expected::{
    self, Expectations, Limit, REPLICA_AGE_MAX, backup_of, replication_of,
};
use lunfs_ha::vm_records;
use lunfs_mover::eviction::Contender;
use lunfs_mover::plan::{DEMOTED, digest};
use lunfs_mover::points::{self, Point, VmName};
use lunfs_mover::{promotion, traits};
use lunfs_rules::disk_state::Operation;
use lunfs_rules::residence::{Route, SentRecord};
use lunfs_sys::now_ms;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::copy::StatePaths;
use lunfs_vm::libvirt::state::{self, give_to_swtpm, tpm_as_file};
use lunfs_vm::libvirt::{TpmState, Xml};
use lunfs_vm::records::{Entry, Lock, Registry, owners};
use lunfs_vm::{Identity, NewVm, Role, existing, proxmox};

use super::answer;
use super::site::{Event, News};
use super::sites::{self, entry_of};
use crate::managed::{Access, Managed};
use crate::saved_vm::SavedVm;
use crate::stored::{Definition, FIREWALL, NVRAM, TPM};
use crate::vm_files::identity_of;
use crate::{placement, power, upkeep};

/// It outlasts another failover of the VM, with its start.
const LOCK_TIMEOUT: Duration = Duration::from_secs(600);
/// The names that are tried for a new file of state.
const NAMES_MAX: u32 = 100;

/// A recovery point of a VM, with all its disks.
pub struct Takeover {
    /// Its record.
    pub point: Point,
    /// Its disks, in the order of that.
    pub disks: Vec<Disk>,
    /// Its VM.
    pub vm: SavedVm,
    /// The name of that.
    pub name: VmName,
}

/// Why a VM is taken over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// Its site has given it up.
    Switch,
    /// Its site is said to be lost.
    Failover {
        /// Replicas with known damage are used too.
        accepts_damage: bool,
    },
}

/// Takes the lock of a VM that has these replicas.
pub fn lock(registry: &Registry, vm: &VmName, replicas: &[Disk]) -> Result<Lock> {
    answer::lock(registry, vm, replicas, LOCK_TIMEOUT)
}

/// The records of the other VMs that have the name of this one.
fn namesakes(registry: &Registry, vm: &VmName) -> Result<Vec<Entry>> {
    let (mut all, _) = registry.all()?;
    all.retain(|Entry { record, .. }| {
        record.is_live() && record.vm.name == vm.name && Some(&record.vm.uuid) != vm.uuid.as_ref()
    });
    Ok(all)
}

/// Whether a namesake only stands for a VM of another site, and can get another name.
fn can_make_room(entry: &Entry) -> bool {
    !entry.record.residence.is_here() && !entry.runs() && !entry.record.definition.is_empty()
}

/// Whether another VM of this site has the name of this one, and would keep it.
pub fn has_rival(registry: &Registry, vm: &VmName) -> Result<bool> {
    Ok(!namesakes(registry, vm)?.iter().all(can_make_room))
}

/// Gives Proxmox VE the rules of a VM's firewall.
pub fn install_firewall(definition: &Definition) -> Result<()> {
    let Some(vmid) = definition.vmid else { return Ok(()) };
    let path = proxmox::firewall_path(vmid);
    let rules = definition.files.get(FIREWALL);
    // The VM may have lost the rules that it had at this site.
    if rules.is_some() || Path::new(&path).try_exists()? {
        fs::create_dir_all(Path::new(&path).with_file_name(""))?;
        placement::replace(&path, rules.map_or(&[], |rules| rules))?;
    }
    Ok(())
}

/// What a user is told of a point with these disks.
pub fn row_of(point: &Point, disks: &[Disk]) -> Result<RecoveredVm> {
    let VmName { name, uuid } = point.vm.clone().unwrap_or_default();
    let as_of_ms = disks[0].version(&point.snapshot)?.created_ms();
    Ok(RecoveredVm {
        name,
        uuid,
        point: Some(point.number),
        snapshot: Some(point.snapshot.clone()),
        as_of_ms: Some(as_of_ms),
        disks: disks.iter().map(Disk::shown).collect(),
        lacks: point.lacks.clone(),
        ..RecoveredVm::default()
    })
}

impl Takeover {
    /// The point that these disks have of a snapshot.
    pub fn of(disks: Vec<Disk>, snapshot: &str) -> Result<Takeover> {
        let first = disks.first().context("the request names no replica")?;
        let point = points::of(first, snapshot)?;
        let point = point.with_context(|| format!("{snapshot} is no recovery point here"))?;
        for (index, disk) in disks.iter().enumerate() {
            disk.version(snapshot)?;
            let is_own = |own: Point| own.id == point.id && own.index == index;
            require!(
                points::of(disk, snapshot)?.is_some_and(is_own) && disks.len() == point.disks.len(),
                Invalid,
                "its recovery point {} has other disks than {}",
                point.number,
                disk.shown()
            );
        }
        let vm = SavedVm::of_point(first, snapshot)?.context("its point has no definition")?;
        Ok(Takeover { name: vm.name()?, point, disks, vm })
    }

    /// What a user is told of it.
    pub fn row(&self) -> Result<RecoveredVm> {
        row_of(&self.point, &self.disks)
    }

    /// Whether it was sent after the VM with this record had left this site.
    pub fn is_later_than(&self, own: &Entry) -> bool {
        let residence = &own.record.residence;
        !residence.is_here()
            && self.vm.record.as_ref().is_some_and(|sent| sent.epoch >= residence.epoch)
    }

    /// The disks that are not promoted yet. Fails if this machine could not take the VM.
    fn check(&self, registry: &Registry, accepts_damage: bool) -> Result<Vec<Disk>> {
        let VmName { name, uuid } = &self.name;
        let snapshot = &self.point.snapshot;
        let mut replicas = Vec::new();
        for disk in &self.disks {
            if disk.history()?.role.is_none() {
                require!(
                    points::head(disk)?.as_ref() == Some(snapshot),
                    Invalid,
                    "{} was promoted from another snapshot; nothing was done: use `lunfs disk \
                     promote` for the other disks too",
                    disk.shown()
                );
                continue;
            }
            promotion::ensure_replica(disk)?;
            if !accepts_damage {
                disk.check_data(Operation::Promote, Some(snapshot))?;
            }
            replicas.push(disk.clone());
        }
        if let Some(own) = entry_of(registry, &self.name)? {
            require!(
                !own.runs() || own.is_own(),
                Busy,
                "it runs on {}; nothing was done",
                own.record.machine
            );
        }
        for Entry { record, .. } in
            namesakes(registry, &self.name)?.iter().filter(|it| can_make_room(it))
        {
            let aside = format!("{name}-{}", &digest(&record.vm.uuid)[..8]);
            upkeep::rename(registry, &record.vm, &aside)?;
            errln!("{name}: an earlier VM of this name, which has left this site, is {aside} now");
        }
        lunfs_vm::ensure_installable(registry, name, uuid.as_deref())?;
        Ok(replicas)
    }

    /// Fails unless a switch could take the VM over, and it could then start.
    pub fn ensure_startable(&self, registry: &Registry) -> Result<()> {
        let replicas = self.check(registry, false)?;
        require!(!replicas.is_empty(), Invalid, "all its disks are promoted; nothing was done");
        let lacks = self.point.lacks.join(", ");
        require!(lacks.is_empty(), NotFound, "it could not start here without {lacks}");
        Ok(())
    }

    /// The way to the site that has had the VM, if that is known.
    fn way_back(&self, registry: &Registry, own: Option<&Entry>) -> Option<Route> {
        let sent = self.vm.record.as_ref()?;
        if registry.volumes.iter().all(|volume| volume.identity != sent.volume) {
            // No command that another site has chosen runs here.
            return sent.back.clone().map(|route| Route { ssh: "ssh".into(), ..route });
        }
        // This site has sent the point itself.
        let residence = &own?.record.residence;
        residence.to_tell().find(|route| Some(&route.to) == residence.elsewhere.as_ref()).cloned()
    }

    /// Tells that site, so that it does not start the VM. Fails only if it says that it uses it.
    fn announce(&self, registry: &Registry, back: &Route) -> Result<()> {
        let epoch = self.vm.record.as_ref().map_or(0, |sent| sent.epoch).saturating_add(1);
        let site = sites::own_site(registry, &self.disks[0])?.to_string();
        let news = News { vm: self.name.clone(), event: Event::Arrives, epoch, site };
        match sites::ask(back, Vec::new(), news) {
            Ok(reply) if reply.is_in_use => refuse!(
                Busy,
                "its site {} is up and uses it; nothing was done. `lunfs vm switch` there moves it \
                 without a loss",
                back.to
            ),
            Ok(_) => {}
            Err(why) => errln!("{}: its site counts as lost: {why:#}", self.name.name),
        }
        Ok(())
    }

    /// The file for its UEFI variables or its TPM: the one that it has had beside these disks, or
    /// else a new one.
    fn state_path(&self, own: Option<&Entry>, role: Role) -> Result<PathBuf> {
        let mut candidates = Vec::new();
        if let Some(Entry { record, .. }) = own {
            let xml = Xml::parse(&record.definition)?;
            let is_file = role != Role::Tpm || xml.tpm_state() == Some(TpmState::File);
            for file in xml.files().iter().filter(|file| file.role == role && is_file) {
                let device = file.on_volume()?.map(|found| found.mount.device);
                if self.disks.iter().any(|disk| Some(disk.mount.device) == device) {
                    candidates.extend(file.existing()?);
                }
            }
        }
        let known = candidates.len();
        let end = if role == Role::Tpm { "tpm" } else { "nvram" };
        for number in 1..NAMES_MAX {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            let name = format!("{}{suffix}.{end}", self.name.name.replace('/', "_"));
            candidates.push(decode(&self.disks[0].sibling(name).shown()).into());
        }
        for (index, path) in candidates.into_iter().enumerate() {
            let Some(real) = existing(&path)? else {
                if path.is_symlink() {
                    continue;
                }
                return Ok(path);
            };
            let owner = owners::of(&real)?;
            if owner.map_or(index < known, |owner| Some(owner) == self.name.uuid) {
                return Ok(real);
            }
        }
        refuse!(Exists, "all names for its state are taken beside {}", self.disks[0].shown())
    }

    /// Removes the state that the VM has had here. A copy stays if disks here may need that: they
    /// have writes that were never sent, or the VM has not left them.
    fn retire_state(&self, own: Option<&Entry>, path: &Path, new: &[u8]) -> Result<()> {
        let Some(old) = if_found(fs::read(path))?.filter(|old| old != new) else { return Ok(()) };
        let mut names = Vec::new();
        for disk in &self.disks {
            let mut all = disk.history()?.versions.into_iter().map(|version| version.name);
            names.extend(all.rfind(|name| name.starts_with(DEMOTED)));
        }
        names.truncate(1);
        if own.is_some_and(|entry| entry.record.residence.is_here()) {
            names.push(format!("{DEMOTED}{}", now_ms()));
        }
        for copy in names.iter().map(|name| path.with_added_extension(name)) {
            if state::create(&copy, &old, None, None)? {
                errln!("{} has its state at this site until now", encode(copy));
                break;
            }
        }
        Ok(fs::remove_file(path)?)
    }

    /// Writes its state, and returns its definition. Only if it `cannot_have_run`, that replaces
    /// the state that it has had here.
    fn write_state(&self, own: Option<&Entry>, cannot_have_run: bool) -> Result<String> {
        let mut paths = StatePaths::default();
        let files = &self.vm.definition.files;
        let mut wanted = Vec::new();
        if self.vm.definition.vmid.is_none() {
            wanted.extend(files.get(NVRAM).map(|bytes| (Role::Variables, bytes.clone())));
            let is_local =
                matches!(Xml::parse(self.vm.text()?)?.tpm_state(), Some(TpmState::Local(_)));
            if let (Some(bytes), false) = (files.get(TPM), is_local) {
                wanted.push((Role::Tpm, tpm_as_file(bytes)?));
            }
        }
        for (role, bytes) in wanted {
            let path = self.state_path(own, role)?;
            if cannot_have_run {
                self.retire_state(own, &path, &bytes)?;
            }
            // libvirt may be set to change no owners.
            let owner = self.disks[0].entry().metadata()?.uid();
            state::create(&path, &bytes, Some(owner), self.name.uuid.as_deref())?;
            if role == Role::Tpm {
                give_to_swtpm(&path)?;
                paths.tpm = Some(encode(path));
            } else {
                paths.variables = Some(encode(path));
            }
        }
        let text = self.vm.on(&self.disks, paths, &self.point.snapshot)?;
        if let (Some(bytes), None) = (files.get(TPM), self.vm.definition.vmid)
            && let Some(TpmState::Local(path)) = Xml::parse(&text)?.tpm_state()
            && (cannot_have_run || !Path::new(&path).try_exists()?)
        {
            self.retire_state(own, path.as_ref(), bytes)?;
            placement::replace_tpm(&text, &self.vm.definition)?;
        }
        // Before the VM: after a crash in between, it does not start unprotected.
        install_firewall(&self.vm.definition)?;
        Ok(text)
    }

    /// The definition that a failover of 0.7.0 has written. It names state that may be later than
    /// that of the point.
    fn promoted_definition(&self) -> Result<Option<String>> {
        let hash = digest(self.name.uuid.as_deref().unwrap_or(""));
        let file = self.disks[0].sibling(format!("{}.promoted-{}.xml", self.name.name, &hash[..8]));
        Ok(if_found(fs::read_to_string(file.entry()))?)
    }

    /// Gives the record of the VM what it had at its old site.
    fn note_arrival(&self, registry: &Registry, back: Option<&Route>) -> Result<()> {
        let unknown = SentRecord { should_run: true, ..SentRecord::default() };
        let sent = self.vm.record.as_ref().unwrap_or(&unknown);
        if self.vm.definition.vmid.is_some() {
            // The timer reports what this fails to store.
            drop(lunfs_vm::records::upkeep::publish(registry));
        }
        let Some(entry) = entry_of(registry, &self.name)? else { return Ok(()) };
        let mut excluded = Vec::new();
        if !sent.excluded_drives.is_empty() {
            let managed = Managed::open(&self.name.name, Access::Read)?;
            let drives =
                managed.files().filter(|file| sent.excluded_drives.contains(&file.label()));
            excluded.extend(drives.map(|drive| (drive.label(), identity_of(&managed.vm, drive))));
        }
        let arrive = |Entry { volume, record }: &mut Entry| {
            record.residence.arrive(sent, back.cloned(), &volume.incarnations);
            record.should_run = false;
            if self.vm.record.is_some() {
                record.is_excluded = sent.is_excluded;
                record.excluded_drives = excluded.iter().cloned().collect();
            }
            Ok(())
        };
        let Some((entry, ())) = registry.update(&entry.record.vm.uuid, arrive)? else {
            return Ok(());
        };
        expected::warn(expect(&entry, sent));
        Ok(())
    }

    /// Takes the VM over. If all its disks are promoted, it only gets what it lacks.
    pub fn run(&self, registry: &Registry, lock: &Lock, occasion: Occasion) -> Result<RecoveredVm> {
        let name = &self.name.name;
        let snapshot = &self.point.snapshot;
        let accepts_damage = occasion == Occasion::Failover { accepts_damage: true };
        let replicas = self.check(registry, accepts_damage)?;
        let own = entry_of(registry, &self.name)?;
        let has_left = own.as_ref().is_some_and(|entry| !entry.record.residence.is_here());
        let back = self.way_back(registry, own.as_ref());
        if let (Some(back), false) = (&back, occasion == Occasion::Switch) {
            self.announce(registry, back)?;
        }
        let define = || {
            if let Some(Entry { record, .. }) = own.as_ref().filter(|it| it.record.vm.name != *name)
            {
                upkeep::rename(registry, &record.vm, name)?;
            }
            let earlier = if replicas.is_empty() { self.promoted_definition()? } else { None };
            let definition = match earlier {
                Some(text) => text,
                None => self.write_state(own.as_ref(), !replicas.is_empty() || has_left)?,
            };
            let new = NewVm { name: name.clone(), definition, ..NewVm::default() };
            lunfs_vm::install(&new, Identity::Same, Some(lock))?;
            vm_records::mark(registry, self.name.uuid.as_deref().unwrap_or_default())?;
            power::redefine(name)?;
            self.note_arrival(registry, back.as_ref())?;
            Ok(new.definition)
        };
        let text = Contender::Promotion.holding(&replicas, define)?;
        for replica in &replicas {
            promotion::promote(replica, Some(snapshot), accepts_damage)
                .context("it cannot start until all its disks are promoted: repeat the command")?;
            lunfs_disks::expected::forget_replica(replica);
        }
        for disk in &replicas {
            traits::allocate(disk, false).inspect(|warning| errln!("{}: {warning}", disk.shown()));
        }
        let unsent = self.vm.unsent(&text, &self.disks)?;
        Ok(RecoveredVm { lacks: self.vm.lacks(&text)?, unsent, ..self.row()? })
    }
}

/// Expects of this site what was expected of the old one.
fn expect(Entry { volume, record }: &Entry, sent: &SentRecord) -> Result<()> {
    let mount = || Some(volume.mount.clone());
    let mut lists = Expectations::read();
    if let Some(age) = sent.backup_age_ms.map(Duration::from_millis) {
        lists.expect(&backup_of(&record.vm, ""), Limit::Default(age), &mount)?;
    }
    let Some(back) = &record.residence.back else { return Ok(()) };
    let age = sent.replica_age_ms.map_or(REPLICA_AGE_MAX, Duration::from_millis);
    lists.expect(&replication_of(&record.vm, &back.to), Limit::Default(age), &mount)
}

/// Puts a VM under the HA that it has had. Without an agent, nothing would start or stop it then.
fn restore_ha(registry: &Registry, entry: &Entry) -> Result<()> {
    let name = &entry.record.vm.name;
    let Some(settings) = entry.record.residence.awaits_ha else { return Ok(()) };
    if proxmox::vmid_in(name).is_none() && !vm_records::has_agent(registry)? {
        errln!("{name} has had HA. Once an agent runs at this site, repeat `lunfs vm failover`");
        return Ok(());
    }
    power::restore_ha(name, settings).context("it is not under HA")?;
    sites::change(registry, entry, |residence| residence.awaits_ha = None)
}

/// Completes a VM that this site has taken over, and starts it unless it runs. The caller holds its
/// lock.
pub fn bring_up(registry: &Registry, vm: &VmName, starts: bool) -> Result<()> {
    let Some(entry) = entry_of(registry, vm)? else {
        let is_due = starts && lunfs_vm::manager_of(&vm.name).is_off(&vm.name)?;
        return if is_due { power::start(&vm.name) } else { Ok(()) };
    };
    let name = &entry.record.vm.name;
    // The VM matters more than its HA.
    let restored =
        if entry.runs() && entry.is_of_peer() { Ok(()) } else { restore_ha(registry, &entry) };
    if !starts || entry.runs() {
        return restored;
    }
    let mut managed = Managed::open(name, Access::Read)?;
    managed.ensure_state_is_here()?;
    if managed.entry.as_ref().is_some_and(|now| now.record.is_under_ha()) {
        vm_records::mark(registry, managed.uuid())?;
    } else {
        managed.fetch()?;
    }
    power::start(name).context("it has not started")?;
    sites::change(registry, &entry, |residence| residence.awaits_start = false)?;
    restored
}

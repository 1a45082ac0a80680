//! `lunfs vm delete`: removes a stopped domain with what only it uses.
//!
//! ```text
//! plan -> confirm -> plan again -> leave HA -> files -> expectations -> undefine -> record
//! ```
//!
//! Invariants:
//! - It deletes no file that its plan has not listed, and none that another VM is known to use.
//! - The record goes last, so a command that was interrupted can be repeated.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_api::watchlist::{Routine, Subject};
use lunfs_cli::vm::DeleteVm;
use lunfs_cli::vm_output::{DeletedVm, KeptFile};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, refuse, require};
use lunfs_client::terminal::out::{self, outln};
use lunfs_disks::backing::{self, Change};
use lunfs_disks::expected::Expectations;
use lunfs_ha::admin::workloads;
use lunfs_mover::plan::DEMOTED;
use lunfs_paths::resolve;
use lunfs_rules::advice;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::now_ms;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::{TpmState, Xml};
use lunfs_vm::proxmox::Task;
use lunfs_vm::records::{Entry, Lock, owners, upkeep};
use lunfs_vm::{Attachment, File, Role, existing};

use crate::managed::{Access, Managed, Others};
use crate::vm_files::is_shared;

/// A larger file is no definition.
const DEFINITION_MAX: u64 = 1 << 20;

/// Why a file stays. `None`: it is deleted. Fails if it should be, and cannot be now.
fn why_kept(file: &File, path: &Path, users: &Others) -> Result<Option<String>> {
    if let Some(user) = users.user_of(path)? {
        return Ok(Some(format!("{user} uses it")));
    }
    if !file.is_written && !file.role.is_state() {
        return Ok(Some("the VM only reads it".into()));
    }
    if file.on_volume()?.is_none() {
        let is_state = file.role.is_state() && path.is_file();
        return Ok((!is_state).then(|| "it is on no volume".into()));
    }
    if file.path().is_none() {
        return Ok(Some("it has an export that you have set up".into()));
    }
    // A user who owns the directory may have put a link there.
    resolve::file_to_change(&lunfs_paths::series::real(&file.find()?)?)?;
    let disk = Disk::named(path)?;
    let history = disk.find_history()?;
    if let Some(role) = history.as_ref().and_then(|history| history.role.as_ref()) {
        return Ok(Some(format!("its role is {}", role.kind)));
    }
    if is_shared(&disk)? {
        return Ok(Some("it is shared".into()));
    }
    match backing::ensure_unneeded(&disk, Change::Removal) {
        Err(why) if failure_of(&why).kind == ErrorKind::Busy => {
            return Ok(Some("a qcow2 image beside it needs it".into()));
        }
        checked => checked?,
    }
    // For a plain file, that is the only question about its users.
    let operation = if history.is_some() { Operation::Delete } else { Operation::Start };
    disk.check(operation).map(|()| None)
}

/// Whether a file is a definition of the VM. One that cannot be read as that is none.
fn is_definition_of(managed: &Managed, path: &Path) -> bool {
    let is_small = |found: fs::Metadata| found.is_file() && found.len() < DEFINITION_MAX;
    if !path.symlink_metadata().is_ok_and(is_small) {
        return false;
    }
    let uuid = fs::read_to_string(path).ok().and_then(|text| Some(Xml::parse(&text).ok()?.uuid()));
    uuid.is_some() && uuid == managed.vm.uuid
}

/// The copies of its definition and its state that imports, restores and failovers have written
/// beside its disks, and replication until 0.7.0.
fn stored_copies(managed: &Managed, others: &Others) -> Result<Vec<String>> {
    let mut dirs = BTreeSet::new();
    for (_, disk) in managed.drives()?.iter().filter(|(file, _)| file.is_written) {
        dirs.insert(PathBuf::from(decode(&disk.shown())).with_file_name(""));
    }
    let mut of_state = Vec::new();
    for file in managed.files().filter(|file| file.role.is_state()) {
        of_state.extend(file.existing()?.map(|real| format!("{}.{DEMOTED}", encode(real))));
    }
    let mut all = Vec::new();
    for dir in dirs {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            let stem = encode(path.file_stem().unwrap_or_default());
            let kind = stem.rsplit_once('.').map_or("", |(_, kind)| kind);
            let has_state = ["replica", "test"].contains(&kind) || kind.starts_with("promoted-");
            let is_named = has_state || stem == managed.vm.name || dir.ends_with(decode(&stem));
            let is_state = path.extension().is_some_and(|end| end == "nvram" || end == "tpm");
            // A command that was killed has left it.
            let is_left =
                is_state && path.is_file() && owners::of(&path)?.as_deref() == Some(managed.uuid());
            if is_left || of_state.iter().any(|start| encode(&path).starts_with(start)) {
                all.push(path);
            } else if is_named
                && path.extension() == Some("xml".as_ref())
                && is_definition_of(managed, &path)
            {
                if has_state {
                    all.extend(["nvram", "tpm"].map(|end| path.with_extension(end)));
                }
                all.push(path);
            }
        }
    }
    let mut unused = Vec::new();
    for path in all {
        if path.symlink_metadata().is_ok_and(|it| it.is_file()) && others.user_of(&path)?.is_none()
        {
            unused.push(encode(path));
        }
    }
    Ok(unused)
}

/// The routines that are expected of a VM, also under a former name.
fn expected(managed: &Managed, lists: &Expectations) -> Vec<Subject> {
    let all = lists.lists().iter().flat_map(|(_, list)| &list.expected).map(|found| &found.subject);
    let is_own = |subject: &&Subject| match subject.uuid.is_empty() {
        true => subject.name == managed.vm.name,
        false => subject.uuid == managed.uuid(),
    };
    let routines = all.filter(|it| matches!(it.kind, Routine::Backup | Routine::Replication));
    routines.filter(is_own).cloned().collect()
}

fn plan(managed: &Managed) -> Result<DeletedVm> {
    managed.ensure_stopped()?;
    managed.ensure_not_elsewhere()?;
    let others = managed.others()?;
    let mut machines = others.copies();
    machines.retain(|host| managed.entry.iter().all(|entry| entry.volume.host != *host));
    let mut plan = DeletedVm {
        name: managed.vm.name.clone(),
        ha: managed.ha.is_some(),
        expected: expected(managed, &Expectations::read()),
        machines: machines.into_iter().collect(),
        ..DeletedVm::default()
    };
    let mut files = Vec::from_iter(managed.files().filter(|file| file.role != Role::Other));
    files.sort_by_key(|file| file.role.is_state());
    // A disk that is encrypted with the keys of the TPM would be lost with those.
    let mut needs_state = None;
    for file in files {
        let (path, why) = match (file.existing()?, &file.attachment) {
            (Some(path), _) => {
                let why = why_kept(file, &path, &others).with_context(|| encode(&path))?;
                (encode(path), why)
            }
            (None, Attachment::Device(name)) => (name.clone(), Some("it is no file".into())),
            (None, _) => continue,
        };
        if file.is_written && why.is_some() {
            needs_state = Some(format!("the guest on {path} may need it"));
        }
        match why.or(needs_state.clone().filter(|_| file.role.is_state())) {
            Some(why) => plan.kept.push(KeptFile { path, why }),
            None => plan.files.push(path),
        }
    }
    for disk in managed.former_disks()? {
        plan.kept.push(KeptFile { path: disk.shown(), why: "a restore has replaced it".into() });
    }
    for path in stored_copies(managed, &others)? {
        match needs_state.clone() {
            _ if plan.kept.iter().any(|kept| kept.path == path) => {}
            Some(why) => plan.kept.push(KeptFile { path, why }),
            None => plan.files.push(path),
        }
    }
    // A domain may name a file twice.
    plan.files.retain(|path| plan.kept.iter().all(|kept| kept.path != *path));
    plan.files.sort();
    plan.files.dedup();
    Ok(plan)
}

fn describe(plan: &DeletedVm) -> Vec<String> {
    let mut lines = vec![format!("delete  the VM {}", plan.name)];
    lines.extend(
        plan.files.iter().map(|path| format!("delete  {path}, with its snapshots if it has any")),
    );
    lines.extend(plan.ha.then(|| "delete  its entry in HA".into()));
    lines.extend(
        plan.expected
            .iter()
            .map(|subject| format!("delete  the expectation of its {}", subject.kind)),
    );
    lines.extend(plan.kept.iter().map(|KeptFile { path, why }| format!("keep    {path}: {why}")));
    lines
        .extend(plan.machines.iter().map(|machine| format!("delete  its definition on {machine}")));
    lines.push("keep    its backups and its replicas".into());
    lines
}

fn carry_out(managed: &Managed, plan: &DeletedVm) -> Result<()> {
    let name = &plan.name;
    // First: after a crash in between, no agent starts a VM that lacks files.
    managed.ha.iter().try_for_each(|site| workloads::remove(site, name).map(drop))?;
    // Disks first: a guest that has started meanwhile has them open, and so keeps its state too.
    let mut paths = Vec::from_iter(plan.files.iter().map(|path| PathBuf::from(decode(path))));
    let is_state = |path: &PathBuf| {
        let mut state = managed.files().filter(|file| file.role.is_state());
        state.any(|file| file.existing().is_ok_and(|found| found.as_ref() == Some(path)))
    };
    // libvirt would delete all that is in a directory of a TPM, also files that are not its state.
    let keeps_tpm = match Xml::parse(&managed.vm.definition)?.tpm_state() {
        Some(TpmState::Local(path)) => {
            existing(path.as_ref())?.is_some_and(|real| !paths.contains(&real))
        }
        other => other.is_some(),
    };
    paths.sort_by_cached_key(is_state);
    for path in &paths {
        upkeep::delete_file(path).with_context(|| format!("cannot delete {}", encode(path)))?;
    }
    let mut lists = Expectations::read();
    plan.expected.iter().try_for_each(|subject| lists.forget_exactly(subject))?;
    managed.copy()?.iter().try_for_each(|copy| copy.undefine(keeps_tpm))?;
    upkeep::remove_own_directories(name, &paths);
    let Some(entry) = &managed.entry else { return Ok(()) };
    owners::release(managed.uuid(), &entry.record.vm.exclusive)?;
    // Last: after a crash before this, the record still leads to the rest.
    let end = |entry: &mut Entry| {
        entry.record.delete(now_ms());
        entry.record.copies.extend(plan.machines.iter().cloned());
        Ok(())
    };
    managed.registry.update(managed.uuid(), end).map(drop)
}

/// Deletes a VM all of whose files are accepted by `is_own`. Returns those.
pub(super) fn without_asking(vm: &str, is_own: impl Fn(&str) -> bool) -> Result<Vec<String>> {
    let managed = Managed::for_task(vm, Task::Delete, Access::Change)?;
    let plan = plan(&managed)?;
    if let Some(path) = plan.files.iter().find(|path| !is_own(path)) {
        refuse!(
            Invalid,
            "it has got {path} since; {} asks first",
            advice!("lunfs vm delete {}", vm)
        );
    }
    carry_out(&managed, &plan).map(|()| plan.files)
}

/// Runs the command.
pub fn run(DeleteVm { vm, consent }: &DeleteVm, json: bool) -> Result<()> {
    let untouched = || format!("{vm} was not deleted");
    let open = || Managed::for_task(vm, Task::Delete, Access::Change);
    let mut managed = open()?;
    let mut listed = plan(&managed).with_context(untouched)?;
    if !json {
        describe(&listed).iter().for_each(|line| outln!("{line}"));
    }
    if !consent.yes {
        // A person may take any time to answer.
        managed.lock = Ok(Lock::default());
    }
    if consent.is_given(&format!("Delete {vm}?"))? {
        if !consent.yes {
            managed = open()?;
            let now = plan(&managed).with_context(untouched)?;
            require!(now.files == listed.files, Busy, "{vm} has just changed; nothing was done");
        }
        carry_out(&managed, &listed)
            .with_context(|| format!("{vm} may be partly deleted; repeat the command"))?;
        listed.deleted = true;
        if !json {
            outln!("{vm} is deleted");
        }
    }
    if json {
        out::json(listed);
    }
    Ok(())
}

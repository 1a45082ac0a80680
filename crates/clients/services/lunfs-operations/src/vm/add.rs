//! `lunfs vm add`: gives a VM to this machine, with exports and with its state on a volume.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_cli::vm::Add;
use lunfs_cli::vm_output::AddedVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::RAW_XATTR;
use lunfs_rules::advice;
use lunfs_rules::disk_state::Operation;
use lunfs_vm::libvirt::{self, Domain, Xml};
use lunfs_vm::proxmox::Task;
use lunfs_vm::records::census::Everyone;
use lunfs_vm::records::{Entry, copies, owners, upkeep};
use lunfs_vm::{File, summary};

use crate::managed::{Access, Managed, has_local_state};
use crate::power;

/// Turns the raw images that a stopped domain writes into disks. A plain file has no snapshots and
/// no backups, but it works, so a failure is a warning.
fn convert_images(managed: &Managed, drives: &[(&File, Disk)]) -> Result<()> {
    let raw = Xml::parse(&managed.vm.definition)?.raw_targets();
    for (file, disk) in drives.iter().filter(|(file, _)| file.is_written) {
        // Its guest may have written a header, which backups would otherwise believe.
        if raw.contains(&file.key) && !disk.is_raw()? {
            disk.set_xattr(RAW_XATTR, Some(b"1"))?;
        }
        if disk.find_history()?.is_some() {
            continue;
        }
        let convert = || {
            require!(raw.contains(&file.key), Unsupported, "it is not raw");
            require!(!managed.is_running(), Busy, "the VM runs");
            disk.call(request::AdoptDisk { path: disk.path(), raw: true })
        };
        if let Err(why) = convert() {
            errln!("{} stays a plain file, without snapshots and backups: {why:#}", disk.shown());
        }
    }
    Ok(())
}

/// Takes from other users what a domain writes on volumes.
fn close_files(managed: &Managed) -> Result<()> {
    for file in managed.files().filter(|file| file.is_written || file.role.is_state()) {
        let Some(path) = file.existing()? else { continue };
        let mode = path.metadata()?.mode();
        if mode & 0o007 != 0 && file.on_volume()?.is_some() {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode & 0o7770))
                .with_context(|| format!("cannot close {} to other users", path.display()))?;
        }
    }
    Ok(())
}

/// Fails if another VM writes one of its disks or its state, as the original of a copy does that
/// virt-clone has made of a domain with exports.
fn ensure_sole_writer(Managed { registry, vm, .. }: &Managed) -> Result<()> {
    let own = summary::of_xml(&vm.definition)?;
    let files = owners::unclaimed(&own)?;
    if files.is_empty() {
        return Ok(());
    }
    // What this fails to store is still in libvirt's files.
    drop(upkeep::publish(registry));
    owners::ensure_free(&Everyone::read(registry)?, &own, &files)
}

/// Makes this machine that of the VM, and its definition the stored one.
fn store(managed: &Managed, last_ran_here: bool) -> Result<()> {
    let domain = Domain::named(&managed.vm.name);
    owners::take(&summary::of_xml(&domain.config()?.context("it was just undefined")?)?)?;
    copies::take(&managed.registry, &domain)?;
    let note = |Entry { volume, record }: &mut Entry| {
        record.move_to(&volume.host);
        if last_ran_here {
            record.has_run = true;
            if managed.ha.is_none() {
                record.ha_volume = None;
            }
        }
        Ok(())
    };
    managed.registry.update(&domain.uuid, note).map(drop)
}

/// Runs the command.
pub fn run(options: &Add, json: bool) -> Result<()> {
    let Add { vm, attachment, ha, last_ran_here, take_disks } = options;
    let access = if *last_ran_here { Access::Override } else { Access::Change };
    let mut managed = Managed::for_task(vm, Task::Add, access)?;
    managed.ensure_not_elsewhere()?;
    if !take_disks {
        ensure_sole_writer(&managed).context("nothing was done")?;
    }
    if !last_ran_here {
        managed.ensure_current_state().context("nothing was done")?;
    }
    managed.fetch()?;
    let name = &managed.vm.name;
    let drives = managed.drives()?;
    require!(
        !drives.is_empty(),
        Invalid,
        "{name} has no disk on a volume; nothing was done. Copy its disks there with `lunfs disk \
         create DISK --from IMAGE`, and put their paths into its definition"
    );
    require!(
        Domain::named(name).config()?.is_some(),
        Invalid,
        "{name} is transient; nothing was done. Define it first"
    );
    if *take_disks && !managed.is_running() {
        let own = summary::of_xml(&managed.vm.definition)?;
        for path in owners::unclaimed(&own)? {
            Disk::find(&path)?.check(Operation::Start).context("nothing was done")?;
        }
    }
    convert_images(&managed, &drives)?;
    close_files(&managed)?;
    libvirt::adopt(name, &Domain::named(name).definition()?, attachment.map(Into::into))?;
    store(&managed, *last_ran_here)?;
    // The guard stores the edit of a running workload, and lets that of its disks wait.
    if managed.ha.is_some() && !managed.is_running() {
        power::redefine(name)?;
    }
    let definition = Domain::named(name).definition()?;
    require!(
        !has_local_state(&Xml::parse(&definition)?.files())?,
        Failed,
        "the disks of {name} are switched, but its UEFI variables or TPM are on this machine only"
    );
    if *ha && managed.ha.is_none() {
        power::put_under_ha(name).with_context(|| {
            format!("{name} is switched; repeat {add}", add = advice!("lunfs ha add {}", name))
        })?;
    }
    let next = summary::of_xml(&definition)?;
    let added = AddedVm {
        name: name.clone(),
        attachments: next.attachments.into_iter().collect(),
        attention: next.remarks,
        ha: *ha || managed.ha.is_some(),
        needs_restart: managed.is_running()
            && Domain::named(name).portable_definition()? != managed.vm.definition,
    };
    let when = if added.needs_restart { "from its next start on, " } else { "" };
    let under_ha = if added.ha { "; it is under HA" } else { "" };
    let mut lines = vec![format!(
        "{name}: {when}its attachment is {}{under_ha}",
        added.attachments.join(" and ")
    )];
    lines.extend(added.attention.iter().map(|remark| format!("{name}: {remark}")));
    super::print(json, added, lines);
    Ok(())
}

//! `lunfs backup exclude`.

use anyhow::{Context, Result};
use lunfs_cli::backup::Exclude;
use lunfs_cli::backup::output::Excluded;
use lunfs_client::failure::require;
use lunfs_disks::expected::{Expectations, backup_of};
use lunfs_operations::managed::{Access, Managed};
use lunfs_operations::{upkeep, vm_files};
use lunfs_rules::advice;
use lunfs_vm::proxmox;
use lunfs_vm::records::Entry;

use crate::settings::Settings;
use crate::variables;

/// Changes the record of a VM, and then what is expected of it.
pub fn run(settings: &Settings, Exclude { vm, drive, undo }: &Exclude) -> Result<()> {
    // A new VM may have no record yet, which shows below.
    drop(upkeep::exchange());
    let managed = Managed::open(&proxmox::name_for(vm), Access::Read)?;
    let name = &managed.vm.name;
    let no_record = || format!("{name} has no record on a volume; --except leaves it out of a run");
    require!(managed.entry.is_some(), NotFound, "{}", no_record());
    let change = |Entry { record, .. }: &mut Entry| {
        if drive.is_empty() {
            record.is_excluded = !undo;
            record.excluded_drives.retain(|_, _| !undo);
        }
        for label in drive {
            if *undo && record.excluded_drives.remove(label).is_some() {
                continue;
            }
            let file = managed.files().find(|file| file.label() == *label).with_context(|| {
                format!("{name} has no drive {label}; see {}", advice!("lunfs vm info {}", name))
            })?;
            if !undo {
                record
                    .excluded_drives
                    .insert(label.clone(), vm_files::identity_of(&managed.vm, file));
            }
        }
        Ok(())
    };
    let (Entry { record, .. }, ()) =
        managed.registry.update(managed.uuid(), change)?.with_context(no_record)?;
    if record.is_excluded {
        Expectations::read().forget_all(&backup_of(&record.vm, ""))?;
    } else if let Some(location) = variables::saved_location()? {
        upkeep::expect_backups(&location)?;
    }
    // The timer shows it too.
    drop(upkeep::exchange());
    let excluded_drives = Vec::from_iter(record.excluded_drives.into_keys());
    let text = match record.is_excluded {
        true => format!("{name} gets no backups"),
        false if excluded_drives.is_empty() => format!("the backups of {name} hold all its drives"),
        false => format!("the backups of {name} leave out {}", excluded_drives.join(", ")),
    };
    let backup_excluded = record.is_excluded;
    settings.print(&Excluded { name: name.clone(), backup_excluded, excluded_drives }, &text);
    Ok(())
}

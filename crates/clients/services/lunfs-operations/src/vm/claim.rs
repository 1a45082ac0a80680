//! `lunfs vm claim`: a person's word takes the place of the other site's.

use anyhow::{Context, Result};
use lunfs_cli::vm::Claim;
use lunfs_cli::vm_output::Claimed;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_mover::pairs;
use lunfs_rules::advice;
use lunfs_vm::proxmox;
use lunfs_vm::records::{Registry, residence};

use crate::managed::{Access, Managed};
use crate::replicate::sites;
use crate::subjects::live_records;
use crate::vm_files::is_shared;

fn claim(name: &str, options: &Claim) -> Result<()> {
    let Managed { registry, entry, .. } = &Managed::open(name, Access::Read)?;
    let entry = entry.as_ref().context("it has no record, and so waits for no site")?;
    if options.undo {
        return sites::change(registry, entry, |residence| residence.is_exempt = false);
    }
    let has_left = !entry.record.residence.is_here();
    if !options.force {
        residence::ensure_here(&entry.record)?;
    } else if has_left {
        let disks = sites::disks_of(entry)?;
        for disk in &disks {
            require!(
                !sites::is_replica(disk)?,
                Invalid,
                "{} is a replica; nothing was done: use {}",
                disk.shown(),
                advice!("lunfs vm failover {}", name)
            );
        }
        // First: after a crash in between, the next answer of that site would undo the claim.
        for disk in &disks {
            if !is_shared(disk)? {
                pairs::overtake(disk)?;
            }
        }
    }
    sites::change(registry, entry, |residence| {
        // It may have left meanwhile.
        if has_left || residence.is_here() {
            residence.claim(&entry.volume.incarnations);
        }
        residence.is_exempt |= options.always;
    })?;
    residence::ensure_has_not_left(registry, &entry.record.vm.uuid)
}

/// Runs the command.
pub fn run(options: &Claim, json: bool) -> Result<()> {
    require!(rustix::process::geteuid().is_root(), Denied, "only root may do that; use sudo");
    let mut vms = Vec::from_iter(options.vms.iter().map(|word| proxmox::name_for(word)));
    if options.all {
        let waiting = live_records()?.into_iter().filter(|it| !residence::to_ask(it).is_empty());
        vms.extend(waiting.map(|entry| entry.record.vm.name));
    }
    for name in &vms {
        claim(name, options).with_context(|| format!("{name} is not claimed"))?;
    }
    for entry in Registry::open()?.all()?.0.iter().filter(|it| vms.contains(&it.record.vm.name)) {
        residence::resume(entry).unwrap_or_else(|why| errln!("{}: {why:#}", entry.record.vm.name));
    }
    let effect = match (options.undo, options.always) {
        (true, _) => "waits for the other site after an outage",
        (_, true) => "may start here, after any outage",
        _ => "may start here",
    };
    let mut lines = Vec::from_iter(vms.iter().map(|name| format!("{name} {effect}")));
    if vms.is_empty() {
        lines.push("no VM waits".into());
    }
    super::print(json, Claimed { vms }, lines);
    Ok(())
}

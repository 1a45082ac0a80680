//! The VMs of all machines, as `status` and the lists show them.
//!
//! [`refresh`] saves its result on this machine, for `status`, which must not wait for a mount, and
//! for the services that are not root.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, chown};

use anyhow::{Context, Result};
use lunfs_client::accounts::Account;
use lunfs_client::failure::refusal;
use lunfs_client::local_files::read_note;
use lunfs_rules::census::Survey;
use lunfs_sys::now_ms;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::text::encode;

use crate::records::{Entry, Registry, census, residence, upkeep};
use crate::summary;

/// Root and the group `lunfs` can read it.
const DIRECTORY: &str = "/run/lunfs-vms";
const SAVED: &str = "/run/lunfs-vms/survey.json";

/// What this machine knows without asking a volume.
pub fn known() -> Survey {
    let read = || {
        let saved = read_note(SAVED.as_ref())?.map(|text| serde_json::from_str(&text));
        let mut survey: Survey = saved.transpose().context(SAVED)?.unwrap_or_default();
        if rustix::process::geteuid().is_root() {
            survey.own = summary::own()?;
        }
        anyhow::Ok(survey)
    };
    read().unwrap_or_else(|why| Survey { failures: vec![format!("{why:#}")], ..Survey::default() })
}

fn save(survey: &Survey) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(DIRECTORY)?;
    chown(DIRECTORY, None, Account::Group.find("lunfs")?)?;
    let dir = fs::File::open(DIRECTORY)?;
    dir.lock()?;
    Ok(replace(SAVED.as_ref(), &serde_json::to_vec(survey)?, Outlives::Process).map(drop)?)
}

/// Publishes the VMs of this machine on its volumes, and saves those of all machines. Fails at the
/// end if any step has.
pub fn refresh(registry: &Registry) -> Result<()> {
    let mut errors = upkeep::publish(registry);
    let (entries, unread) = registry.all()?;
    let mut survey = Survey { own: summary::own()?, read_ms: now_ms(), ..Survey::default() };
    survey.own.iter_mut().for_each(summary::add_backing_files);
    survey.failures = [registry.failures(), unread].concat();
    for volume in &registry.volumes {
        let point = encode(&volume.mount.point);
        errors.extend(census::publish(volume, &survey.own, &entries).err());
        match census::of_others(volume) {
            Ok(all) => survey.others.extend(all.into_iter().map(|other| (point.clone(), other))),
            Err(why) => survey.failures.push(format!("{point}: {why:#}")),
        }
    }
    for entry in entries.iter().filter(|entry| entry.record.is_live()) {
        if let Some(route) = residence::to_ask(entry).first() {
            survey.waiting.insert(entry.record.vm.uuid.clone(), route.to.clone());
        }
    }
    for Entry { volume, mut record } in entries {
        // A machine that has died could not note that.
        if record.machine != volume.host && !volume.peers.contains(&record.machine) {
            survey.stranded.insert(record.vm.uuid.clone());
        }
        // It may have passwords.
        record.definition.clear();
        survey.records.push((encode(&volume.mount.point), record));
    }
    save(&survey).with_context(|| format!("cannot write {SAVED}"))?;
    if errors.is_empty() {
        return Ok(());
    }
    let all = Vec::from_iter(errors.iter().map(|why| format!("{why:#}"))).join("; ");
    Err(refusal!(Failed, "other machines do not see all VMs of this one as they are: {all}"))
}

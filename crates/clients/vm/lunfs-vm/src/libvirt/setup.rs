//! What libvirt needs for a volume.

use std::path::Path;

use anyhow::Result;
use lunfs_client::accounts::Account;
use lunfs_client::local_files::{names_in, read, read_note};
use lunfs_sys::FILE_EXPORTS;

use super::domain::VIRSH;
use super::pools::{self, DEFINED, PoolKind};
use super::users::QEMU_USERS;
use super::xml::escape;
use crate::qemu_conf::{self, SETTINGS, SHARED};
use crate::setup::{Action, Entry, Found, Needs, Scope, Step, Volume, is_below};

const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";
const HUGE_PAGES_AT_BOOT: &str = "/etc/tmpfiles.d/huge-pages.conf";

/// Whether libvirt's driver for QEMU is installed.
pub fn is_installed() -> bool {
    Path::new(SETTINGS).exists()
}

fn virsh(arguments: &[&str], input: &str) -> Action {
    let words = VIRSH.iter().chain(arguments).map(|word| (*word).into());
    Action::Run { words: words.collect(), input: input.into() }
}

/// Without these entries, libvirt refuses to migrate.
fn shared_filesystems(point: &str) -> Result<[Step; 2]> {
    let settings = read_note(SETTINGS.as_ref())?.unwrap_or_default();
    let list = qemu_conf::shared(settings.as_bytes());
    // Running VMs go on. The restart also loads the hook.
    let restart = Action::restart("try-restart", &["libvirtd", "virtqemud"]);
    let step = |key: &str, scope, dir: &str| {
        let found = match &list {
            Some(entries) => Found::of(entries.iter().any(|entry| is_below(dir, entry))),
            None => Found::Conflict(format!("{SHARED} in {SETTINGS} is no list")),
        };
        let entry = Entry::Shared(dir.into());
        Step {
            key: key.into(),
            what: format!("libvirt's settings name {dir} as shared"),
            scope,
            found,
            actions: vec![Action::Insert(entry.clone()), restart.clone()],
            reversal: vec![Action::Remove(entry), restart.clone()],
        }
    };
    Ok([
        step("libvirt-exports", Scope::Machine, FILE_EXPORTS),
        step("libvirt-volume", Scope::Volume, point),
    ])
}

/// The pool is a directory below the mount point, so that it cannot start without the mount.
fn pool(Volume { point, name }: &Volume<'_>) -> Result<[Step; 2]> {
    let dir = format!("{point}/pool");
    let mut existing = None;
    for other in names_in(DEFINED, ".xml")? {
        let is_own =
            matches!(pools::kind(&other)?, PoolKind::Directory(dir) if is_below(&dir, point));
        if is_own && (existing.is_none() || other == *name) {
            existing = Some(other);
        }
    }
    let found = match pools::kind(name)? {
        _ if existing.is_some() => Found::InPlace,
        PoolKind::Undefined => Found::Absent,
        _ => Found::Conflict(format!("libvirt has another pool {name}: give --name")),
    };
    let is_own = pools::kind(name)? == PoolKind::Directory(dir.clone());
    let xml = format!(
        "<pool type='dir'><name>{}</name><target><path>{}</path>\
         <permissions><mode>0711</mode></permissions></target></pool>",
        escape(name),
        escape(&dir)
    );
    let mut actions = vec![
        Action::run(&["mkdir", "-p", "-m", "0711", &dir]),
        Action::run(&["lunfs", "disk", "mark", &dir]),
    ];
    actions.extend((!is_own).then(|| virsh(&["pool-define", "/dev/stdin"], &xml)));
    actions.push(virsh(&["pool-autostart", "--pool", name], ""));
    let if_own = |verb| Vec::from_iter(is_own.then(|| virsh(&[verb, "--pool", name], "")));
    let shown = existing.as_deref().unwrap_or(name);
    let started = Step {
        key: "libvirt-pool-start".into(),
        what: format!("the pool {shown} is active"),
        scope: Scope::Boot,
        found: Found::of(pools::is_active(shown)?),
        actions: vec![virsh(&["pool-start", "--pool", shown], "")],
        reversal: if_own("pool-destroy"),
    };
    let what = format!("libvirt has the pool {shown}");
    let reversal = if_own("pool-undefine");
    let key = "libvirt-pool".into();
    Ok([Step { key, what, scope: Scope::Volume, found, actions, reversal }, started])
}

/// The memory of a VM on vhost-user-blk is shared, and by default gets no huge pages.
fn huge_pages() -> Result<Option<Step>> {
    let Some(setting) = read(HUGE_PAGES)? else { return Ok(None) };
    let is_on = !setting.contains("[never]") && !setting.contains("[deny]");
    let path = HUGE_PAGES_AT_BOOT;
    let line = Entry::Line { path, line: format!("w {HUGE_PAGES} - - - - advise") };
    let is_listed = Path::new(path).try_exists()?;
    Ok(Some(Step {
        key: "huge-pages".into(),
        what: "the shared memory of VMs gets huge pages".into(),
        scope: Scope::Machine,
        found: if is_on && !is_listed { Found::Needless } else { Found::of(is_listed) },
        actions: vec![
            Action::Insert(line.clone()),
            // A container cannot change the setting, and `lunfs status` then warns.
            Action::run(&["sh", "-c", &format!("systemd-tmpfiles --create {path} || :")]),
        ],
        reversal: vec![Action::Remove(line)],
    }))
}

/// All of it.
pub fn needs(volume: &Volume<'_>) -> Result<Needs> {
    let mut steps = Vec::from(shared_filesystems(volume.point)?);
    steps.extend(huge_pages()?);
    steps.extend(pool(volume)?);
    let mut shared_user = None;
    for user in QEMU_USERS {
        shared_user = shared_user.or(Account::User.find(user)?.map(|_| user));
    }
    Ok(Needs { steps, units: &["libvirt-guests.service", "lunfs-ha.service"], shared_user })
}

//! What libvirt needs for a volume.

use std::path::Path;

use anyhow::Result;
use lunfs_client::accounts::Account;
use lunfs_client::local_files::{names_in, read, read_note};
use lunfs_sys::FILE_EXPORTS;

use super::domain::VIRSH;
use super::pools::{self, DEFINED, PoolKind};
use super::users::{QEMU_USERS, SETTINGS};
use super::xml::escape;
use crate::setup::{Action, Found, List, Needs, Scope, Step, Text, Volume, is_below};

const KEY: &str = "shared_filesystems";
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

/// The first setting of the shared file systems, which is the one that libvirt uses, with all that
/// follows it.
fn shared_in(settings: &str) -> Option<&str> {
    let starts = settings.match_indices('\n').map(|(at, _)| at + 1);
    let is_setting = |rest: &&str| rest.split(['=', '\n']).next().map(str::trim) == Some(KEY);
    std::iter::once(0).chain(starts).map(|at| &settings[at..]).find(is_setting)
}

/// The start of a setting up to its bracket, and its entries. `None`: it is no list.
fn list_of(setting: &str) -> Option<(&str, Vec<&str>)> {
    let (start, rest) = setting.split_at(setting.lines().next()?.find('[')? + 1);
    let mut parts = rest.split(['"', '\'']);
    let mut entries = Vec::new();
    while !parts.next()?.contains(']') {
        entries.push(parts.next()?);
    }
    Some((start, entries))
}

/// Without these entries, libvirt refuses to migrate.
fn shared_filesystems(point: &str) -> Result<[Step; 2]> {
    let settings = read_note(SETTINGS.as_ref())?.unwrap_or_default();
    let empty = format!("{KEY} = [] # lunfs");
    let list = list_of(shared_in(&settings).unwrap_or(&empty));
    // Running VMs go on. The restart also loads the hook.
    let restart = Action::restart("try-restart", &["libvirtd", "virtqemud"]);
    let step = |key: &str, scope, dir: &str| {
        let found = match &list {
            Some((_, entries)) => Found::of(entries.iter().any(|entry| is_below(dir, entry))),
            None => Found::Conflict(format!("{KEY} in {SETTINGS} is no list")),
        };
        let list =
            list.as_ref().map(|(start, _)| List { start: (*start).into(), empty: empty.clone() });
        let entry = Text { path: SETTINGS.into(), list, text: format!(" \"{dir}\",") };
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
    let line =
        Text { path: path.into(), list: None, text: format!("w {HUGE_PAGES} - - - - advise") };
    let is_listed = Path::new(path).try_exists()?;
    Ok(Some(Step {
        key: "huge-pages".into(),
        what: "the shared memory of VMs gets huge pages".into(),
        scope: Scope::Machine,
        found: Found::of(is_on || is_listed),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_list_of_shared_file_systems_counts() {
        let settings = "#shared_filesystems = [ '/a' ]\n \
                        shared_filesystems=[ \"/b]\",\n '/c' ] # '/d'\n\
                        shared_filesystems = [ '/e' ]";
        let wanted = (" shared_filesystems=[", vec!["/b]", "/c"]);
        assert_eq!(shared_in(settings).and_then(list_of), Some(wanted));
        assert_eq!(shared_in("user = 'a'"), None);
        assert_eq!(list_of("shared_filesystems = '/a'\nother = []"), None);
    }
}

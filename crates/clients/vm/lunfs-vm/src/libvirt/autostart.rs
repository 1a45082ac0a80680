//! libvirt tries its autostart once in a boot, and so does libvirt-guests.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_client::local_files::{names_in, read, read_note};
use lunfs_client::terminal::out::outln;

use super::domain::{DEFINED, Domain, virsh};
use super::pools::{self, PoolKind};
use super::xml::Xml;
use crate::autostart::{Failures, LateVolume};
use crate::vm::Attachment;

/// libvirt creates the directories of the state that it keeps below this one.
const OWN: &str = "/var/lib/libvirt/";
const AUTOSTART_POOLS: &str = "/etc/libvirt/storage/autostart";
const AUTOSTART_DOMAINS: &str = "/etc/libvirt/qemu/autostart";
/// The list of libvirt-guests as it was at boot, which a drop-in of its service has copied. Each
/// line has a URI and UUIDs.
const RESUMED: &str = "/run/lunfs-libvirt-guests";
/// The files that set `ON_BOOT` for libvirt-guests. Its script has the distribution's default.
const SETTINGS: [&str; 4] = [
    "/usr/libexec/libvirt-guests.sh",
    "/usr/lib/libvirt/libvirt-guests.sh",
    "/etc/sysconfig/libvirt-guests",
    "/etc/default/libvirt-guests",
];
/// The states of a domain that has not run since libvirt's daemon started.
const NOT_RUN: [&str; 3] = ["shut off (unknown)", "shut off (failed)", "shut off (saved)"];

/// Starts the pools on the volume, and then the domains. `is_managed` says whether HA chooses the
/// machine of a domain.
pub fn start(volume: &LateVolume, is_managed: fn(&str) -> Result<bool>, failures: &mut Failures) {
    let pools = failures.note("libvirt's pools", names_in(AUTOSTART_POOLS, ".xml"));
    for pool in pools.unwrap_or_default() {
        failures.note(&format!("the pool {pool}"), start_pool(volume, &pool));
    }
    let mut names =
        failures.note("libvirt's domains", names_in(AUTOSTART_DOMAINS, ".xml")).unwrap_or_default();
    names.extend(failures.note("the domains of libvirt-guests", resumed()).unwrap_or_default());
    for name in names {
        let started = is_managed(&name).and_then(|is_managed| match is_managed {
            true => Ok(()),
            false => start_domain(volume, &Domain::named(&name)),
        });
        failures.note(&format!("the domain {name}"), started);
    }
}

/// Starts a domain whose start was refused, if libvirt starts it at boot.
pub(crate) fn repeat(domain: &Domain) -> Result<()> {
    let name = &domain.name;
    if names_in(AUTOSTART_DOMAINS, ".xml")?.contains(name) || resumed()?.contains(name) {
        domain.run("start", &[], "")?;
    }
    Ok(())
}

fn start_pool(volume: &LateVolume, pool: &str) -> Result<()> {
    let PoolKind::Directory(dir) = pools::kind(pool)? else { return Ok(()) };
    if !volume.completes(&format!("the pool {pool}"), || Ok(vec![dir.into()]))? {
        return Ok(());
    }
    // A pool at the mount point itself has started with the empty directory below the mount.
    let verb = if pools::is_active(pool)? { "pool-refresh" } else { "pool-start" };
    match virsh(&[verb, "--pool", pool], "") {
        // A daemon that the command has activated may have started the pool itself.
        Err(_) if verb == "pool-start" && pools::is_active(pool)? => {}
        started => drop(started?),
    }
    outln!("started the pool {pool}");
    Ok(())
}

/// The names of the domains that libvirt-guests has tried to start.
fn resumed() -> Result<BTreeSet<String>> {
    let Some(list) = read(RESUMED)? else { return Ok(BTreeSet::new()) };
    let mut settings = String::new();
    for file in SETTINGS {
        settings += &read_note(file.as_ref())?.unwrap_or_default();
        settings.push('\n');
    }
    if !starts_on_boot(&settings) {
        return Ok(BTreeSet::new());
    }
    let mut names = names_in(DEFINED, ".xml")?;
    names.retain(|name| list.split_whitespace().any(|uuid| uuid == Domain::named(name).uuid));
    Ok(names)
}

fn starts_on_boot(settings: &str) -> bool {
    let mut values = settings.lines().filter_map(|line| line.trim().strip_prefix("ON_BOOT="));
    let value = values.next_back().and_then(|value| value.split_whitespace().next());
    value.is_some_and(|value| value.trim_matches(['"', '\'']) == "start")
}

fn start_domain(volume: &LateVolume, domain: &Domain) -> Result<()> {
    let name = &domain.name;
    if domain.is_running() {
        return Ok(());
    }
    let Some(config) = domain.config()? else { return Ok(()) };
    if !volume.completes(&format!("the domain {name}"), move || required_files(&config))?
        || !NOT_RUN.contains(&domain.run("domstate", &["--reason"], "")?.trim())
    {
        return Ok(());
    }
    match domain.run("start", &[], "") {
        Err(error) if !domain.is_running() => return Err(error),
        _ => outln!("started the domain {name}"),
    }
    Ok(())
}

/// The files, directories and sockets without which a domain does not start.
fn required_files(config: &str) -> Result<Vec<PathBuf>> {
    let xml = Xml::parse(config)?;
    let mut paths = Vec::new();
    for file in [xml.files(), xml.unnamed_backing_files()].concat() {
        let mut path = match &file.attachment {
            _ if file.is_optional => continue,
            Attachment::Direct(path) if file.role.is_state() && path.starts_with(OWN) => continue,
            Attachment::Device(_) | Attachment::Undefined => continue,
            Attachment::Nbd(socket) | Attachment::VhostUser(socket) => socket.into(),
            _ => file.find()?,
        };
        // libvirt creates missing state, but not the directory above what the domain names.
        if file.role.is_state() {
            path = file.named_path().unwrap_or(path);
            path.pop();
        }
        paths.push(path);
    }
    paths.retain(|path| path.is_absolute());
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_setting_of_libvirt_guests_counts() {
        for (settings, starts) in [
            ("", false),
            ("ON_BOOT=\"start\"\n#ON_BOOT=ignore", true),
            ("ON_BOOT=\"ignore\"\n ON_BOOT=start # resume", true),
            ("ON_BOOT=start\nON_BOOT='ignore'", false),
        ] {
            assert_eq!(starts_on_boot(settings), starts, "{settings}");
        }
    }
}

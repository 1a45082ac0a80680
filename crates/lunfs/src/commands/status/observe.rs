//! Collects the facts about a machine, in bounded time and without judging them.
//!
//! A mount is accessed only after its daemon has refused a connection: a process that waits for a
//! hung daemon may be unkillable.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lunfs_api::reply::Export;
use lunfs_api::request;
use lunfs_client::watchlist::{self, Store};
use lunfs_client::{control, force, fstab};
use lunfs_health::{Facts, Local, LunPath, Machine, Observation};
use lunfs_host::array::Sysfs;
use lunfs_host::daemon::seal;
use lunfs_paths::pool::watched;
use lunfs_sys::run::cause;
use lunfs_sys::run::rejoin::Rejoin;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{Mount, file_exports, now_ms};
use lunfs_vm::libvirt::exports::all_unserved;
use lunfs_vm::{still, survey};

use crate::commands::daemon;
use crate::commands::export::configured;

/// How long a file export may be mounted without being listed.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// Observes the mounts of `paths`, or all that exist or should. Mounts are asked concurrently, so
/// that their timeouts do not add up.
pub fn machine(paths: &[PathBuf], timeout: Duration) -> Result<Machine> {
    let all = control::lunfs_mounts()?;
    let (mut mounts, mut missing) = (Vec::new(), Vec::new());
    if paths.is_empty() {
        (mounts, missing) = (all.clone(), missing_at_boot()?);
    }
    for path in paths {
        match mounts_of(path)? {
            none if none.is_empty() => missing.push(std::path::absolute(path)?),
            found => mounts.extend(found),
        }
    }
    let members =
        Vec::from_iter(mounts.iter().flat_map(|mount| watched::beside(&encode(&mount.point))));
    let others = all.iter().filter(|other| {
        members.iter().any(|member| member.point == encode(&other.point))
            && mounts.iter().all(|mount| mount.point != other.point)
    });
    let mut observed = observe_all(&Vec::from_iter(mounts.iter().chain(others)), timeout);
    let other_members = observed.split_off(mounts.len());
    for (mount, (_, observation)) in mounts.iter().zip(&mut observed) {
        if let Observation::Answered(facts) = observation {
            add_local_facts(&mount.point, facts);
        }
    }
    observed.extend(missing.into_iter().map(|point| (encode(&point), observe_missing(&point))));
    Ok(Machine { mounts: observed, other_members, local: local(&all), now_ms: now_ms() })
}

fn observe_missing(point: &Path) -> Observation {
    match Rejoin::at(point) {
        Some(state) => Observation::Awaited(state),
        None if seal::is_sealed(point) => Observation::Sealed,
        None => Observation::NotMounted,
    }
}

fn observe_all(mounts: &[&Mount], timeout: Duration) -> Vec<(String, Observation)> {
    let deadline = Instant::now() + timeout;
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(
            mounts.iter().map(|mount| scope.spawn(move || observe(mount, deadline))),
        );
        let results = threads.into_iter().map(|thread| thread.join().expect("it does not panic"));
        mounts.iter().map(|mount| encode(&mount.point)).zip(results).collect()
    })
}

/// The mount that contains a path, or the mounts of a source.
fn mounts_of(path: &Path) -> Result<Vec<Mount>> {
    match control::find_mount(path) {
        Ok(mount) => Ok(vec![mount]),
        Err(e) if e.is_timeout() || e.kind() == Some(ErrorKind::PermissionDenied) => Err(e.into()),
        // Any other failure ends as `NotMounted`, which is critical.
        Err(_) => Ok(control::mounts_from(path).unwrap_or_default()),
    }
}

/// Reads the files of this machine.
fn local(mounts: &[Mount]) -> Local {
    let mut unreadable = Vec::new();
    let expected = checked(&mut unreadable, "the backups", Store::Machine.read()).expected;
    let mut findings = checked(&mut unreadable, "the repositories", watchlist::findings());
    findings.extend(checked(&mut unreadable, "the held guests", still::stuck_guests()));
    checked(&mut unreadable, "the pools", lunfs_paths::pool::check_memory());
    let unserved = checked(&mut unreadable, "the domains", unserved_sockets());
    Local {
        unserved,
        vms: survey::known(),
        expected,
        findings,
        mounted: mounts.iter().map(|mount| encode(&mount.point)).collect(),
        run_free: rustix::fs::statvfs("/run/lunfs").ok().map(|run| run.f_bavail * run.f_frsize),
        unreadable,
    }
}

fn unserved_sockets() -> Result<Vec<String>> {
    let mut sockets = all_unserved()?;
    if !sockets.is_empty() {
        // A move or a restart ends an export for a moment.
        std::thread::sleep(SETTLE_TIME);
        let later = all_unserved()?;
        sockets.retain(|socket| later.contains(socket));
    }
    Ok(sockets.into_iter().map(encode).collect())
}

fn observe(mount: &Mount, deadline: Instant) -> Observation {
    let counters = match control::poll(mount, request::Counters, time_left(deadline)) {
        Ok(counters) => counters,
        Err(e) if e.is_timeout() => return Observation::Hung,
        Err(e) if daemon::is_gone(&e) && force::is_dead(mount) => {
            return Observation::Dead(cause::of(mount), Rejoin::of(mount));
        }
        Err(e) => return Observation::Unreachable(e.full_message()),
    };
    let source = mount.source_path();
    let paths = paths_of(Path::new("/sys/block"), &source);
    let mut facts = Facts { source: mount.source.clone(), counters, paths, ..Facts::default() };
    if let Some(Rejoin::Done { time_ms, .. }) = Rejoin::of(mount) {
        facts.rejoined = Some(Duration::from_millis(now_ms().saturating_sub(time_ms)));
    }
    facts.failure = ask(&mut facts, mount, deadline).err();
    // A volume for one machine must not queue: its fence waits for the I/O of a dead host.
    if facts.watch.fence == lunfs_host::array::FENCE {
        let warning = queueing_warning(&source, deadline);
        facts.no_queueing = checked(&mut facts.unchecked, "whether I/O is queued", warning);
    }
    Observation::Answered(Box::new(facts))
}

/// Asks multipathd, which may hang, on a thread that is left behind at the deadline.
fn queueing_warning(source: &Path, deadline: Instant) -> Result<Option<String>> {
    let Ok(device) = source.strip_prefix("/dev") else { return Ok(None) };
    let dir = Path::new("/sys/block").join(device);
    let (sender, answer) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(Sysfs::at(dir).queueing_warning()));
    let warning = answer.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    warning.ok().context("multipathd has not answered in time")
}

/// The result of a check. If it could not be made, notes why and returns an empty one.
fn checked<T: Default>(unchecked: &mut Vec<String>, subject: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|why| {
        unchecked.push(format!("cannot check {subject}: {why:#}"));
        T::default()
    })
}

/// Never zero, which a socket takes for no timeout.
fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1))
}

fn ask(facts: &mut Facts, mount: &Mount, deadline: Instant) -> lunfs_sys::Result<()> {
    let watch = control::call_within(mount, request::Watch { since: None }, time_left(deadline));
    facts.watch = checked(&mut facts.unchecked, "damage, jobs and HA", watch.map_err(Into::into));
    facts.info = Some(control::call_within(mount, request::Info, time_left(deadline))?);
    // The request would wait for the storage, and keep one of the daemon's connections meanwhile.
    if !facts.is_lease_expired() {
        facts.hosts = control::call_within(mount, request::Hosts, time_left(deadline))?;
    }
    facts.exports = control::call_within(mount, request::Exports, time_left(deadline))?;
    if !facts.is_lease_expired() {
        let request = request::Watchlist { with_disks: true };
        let list = control::call_within(mount, request, time_left(deadline));
        let list = list.map(Some).map_err(Into::into);
        facts.watchlist = checked(&mut facts.unchecked, "backups, replicas and jobs", list);
    }
    Ok(())
}

/// Adds what the files and the mount table of this machine say about the mount at `point`.
fn add_local_facts(point: &Path, facts: &mut Facts) {
    if facts.has_checked_exports() {
        let lists = configured::compare(point, &facts.exports);
        facts.lists = checked(&mut facts.unchecked, "the listed exports", lists);
        let files = unserved(point, &facts.exports);
        facts.unserved = checked(&mut facts.unchecked, "the file exports", files);
    }
    facts.lacks_shared_huge_pages = has_huge_pages("enabled") && !has_huge_pages("shmem_enabled");
    facts.pool = watched::beside(&encode(point));
}

/// Whether a setting of the kernel gives huge pages to memory for which QEMU asks for them. A
/// kernel without huge pages lacks the file.
fn has_huge_pages(setting: &str) -> bool {
    let text = std::fs::read_to_string(format!("/sys/kernel/mm/transparent_hugepage/{setting}"));
    text.is_ok_and(|text| !text.contains("[never]") && !text.contains("[deny]"))
}

/// The file exports of an earlier daemon that the current one has not continued.
fn unserved(point: &Path, exports: &[Export]) -> Result<Vec<String>> {
    let before = mounted_without(point, exports)?;
    if before.is_empty() {
        return Ok(before);
    }
    // An export may just have started or ended.
    std::thread::sleep(SETTLE_TIME);
    let mount = control::containing_mount(point)?.context("it was just unmounted")?;
    let mut paths = mounted_without(point, &control::call(&mount, request::Exports)?)?;
    paths.retain(|path| before.contains(path));
    Ok(paths)
}

/// The file exports of the volume at `point` that are in the mount table, but not in `exports`.
fn mounted_without(point: &Path, exports: &[Export]) -> Result<Vec<String>> {
    let source = encode(point);
    let is_served =
        |file: &Mount| exports.iter().any(|export| decode(&export.socket) == file.point);
    let files = file_exports()?.into_iter().filter(|file| file.source == source);
    let (served, mut others): (Vec<_>, Vec<_>) = files.partition(is_served);
    // A bind mount has another path.
    others.retain(|other| served.iter().all(|file| file.device != other.device));
    Ok(others.into_iter().map(|file| encode(file.point)).collect())
}

/// The paths of a multipath map, or the disk itself. Images and virtio disks have none.
fn paths_of(sysfs: &Path, source: &Path) -> Vec<LunPath> {
    let Ok(device) = source.strip_prefix("/dev") else { return Vec::new() };
    let ports = Sysfs::at(sysfs.join(device)).ports();
    ports.into_iter().map(|port| LunPath { device: port.name, state: port.state }).collect()
}

/// The mount points in the fstab that lack their mount.
fn missing_at_boot() -> Result<Vec<PathBuf>> {
    let mut missing = Vec::new();
    for point in fstab::points(fstab::FSTAB)? {
        if control::mount_at(&point)?.is_none() {
            missing.push(point);
        }
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn paths_are_those_of_the_map_or_the_disk_itself() {
        let sysfs = std::env::temp_dir().join(format!("lunfs-paths-{}", std::process::id()));
        for (file, text) in [
            ("dm-0/dm/uuid", "mpath-36001\n"),
            ("dm-0/dm/name", "ds1\n"),
            ("dm-0/slaves/sdc/device/state", "transport-offline\n"),
            ("dm-0/slaves/sdb/device/state", "running\n"),
            ("dm-0/slaves/sdb/device/access_state", "standby\n"),
            ("sdd/device/state", "running\n"),
            ("sdd/device/access_state", "unavailable\n"),
        ] {
            fs::create_dir_all(sysfs.join(file).parent().unwrap()).unwrap();
            fs::write(sysfs.join(file), text).unwrap();
        }
        let found = ["/dev/dm-0", "/dev/sdd", "/dev/vda", "/srv/sdd"].map(|source| {
            let paths = paths_of(&sysfs, Path::new(source)).into_iter();
            paths.map(|path| json!([path.device, path.state])).collect::<Value>()
        });
        fs::remove_dir_all(sysfs).unwrap();
        let map = json!([["sdb", "running"], ["sdc", "transport-offline"]]);
        assert_eq!(found, [map, json!([["sdd", "unavailable"]]), json!([]), json!([])]);
    }
}

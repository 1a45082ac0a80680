//! Proxmox VE starts its guests with `onboot` once. Its HA manager tries a guest on a few nodes,
//! and then leaves it in the state `error` until it is disabled.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use lunfs_client::local_files::{names_in, read_note};
use lunfs_client::terminal::out::outln;
use lunfs_client::wait::poll;
use lunfs_sys::boottime;
use serde::Deserialize;

use super::cluster::{self, STORAGES, Storage};
use super::config::Config;
use crate::autostart::{Failures, LateVolume};
use crate::command;

/// The prefix of a guest's name in HA, and the directory of this node's configurations.
const KINDS: [(&str, &str); 2] = [("vm", "/etc/pve/qemu-server"), ("ct", "/etc/pve/lxc")];
const HA_RESOURCES: &str = "/etc/pve/ha/resources.cfg";
const HA_STATUS: &str = "/etc/pve/ha/manager_status";
/// The time in which the HA manager, whose rounds take 10 s, learns of a failed start.
const HA_LAG: Duration = Duration::from_secs(30);
/// How long it may take to disable a guest.
const HA_TIMEOUT: Duration = Duration::from_secs(300);
/// `startall` waits for the start-up delay of each guest.
const STARTALL_LIMIT: &str = "12h";
/// A container has at most so many mount points.
const MOUNT_POINTS_MAX: u32 = 256;

/// A VM or container of this node.
struct Guest {
    vmid: String,
    /// Its name in HA, as in `vm:100`.
    resource: String,
    config: String,
}

/// A task of this node.
#[derive(Deserialize)]
struct Task {
    #[serde(default)]
    id: String,
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    status: String,
}

impl Task {
    fn is_start(&self) -> bool {
        ["qmstart", "vzstart"].contains(&&*self.kind)
    }

    fn is_failed_start(&self) -> bool {
        let is_good = ["OK", "RUNNING", ""].contains(&&*self.status);
        self.is_start() && !is_good && !self.status.starts_with("WARNINGS")
    }

    /// Whether it has started its guest, or shows that an administrator wants the guest down.
    fn decides_state(&self) -> bool {
        let is_stop = ["stop", "shutdown", "suspend"].iter().any(|end| self.kind.ends_with(end));
        is_stop || self.is_start() && !self.is_failed_start()
    }
}

/// Starts the guests of this node. `has_started_all`: pve-guests has run in this boot.
pub fn start(volume: &LateVolume, has_started_all: bool, failures: &mut Failures) -> Result<()> {
    let guests = guests()?;
    if guests.is_empty() {
        return Ok(());
    }
    let storages = cluster::storages(&read(STORAGES)?);
    let requested = requested_states(&read(HA_RESOURCES)?);
    let tasks = tasks_of_this_boot()?;
    let mut on_boot = Vec::new();
    let mut managed = Vec::new();
    for guest in &guests {
        let mut own = tasks.iter().filter(|task| task.id == guest.vmid);
        let list = match requested.get(&guest.resource).map(String::as_str) {
            Some("started" | "enabled") if own.any(Task::is_failed_start) => &mut managed,
            Some("ignored") | None
                if has_started_all && guest.starts_on_boot() && !own.any(Task::decides_state) =>
            {
                &mut on_boot
            }
            _ => continue,
        };
        let files = guest.files(&storages);
        let is_due =
            failures.note(&guest.resource, volume.completes(&guest.resource, || Ok(files)));
        list.extend((is_due == Some(true)).then_some(guest));
    }
    failures.note("the guests under HA", restart_managed(&managed));
    start_all(&on_boot)
}

fn read(path: &str) -> Result<String> {
    Ok(read_note(path.as_ref())?.unwrap_or_default())
}

fn guests() -> Result<Vec<Guest>> {
    let mut all = Vec::new();
    for (kind, dir) in KINDS {
        for vmid in names_in(dir, ".conf")? {
            let config = read(&format!("{dir}/{vmid}.conf"))?;
            all.push(Guest { resource: format!("{kind}:{vmid}"), vmid, config });
        }
    }
    Ok(all)
}

impl Guest {
    fn starts_on_boot(&self) -> bool {
        let value = Config(&self.config).value("onboot").unwrap_or_default();
        ["1", "on", "yes", "true"].iter().any(|on| value.eq_ignore_ascii_case(on))
    }

    /// Its images. For other content, such as an ISO image, the directory of the storage.
    fn files(&self, storages: &[Storage]) -> Vec<PathBuf> {
        let config = Config(&self.config);
        let keys = (0..MOUNT_POINTS_MAX).map(|number| format!("mp{number}"));
        let mounts = keys.chain(["rootfs".into()]).filter_map(|key| {
            let mut parts = config.value(&key)?.split(',');
            parts.find_map(|part| {
                part.strip_prefix("volume=").or((!part.contains('=')).then_some(part))
            })
        });
        let file_of = |volume: &str| {
            if volume.starts_with('/') {
                return Some(Path::new(volume).into());
            }
            let (id, _) = volume.split_once(':')?;
            let storage = storages.iter().find(|storage| storage.id == id)?;
            // Proxmox VE creates a missing cloud-init drive.
            let image = storage.file_of(volume).filter(|_| !volume.contains("-cloudinit"));
            image.or_else(|| Some(storage.path.clone()))
        };
        config.drives().map(|drive| drive.volume).chain(mounts).filter_map(file_of).collect()
    }
}

/// The state that the administrator has requested for each resource of HA.
fn requested_states(resources: &str) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut resource = String::new();
    for line in resources.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["state", state] => drop(all.insert(resource.clone(), state.into())),
            [kind @ ("vm:" | "ct:"), vmid] => {
                resource = format!("{kind}{vmid}");
                all.insert(resource.clone(), "started".into());
            }
            _ => {}
        }
    }
    all
}

fn tasks_of_this_boot() -> Result<Vec<Task>> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let boot = now.saturating_sub(Duration::from_nanos(boottime().0)).as_secs().to_string();
    let list = ["pvesh", "get", "/nodes/localhost/tasks", "--output-format", "json"];
    let filter = ["--source", "all", "--limit", "100000", "--since", &boot];
    let tasks = command::run(&[&list[..], &filter].concat())?;
    serde_json::from_str(&tasks).context("cannot read the tasks of this node")
}

/// Proxmox VE keeps their order and delays, and skips those that run or have left this node.
fn start_all(guests: &[&Guest]) -> Result<()> {
    if guests.is_empty() {
        return Ok(());
    }
    let vmids = Vec::from_iter(guests.iter().map(|guest| &*guest.vmid)).join(",");
    let words = ["pvesh", "--nooutput", "create", "/nodes/localhost/startall", "--vms", &vmids];
    command::run_within(STARTALL_LIMIT, &words)?;
    outln!("asked Proxmox VE to start {vmids}; its task log has the results");
    Ok(())
}

/// The resources of these guests that the HA manager has given up.
fn in_error<'g>(guests: &[&'g Guest]) -> Result<Vec<&'g Guest>> {
    let failed = resources_in_error()?;
    Ok(guests.iter().copied().filter(|guest| failed.contains(&guest.resource)).collect())
}

fn resources_in_error() -> Result<Vec<String>> {
    let status: serde_json::Value = serde_json::from_str(&read(HA_STATUS)?)
        .with_context(|| format!("cannot read {HA_STATUS}"))?;
    let all = status["service_status"].as_object().into_iter().flatten();
    Ok(all.filter(|(_, it)| it["state"] == "error").map(|(resource, _)| resource.clone()).collect())
}

/// Lets a resource be started again if the HA manager has given it up.
pub(super) fn clear_error(resource: &str) -> Result<()> {
    let has_failed = || anyhow::Ok(resources_in_error()?.iter().any(|it| it == resource));
    if has_failed()? {
        command::run(&["ha-manager", "set", resource, "--state", "disabled"])?;
        poll(HA_TIMEOUT, || if matches!(has_failed(), Ok(false)) { Some(()) } else { None });
    }
    Ok(())
}

/// The HA manager starts a guest in the state `error` only after it was disabled.
fn restart_managed(guests: &[&Guest]) -> Result<()> {
    if guests.is_empty() {
        return Ok(());
    }
    let count_is = |guests: &[&Guest], count| {
        in_error(guests).is_ok_and(|failed| failed.len() == count).then_some(())
    };
    poll(HA_LAG, || count_is(guests, guests.len()));
    // An administrator may have changed a request meanwhile.
    let requested = requested_states(&read(HA_RESOURCES)?);
    let mut failed = in_error(guests)?;
    failed.retain(|guest| {
        requested.get(&guest.resource).is_some_and(|state| state == "started" || state == "enabled")
    });
    let request = |guest: &Guest, state| {
        command::run(&["ha-manager", "set", &guest.resource, "--state", state])
    };
    let mut results = Vec::from_iter(failed.iter().map(|guest| request(guest, "disabled")));
    poll(HA_TIMEOUT, || count_is(&failed, 0));
    // Also after an error, so that no guest stays disabled.
    for guest in failed {
        let started = request(guest, "started");
        results
            .push(started.inspect(|_| outln!("asked the HA manager to start {}", guest.resource)));
    }
    results.into_iter().try_for_each(|result| result.map(drop))
}

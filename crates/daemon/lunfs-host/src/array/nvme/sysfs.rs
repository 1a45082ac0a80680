//! Finds the controllers of a namespace in sysfs, and checks how they were connected.
//!
//! ```text
//!  native multipath:  nvme-subsys0/nvme0n1    nvme-subsys0/nvme1/nvme0c1n1/ana_state
//!  one controller:    nvme1/nvme1n1           nvme1/state
//! ```

use crate::sys::sysfs::{attribute, try_attribute};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Connection;
use super::pages::HostId;
use crate::array::topology::{Port, name};

/// The keep-alive timeout in seconds, before Linux 5.13 showed it.
const DEFAULT_KEEP_ALIVE: u64 = 5;

/// A controller through which the namespace is attached.
struct Controller {
    name: String,
    dir: PathBuf,
    /// The namespace below it.
    path: PathBuf,
}

impl Controller {
    fn get(&self, name: &str) -> Option<String> {
        attribute(&self.dir, name)
    }

    /// An attribute on which fencing depends.
    fn setting(&self, name: &str) -> Result<Option<String>, String> {
        try_attribute(&self.dir, name).map_err(|e| unreadable(&self.dir.join(name), &e))
    }

    fn host_id(&self) -> Result<Option<HostId>, String> {
        Ok(self.setting("hostid")?.and_then(|id| HostId::parse(&id)))
    }

    fn keep_alive_seconds(&self) -> Result<Option<u64>, String> {
        Ok(self.setting("kato")?.and_then(|seconds| seconds.parse().ok()))
    }
}

fn unreadable(path: &Path, error: &io::Error) -> String {
    format!("cannot read {}: {error}", path.display())
}

fn controllers(namespace: &Path) -> Result<Vec<Controller>, String> {
    let Some((parent, own)) = namespace.parent().zip(name(namespace)) else {
        return Ok(Vec::new());
    };
    if parent.join("transport").exists() {
        let (name, dir) = (name(parent).unwrap_or_default(), parent.into());
        return Ok(vec![Controller { name, dir, path: namespace.into() }]);
    }
    let controller = |dir: PathBuf| {
        let (name, (subsystem, index)) = (name(&dir)?, own.rsplit_once('n')?);
        let path = dir.join(format!("{subsystem}c{}n{index}", name.strip_prefix("nvme")?));
        path.exists().then_some(Controller { name, dir, path })
    };
    let entries = match fs::read_dir(parent).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => Vec::new(),
        entries => entries.map_err(|e| unreadable(parent, &e))?,
    };
    let mut all = Vec::from_iter(entries.iter().filter_map(|entry| controller(entry.path())));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

pub fn ports(namespace: &Path) -> Vec<Port> {
    let port = |controller: Controller| {
        let access = attribute(&controller.path, "ana_state").unwrap_or_default();
        let state = controller.get("state")?;
        Some(Port::new(controller.name, &state, &access))
    };
    // A namespace without ports counts as down.
    controllers(namespace).unwrap_or_default().into_iter().filter_map(port).collect()
}

/// Refuses a local device: Linux gives it no host ID.
pub fn ensure_fabric(namespace: &Path) -> Result<(), String> {
    for controller in controllers(namespace)? {
        if controller.host_id()?.is_none() {
            return Err("it is a local NVMe device, not one over TCP, RDMA or Fibre Channel".into());
        }
    }
    Ok(())
}

/// How the namespace is connected, or why that does not allow fencing.
pub fn connection(namespace: &Path) -> Result<Connection, String> {
    let all = controllers(namespace)?;
    let nsid = attribute(namespace, "nsid").and_then(|nsid| nsid.parse().ok());
    let host_id = all.first().map_or(Ok(None), Controller::host_id)?;
    let Some((nsid, host_id)) = nsid.zip(host_id) else {
        return Err("the namespace has no controller".into());
    };
    if host_id == HostId(0) {
        return Err("the NVMe host ID of this machine is zero (see /etc/nvme/hostid)".into());
    }
    ensure_host_id(namespace, host_id)?;
    let mut keep_alive = Duration::ZERO;
    for controller in &all {
        let seconds = controller.keep_alive_seconds()?;
        if seconds == Some(0) {
            return Err(format!(
                "{} is connected without keep-alive, so the array may execute a lost write at any \
                 time (connect with --keep-alive-tmo)",
                controller.name
            ));
        }
        keep_alive = keep_alive.max(Duration::from_secs(seconds.unwrap_or(DEFAULT_KEEP_ALIVE)));
    }
    Ok(Connection { dir: namespace.into(), nsid, host_id, keep_alive })
}

/// Refuses a controller that the registration of `host_id` does not cover.
pub fn ensure_host_id(namespace: &Path, host_id: HostId) -> Result<(), String> {
    for controller in controllers(namespace)? {
        if let Some(id) = controller.host_id()?.filter(|id| *id != host_id) {
            return Err(format!(
                "{} has the host ID {id} instead of {host_id}, so the array takes this machine \
                 for two (connect all controllers with the ID in /etc/nvme/hostid)",
                controller.name
            ));
        }
    }
    Ok(())
}

/// Refuses a controller whose lost writes may land later than `keep_alive` allows for.
pub fn ensure_keep_alive(namespace: &Path, keep_alive: Duration) -> Result<(), String> {
    let limit = keep_alive.as_secs();
    for controller in controllers(namespace)? {
        if controller.keep_alive_seconds()?.is_some_and(|seconds| seconds == 0 || seconds > limit) {
            return Err(format!(
                "{} has a longer keep-alive; reconnect it with --keep-alive-tmo={limit}",
                controller.name
            ));
        }
    }
    Ok(())
}

/// Whether the kernel spreads commands over all controllers, instead of using one until it fails.
/// An unreadable policy counts as spreading, which only makes a takeover wait longer.
pub fn spreads_commands(namespace: &Path) -> bool {
    let policy = try_attribute(namespace, "device/iopolicy");
    !matches!(policy.as_ref().map(Option::as_deref), Ok(None | Some("numa")))
}

/// For how long the namespace queues I/O, and the remedy. `None`: for ever.
pub fn queueing_limit(namespace: &Path) -> Option<(String, &'static str)> {
    let limit = |controller: &Controller| {
        let seconds = |name| controller.get(name)?.parse::<u64>().ok();
        ["ctrl_loss_tmo", "fast_io_fail_tmo"].into_iter().filter_map(seconds).min()
    };
    // I/O waits while any controller does.
    let limits: Option<Vec<u64>> =
        controllers(namespace).unwrap_or_default().iter().map(limit).collect();
    let (name, seconds) = (name(namespace)?, limits?.into_iter().max()?);
    let remedy = "Connect with `--ctrl-loss-tmo=-1`, and without `--fast_io_fail_tmo`";
    Some((format!("{name} queues I/O for only {seconds} s"), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::array::topology::Access;
    use crate::scratch::{with_failing, without_descriptors};

    const ID: &str = "00000000-0000-0000-0000-000000000001";

    #[test]
    fn the_controllers_of_a_namespace_are_found_and_checked() {
        let root = std::env::temp_dir().join(format!("lunfs-nvme-sysfs-{}", std::process::id()));
        let set = |file: &str, text: &str| {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), format!("{text}\n")).unwrap();
        };
        set("nvme0n1/nsid", "7");
        for (number, state, kato) in [(0, "live", "5"), (1, "connecting", "8"), (2, "live", "0")] {
            for (name, text) in [("state", state), ("kato", kato), ("hostid", ID)] {
                set(&format!("nvme{number}/{name}"), text);
            }
            set(&format!("nvme{number}/ctrl_loss_tmo"), "600");
        }
        // The third controller has only another namespace.
        for path in ["nvme0/nvme0c0n1", "nvme1/nvme0c1n1", "nvme2/nvme0c2n2"] {
            set(&format!("{path}/ana_state"), "non-optimized");
        }
        let namespace = root.join("nvme0n1");
        let access: Vec<Access> = ports(&namespace).iter().map(|port| port.access).collect();
        assert_eq!(access, [Access::NonOptimized, Access::Down]);
        let found = connection(&namespace).unwrap();
        assert_eq!((found.nsid, found.host_id, found.keep_alive.as_secs()), (7, HostId(1), 8));

        // A controller that could not be examined passed all checks.
        for call in [libc::SYS_openat, libc::SYS_read] {
            let passes = || {
                let has_host_id = ensure_host_id(&namespace, HostId(2)).is_ok();
                (has_host_id, ensure_keep_alive(&namespace, Duration::ZERO).is_ok())
            };
            assert_eq!(with_failing(call, libc::ENOMEM, passes), (false, false));
        }
        assert!(
            !spreads_commands(&namespace) && without_descriptors(|| spreads_commands(&namespace))
        );

        assert!(queueing_limit(&namespace).unwrap().0.contains("600 s"));
        set("nvme1/ctrl_loss_tmo", "off");
        assert_eq!(queueing_limit(&namespace), None);

        set("nvme1/kato", "0");
        assert!(connection(&namespace).unwrap_err().contains("without keep-alive"));
        set("nvme1/hostid", &ID.replace('1', "2"));
        assert!(connection(&namespace).unwrap_err().contains("for two"));
        fs::remove_file(root.join("nvme1/hostid")).unwrap();
        assert!(ensure_fabric(&namespace).unwrap_err().contains("local"));
        fs::remove_dir_all(&root).unwrap();
    }
}

//! Mount propagation: which other mounts of a file system survive when ours is unmounted.
//!
//! The kernel keeps the file system, and needs its daemon, until the last bind mount or copy in
//! another namespace is gone. An unmount propagates to mounts at the same location on a peer or
//! slave of our parent mount. All others survive.
//!
//! ```text
//!  parent shared:1 --+-- shared:1                 unmounted: a peer
//!                    +-- master:1                 unmounted: a slave (systemd's services)
//!                    +-- master:1 shared:7 ------ master:7       unmounted: a slave's slave
//!  private parent, or another location            survives (unshare -m, bind mounts)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use lunfs_sys::mount_table::mounts_in;
use lunfs_sys::process::processes;
use lunfs_sys::{Mount, mounts};

/// A mount in any namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleMount {
    /// The mount, with the paths of its own namespace.
    pub mount: Mount,
    /// A process that sees it; `None` for this process.
    pub by: Option<u32>,
    /// `None` if its parent mount is not visible.
    location: Option<Location>,
}

/// A mount point, expressed independently of any namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Location {
    device: (u32, u32),
    path: PathBuf,
    shared: Option<u64>,
    master: Option<u64>,
}

/// The mounts in the namespaces of all visible processes.
pub fn all_mounts() -> Vec<VisibleMount> {
    let mut all = BTreeMap::new();
    add(&mut all, None, mounts().unwrap_or_default());
    let namespace = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    // A process with another root sees other mounts of the same namespace.
    let mut visible = BTreeSet::from([(namespace("self"), Some(PathBuf::from("/")))]);
    for pid in processes() {
        let root = std::fs::read_link(format!("/proc/{pid}/root")).ok();
        if visible.insert((namespace(&pid.to_string()), root)) {
            let table = PathBuf::from(format!("/proc/{pid}/mountinfo"));
            // The process may have exited.
            add(&mut all, Some(pid), mounts_in(&table).unwrap_or_default());
        }
    }
    all.into_values().collect()
}

fn add(all: &mut BTreeMap<u64, VisibleMount>, by: Option<u32>, table: Vec<Mount>) {
    let by_id: BTreeMap<u64, &Mount> = table.iter().map(|mount| (mount.id, mount)).collect();
    for mount in &table {
        let location = by_id.get(&mount.parent).and_then(|parent| location(mount, parent));
        let is_new = all.get(&mount.id).is_none_or(|known| known.location.is_none());
        if is_new && (location.is_some() || !all.contains_key(&mount.id)) {
            all.insert(mount.id, VisibleMount { mount: mount.clone(), by, location });
        }
    }
}

fn location(mount: &Mount, parent: &Mount) -> Option<Location> {
    let below: &Path = mount.point.strip_prefix(&parent.point).ok()?;
    Some(Location {
        device: parent.device,
        path: parent.root.join(below),
        shared: parent.shared,
        master: parent.master,
    })
}

/// The mounts of the file system that stay when `ours` is unmounted.
pub fn surviving<'a>(ours: &Mount, all: &'a [VisibleMount]) -> Vec<&'a VisibleMount> {
    let location =
        all.iter().find(|visible| visible.mount.id == ours.id).and_then(|us| us.location.clone());
    let groups =
        location.as_ref().map(|location| receiving_groups(location, all)).unwrap_or_default();
    let is_in = |group: Option<u64>| group.is_some_and(|group| groups.contains(&group));
    let is_propagated = |visible: &VisibleMount| match (&visible.location, &location) {
        (Some(theirs), Some(location)) => {
            (theirs.device, &theirs.path) == (location.device, &location.path)
                && (is_in(theirs.shared) || is_in(theirs.master))
        }
        _ => false,
    };
    let others = all.iter().filter(|visible| visible.mount.device == ours.device);
    others.filter(|visible| visible.mount.id != ours.id && !is_propagated(visible)).collect()
}

/// The peer groups to which an unmount at `location` propagates: its own and those of its slaves.
fn receiving_groups(location: &Location, all: &[VisibleMount]) -> BTreeSet<u64> {
    let mut groups: BTreeSet<u64> = location.shared.into_iter().collect();
    // Each round adds a group or is the last.
    loop {
        let known = groups.len();
        let slaves = all.iter().filter(|s| s.mount.master.is_some_and(|g| groups.contains(&g)));
        let more: Vec<u64> = slaves.filter_map(|visible| visible.mount.shared).collect();
        groups.extend(more);
        if groups.len() == known {
            return groups;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: (u32, u32) = (254, 0);
    const OURS: (u32, u32) = (0, 99);

    fn mount(id: u64, parent: u64, device: (u32, u32), point: &str) -> Mount {
        let (root, kind) = (PathBuf::from("/"), "fuse.lunfs".to_owned());
        let (point, source) = (point.into(), String::new());
        Mount {
            id,
            parent,
            device,
            root,
            point,
            options: Vec::new(),
            kind,
            source,
            shared: None,
            master: None,
        }
    }

    /// Our mount at /mnt/a on a root in `shared`, and a copy at `point` on another root.
    fn stays(shared: Option<u64>, other: (Option<u64>, Option<u64>), point: &str) -> bool {
        let ours = mount(2, 1, OURS, "/mnt/a");
        let mut all = BTreeMap::new();
        let root = Mount { shared, ..mount(1, 0, ROOT, "/") };
        add(&mut all, None, vec![root, ours.clone()]);
        let between = Mount { shared: Some(7), master: Some(1), ..mount(20, 0, ROOT, "/") };
        add(&mut all, Some(8), vec![between]);
        let root = Mount { shared: other.0, master: other.1, ..mount(10, 0, ROOT, "/") };
        add(&mut all, Some(9), vec![root, mount(11, 10, OURS, point)]);
        let all: Vec<VisibleMount> = all.into_values().collect();
        let surviving = surviving(&ours, &all);
        assert!(surviving.iter().all(|visible| visible.mount.id == 11 && visible.by == Some(9)));
        !surviving.is_empty()
    }

    #[test]
    fn a_mount_survives_unless_the_unmount_propagates() {
        assert!(stays(None, (None, None), "/mnt/a"), "unshare -m");
        assert!(stays(Some(1), (None, None), "/mnt/a"), "unshare -m on a shared root");
        assert!(stays(Some(1), (Some(2), None), "/mnt/a"), "a group of its own");
        assert!(stays(Some(1), (Some(1), None), "/other"), "a bind mount elsewhere");
        assert!(!stays(Some(1), (Some(1), None), "/mnt/a"), "a peer");
        assert!(!stays(Some(1), (None, Some(1)), "/mnt/a"), "a slave");
        assert!(!stays(Some(1), (Some(5), Some(1)), "/mnt/a"), "a slave with peers of its own");
        assert!(!stays(Some(1), (None, Some(7)), "/mnt/a"), "a slave of a slave");
    }

    #[test]
    fn our_own_mounts_are_seen_once() {
        let all = all_mounts();
        let ids: BTreeSet<u64> = all.iter().map(|visible| visible.mount.id).collect();
        assert_eq!(ids.len(), all.len());
        assert!(all.iter().any(|visible| visible.by.is_none() && visible.mount.kind == "proc"));
    }
}

//! The steps that every machine needs: the mount, and the units.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::control;
use lunfs_client::failure::if_found;
use lunfs_client::fstab::{self, FSTAB};
use lunfs_vm::setup::{self, Action, Entry, Found, Needs, Scope, Step, Volume};

/// Has the repository of the backups.
pub const BACKUP_SETTINGS: &str = "/etc/lunfs/backup.env";
/// The beginnings of the names that follow a LUN, the best first.
const STABLE_NAMES: [&str; 7] =
    ["dm-uuid-", "nvme-uuid.", "nvme-eui.", "wwn-", "scsi-", "nvme-", "virtio-"];
const BY_ID: &str = "/dev/disk/by-id";

/// A volume, and where this machine is to have it.
pub struct Request<'a> {
    /// The absolute path of its device or image.
    pub source: &'a str,
    /// Its mount point and its name.
    pub volume: Volume<'a>,
}

/// The name by which a device is found after a boot. A name such as `/dev/sdb` may then be that of
/// another LUN.
pub fn stable_name(source: &Path) -> Result<PathBuf> {
    if source.parent() != Some(Path::new("/dev")) {
        return Ok(source.into());
    }
    let real = source.canonicalize()?;
    let mut links = Vec::new();
    for entry in if_found(fs::read_dir(BY_ID))?.into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let rank = STABLE_NAMES.iter().position(|start| name.starts_with(start));
        if if_found(entry.path().canonicalize())?.as_ref() == Some(&real) {
            links.extend(rank.map(|rank| (rank, entry.path())));
        }
    }
    Ok(links.into_iter().min().map_or_else(|| source.into(), |(_, link)| link))
}

/// Whether two paths lead to one file.
fn is_same(one: &Path, other: &Path) -> bool {
    one == other
        || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

impl Request<'_> {
    fn at_boot(&self) -> Result<Step> {
        let point = self.volume.point;
        let is_device = self.source.starts_with("/dev/");
        let options = if is_device { "_netdev,nofail,nosuid,nodev" } else { "nofail,nosuid,nodev" };
        let text =
            format!("{} {} lunfs {options} 0 0", fstab::field(self.source), fstab::field(point));
        let line = Entry::Mount(text);
        let is_own = |entry: &&fstab::Entry| is_same(&entry.source, self.source.as_ref());
        let entries = fstab::entries(FSTAB)?;
        let at_point = entries.iter().find(|entry| entry.point == Path::new(point));
        let found = match at_point.or(entries.iter().find(is_own)) {
            None => Found::Absent,
            Some(entry) if is_own(&entry) && at_point.is_some() && entry.is_volume => {
                match entry.is_automatic() {
                    true => Found::InPlace,
                    false => Found::Disabled(format!("its options in {FSTAB} prevent that")),
                }
            }
            Some(entry) => Found::Conflict(format!(
                "{FSTAB} mounts {} at {}",
                entry.source.display(),
                entry.point.display()
            )),
        };
        let reload = Action::run(&["systemctl", "daemon-reload"]);
        Ok(Step {
            key: "fstab".into(),
            what: format!("{point} is mounted at boot"),
            scope: Scope::Volume,
            found,
            actions: vec![Action::Insert(line.clone()), reload.clone()],
            reversal: vec![Action::Remove(line), reload],
        })
    }

    fn mount(&self) -> Result<Step> {
        let point = self.volume.point;
        let found = match control::mount_at(point.as_ref())? {
            Some(mount) if is_same(&mount.source_path(), self.source.as_ref()) => Found::InPlace,
            Some(mount) => Found::Conflict(format!("{} is mounted at {point}", mount.source)),
            None if if_found(fs::read_dir(point))?.is_some_and(|mut all| all.next().is_some()) => {
                Found::Conflict(format!("{point} is not empty"))
            }
            None => Found::Absent,
        };
        let mut actions = vec![Action::run(&["mkdir", "-p", point])];
        let mut reversal = vec![Action::run(&["umount", point])];
        // Another node sends an upload there without looking whether the volume is mounted. Not
        // every file system has the flag, and the root of a mounted volume must not get it.
        if lunfs_vm::proxmox::is_node() {
            let chattr = |flag| {
                let script = format!("mountpoint -q \"$0\" || chattr {flag} \"$0\" || :");
                Action::run(&["sh", "-c", &script, point])
            };
            actions.push(chattr("+i"));
            reversal.push(chattr("-i"));
        }
        actions.push(Action::run(&["mount", point]));
        Ok(Step {
            key: "mount".into(),
            what: format!("{} is mounted at {point}", self.source),
            scope: Scope::Boot,
            found,
            actions,
            reversal,
        })
    }

    /// All steps in their order, and what the manager needs. The first two are the mount.
    pub(crate) fn steps(&self) -> Result<(Vec<Step>, Option<Needs>)> {
        let mut steps = vec![self.at_boot()?, self.mount()?];
        let needs = lunfs_vm::setup_for(&self.volume)?;
        let mut units = vec!["lunfs-scrub.timer"];
        if let Some(needs) = &needs {
            steps.extend(needs.steps.iter().cloned());
            units.extend(needs.units);
            // Without a repository it would fail each night.
            units.extend(Path::new(BACKUP_SETTINGS).try_exists()?.then_some("lunfs-backup.timer"));
        }
        for unit in units {
            steps.push(enabled(unit)?);
        }
        Ok((steps, needs))
    }
}

fn enabled(unit: &str) -> Result<Step> {
    let state = setup::run(&["systemctl", "show", "--property=UnitFileState", "--value", unit], "")
        .context("this command needs systemd")?;
    let found = match state.trim() {
        "disabled" => Found::Absent,
        "" => Found::Conflict(format!("{unit} is not installed")),
        state if state.starts_with("masked") => Found::Conflict(format!("{unit} is masked")),
        _ => Found::InPlace,
    };
    // Stopping a unit of a manager would shut its guests down.
    let now = unit.starts_with("lunfs-").then_some("--now");
    let disable = Vec::from_iter(["systemctl", "disable"].into_iter().chain(now).chain([unit]));
    Ok(Step {
        key: unit.into(),
        what: format!("{unit} is enabled"),
        scope: Scope::Machine,
        found,
        actions: vec![Action::run(&["systemctl", "enable", "--now", unit])],
        reversal: vec![Action::run(&disable)],
    })
}

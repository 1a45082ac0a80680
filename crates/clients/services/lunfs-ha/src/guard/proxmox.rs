//! On Proxmox VE, whose own HA restarts VMs, the guard only kills those of a fenced node.

use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_sys::text::encode;
use lunfs_sys::{FILE_EXPORTS, file_exports};
use rustix::process::Signal;

use crate::site::Site;
use crate::ticket::{GuardOrder, Target, Ticket};

/// Whether this machine has the HA of Proxmox VE, which needs the watchdog for itself.
pub fn is_installed() -> bool {
    Path::new("/usr/sbin/pve-ha-lrm").exists()
}

/// Begins or ends the guarding of the VMs with disks in `images`. May be repeated.
pub fn watch(site: &Site, images: &Path, is_on: bool) -> Result<()> {
    let target = Target::Proxmox(images.into());
    let mut known = Ticket::all_of(&site.point)?;
    known.retain(|ticket| ticket.order.target == target);
    if !is_on {
        known.iter().for_each(Ticket::remove);
        return Ok(());
    }
    if known.is_empty() {
        let (point, volume, lock) = (encode(&site.point), site.lease()?.volume, String::new());
        let id = u64::from_le_bytes(lunfs_sys::random_bytes());
        Ticket::file(
            id,
            GuardOrder { point, volume, lock, delay_ms: 0, target, uuid: String::new() },
        )?;
    }
    super::ensure(site.launch).map(drop)
}

/// Kills the VMs that have a disk open in `images`, or through an export of the volume at `point`.
pub(super) fn kill_users(images: &Path, point: &str) {
    let named = PathBuf::from(format!("{FILE_EXPORTS}{}", images.display()));
    let exports = file_exports().unwrap_or_default();
    // An export keeps its path when its disk moves, and one in a pool names no volume.
    let is_image =
        |file: &Path| file.ancestors().nth(2).and_then(Path::file_name) == images.file_name();
    let is_lost = |file: &Path| match exports.iter().rfind(|export| export.point == file) {
        Some(export) => export.source == point && (file.starts_with(&named) || is_image(file)),
        None => file.starts_with(images) || file.starts_with(&named),
    };
    for (name, qemu) in lunfs_vm::proxmox::processes() {
        if qemu.open_files().any(|(_, file)| is_lost(&file)) {
            let result = qemu.signal(Signal::KILL);
            tracing::error!(event = "killed", %name, ?result, "this node is fenced: its VM ends");
        }
    }
}

//! `lunfs-generator`: orders the mount units of lunfs after their storage and before VMs, so that
//! they stop in reverse. systemd runs it at boot and at each reload (systemd.generator(7)).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use lunfs_client::fstab::{Entry, entry};

use super::escape;
use super::request::MountRequest;

/// Where systemd lets generators write.
const OUTPUT: &str = "/run/systemd/generator";

/// Units that start or stop VMs, or open their disks. `lunfs@.service` has the same list.
const USERS: &str = "libvirtd.service virtqemud.service virtstoraged.service \
                     libvirt-guests.service pve-guests.service pve-ha-lrm.service qemu-kvm.service \
                     lunfs-ha.service";
/// Units that provide network storage, or tear it down when they stop.
const NETWORK_STORAGE: &str = "network-online.target remote-fs-pre.target iscsid.service \
                               iscsi.service open-iscsi.service blk-availability.service";

/// When a volume is mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// With the local file systems. Waiting for the network would be a cycle.
    Local,
    /// With `_netdev`, or by a command: then the storage may be on the network.
    Network,
}

/// Writes a drop-in for each mount into the directory in the first argument.
pub fn run() -> Result<ExitCode> {
    let dir = PathBuf::from(std::env::args_os().nth(1).context("only systemd runs this program")?);
    for (unit, text) in drop_ins() {
        let path = drop_in_path(&dir, &unit);
        fs::create_dir_all(path.parent().expect("it is in a directory"))
            .and_then(|()| fs::write(&path, text))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether systemd has the current order of this mount.
pub(super) fn is_current(unit: &str) -> bool {
    fs::read_to_string(drop_in_path(Path::new(OUTPUT), unit)).ok() == drop_ins().remove(unit)
}

fn drop_in_path(dir: &Path, unit: &str) -> PathBuf {
    dir.join(format!("{unit}.mount.d/lunfs.conf"))
}

/// By escaped mount point. An entry of fstab overrides a request.
fn drop_ins() -> BTreeMap<String, String> {
    let requested = MountRequest::all().into_iter().map(|request| {
        let stage = if request.is_by_hand { Stage::Network } else { stage_of(&request.options) };
        (escape(&request.dir), drop_in(&request.source.to_string_lossy(), stage))
    });
    let path = std::env::var_os("SYSTEMD_FSTAB").unwrap_or_else(|| "/etc/fstab".into());
    // systemd makes no units from an unreadable fstab, and the requested mounts need their order.
    let fstab = fs::read(path).unwrap_or_default();
    requested.chain(String::from_utf8_lossy(&fstab).lines().filter_map(of_fstab_line)).collect()
}

fn of_fstab_line(line: &str) -> Option<(String, String)> {
    let Entry { source, point, options, .. } = entry(line).filter(|entry| entry.is_volume)?;
    // systemd resolves links. Without a trailing slash, this does not call a daemon mounted there.
    let point = PathBuf::from_iter(point.components());
    let name = escape(&fs::canonicalize(&point).unwrap_or(point));
    let mut text = drop_in(&source.to_string_lossy(), stage_of(&options));
    // Without its device, the unit fails before it has started the service.
    text.push_str(&format!("OnFailure=lunfs@{name}.service\n"));
    if !options.split(',').any(|option| option.starts_with("x-systemd.mount-timeout=")) {
        // Only the volume knows how long a join may take. The helpers bound their own waits.
        text.push_str("[Mount]\nTimeoutSec=infinity\n");
    }
    Some((name, text))
}

fn stage_of(options: &str) -> Stage {
    if options.split(',').any(|option| option == "_netdev") { Stage::Network } else { Stage::Local }
}

fn drop_in(source: &str, stage: Stage) -> String {
    let mut text = format!("# Made by lunfs-generator.\n[Unit]\nBefore={USERS}\n");
    text.push_str("After=multipathd.service\n");
    if stage == Stage::Network {
        text.push_str(&format!("Wants=network-online.target\nAfter={NETWORK_STORAGE}\n"));
        text.push_str("After=local-fs.target network.target\n");
        // From the mount table, systemd would take it for local and order it before the above.
        text.push_str("DefaultDependencies=no\nConflicts=umount.target\nBefore=umount.target\n");
    }
    let is_image = source.starts_with('/') && !source.starts_with("/dev/");
    if is_image && !source.contains(['"', '\\', '\n']) {
        text.push_str(&format!("RequiresMountsFor=\"{}\"\n", source.replace('%', "%%")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_network_mount_waits_for_the_network() {
        let (unit, text) =
            of_fstab_line("/dev/mapper/a /no/ds1/ lunfs nofail,_netdev 0 0").unwrap();
        assert_eq!(unit, "no-ds1");
        assert!(
            text.contains("open-iscsi.service") && !text.contains("RequiresMountsFor"),
            "{text}"
        );
        let (unit, text) = of_fstab_line("/srv/a\\040b.img /no/a\\040b fuse.lunfs").unwrap();
        assert_eq!(unit, "no-a\\x20b");
        assert!(!text.contains("iscsi") && text.contains("MountsFor=\"/srv/a b.img\""), "{text}");
        assert!(text.contains("libvirt-guests.service") && !text.contains("DefaultDependencies"));
    }

    #[test]
    fn a_mount_has_no_time_limit_but_its_own_and_its_failure_starts_the_service() {
        let (_, text) = of_fstab_line("/dev/mapper/a /no/ds1 lunfs nofail").unwrap();
        assert!(text.contains("OnFailure=lunfs@no-ds1.service\n[Mount]\nTimeoutSec=infinity\n"));
        let (_, text) = of_fstab_line("/dev/a /no/a lunfs ro,x-systemd.mount-timeout=9").unwrap();
        assert!(!text.contains("TimeoutSec"), "{text}");
    }

    #[test]
    fn other_lines_of_fstab_are_skipped() {
        for line in ["", "#/a /b lunfs", "# /a lunfs", "/dev/a /lunfs ext4 defaults", "/a /b"] {
            assert_eq!(of_fstab_line(line), None, "{line}");
        }
    }
}

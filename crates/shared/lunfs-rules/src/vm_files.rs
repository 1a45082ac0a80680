//! Which plain files belong to VMs, by their names.
//!
//! libvirt's hook and the plugin for Proxmox VE find these on any member of a pool. Nothing follows
//! any other file.

use std::ffi::OsStr;
use std::path::Path;

/// The attachment that a disk of libvirt gets, unless it would lose something by that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preferred {
    /// A file export, which every disk can have.
    File,
    /// A vhost-user-blk export.
    VhostUserBlk,
}

/// Images, media, UEFI variables and the states of TPMs.
const EXTENSIONS: [&str; 12] =
    ["raw", "img", "qcow2", "qed", "vmdk", "vdi", "vhd", "vhdx", "iso", "fd", "nvram", "tpm"];
/// The directories in which libvirt and Proxmox VE keep files of any name.
const DIRECTORIES: [&str; 4] = ["nvram", "template/cache", "snippets", "import"];

fn has_extension(name: &Path, wanted: &[&str]) -> bool {
    let is_wanted = |own: &OsStr| wanted.iter().any(|other| own.eq_ignore_ascii_case(other));
    name.extension().is_some_and(is_wanted)
}

fn file_name(name: &Path) -> std::borrow::Cow<'_, str> {
    name.file_name().unwrap_or_default().to_string_lossy()
}

/// Whether a name is that of a VM's file.
pub fn is_of_vm(name: &Path) -> bool {
    let dir = name.parent().unwrap_or(name);
    has_extension(name, &EXTENSIONS)
        || file_name(name).to_ascii_lowercase().ends_with("vars")
        || DIRECTORIES.iter().any(|known| dir.ends_with(known))
        || dir.ends_with("dump") && file_name(name).starts_with("vzdump-")
}

/// Whether a name is that of an image which a VM writes as a disk.
pub fn is_disk_image(name: &Path) -> bool {
    let is_state = file_name(name).starts_with("vm-") && file_name(name).contains("-state-");
    has_extension(name, &["raw", "img", "qcow2", "qed", "vmdk", "vdi", "vhd", "vhdx"])
        && !is_medium(name)
        && !is_state
}

/// Whether a file may be the definition that an import or a restore has left beside a disk.
pub fn is_definition(name: &Path) -> bool {
    has_extension(name, &["xml", "conf"])
}

/// Whether VMs only read a file: an ISO image, or a cloud-init drive of Proxmox VE.
pub fn is_medium(name: &Path) -> bool {
    let file = file_name(name);
    let id = file.strip_prefix("vm-").and_then(|rest| rest.split_once("-cloudinit."));
    has_extension(name, &["iso"]) || id.is_some_and(|(id, _)| id.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_that_a_manager_follows_belong_to_vms() {
        for (name, wanted) in [
            ("images/100/vm-100-cloudinit.qcow2", [true, true]),
            ("template/iso/Windows.ISO", [true, true]),
            ("images/100/vm-100-state-one.raw", [true, false]),
            ("nvram/web_VARS.fd", [true, false]),
            ("pve/dump/vzdump-qemu-100.vma.zst", [true, false]),
            ("template/cache/debian.tar.zst", [true, false]),
            ("dump/database.sql", [false, false]),
            ("app/vzdump-notes", [false, false]),
            ("web_VARS", [true, false]),
            ("vm-web-cloudinit.qcow2", [true, false]),
            ("app/cache/index", [false, false]),
            ("ubuntu-cloudinit.qcow2", [true, false]),
        ] {
            let name = Path::new(name);
            assert_eq!([is_of_vm(name), is_medium(name)], wanted, "{name:?}");
        }
    }

    #[test]
    fn media_and_saved_states_are_no_disk_images() {
        for (name, wanted) in [
            ("vm-100-disk-0.raw", [true, false]),
            ("real-state-db.qcow2", [true, false]),
            ("vm-100-state-one.raw", [false, false]),
            ("vm-100-cloudinit.qcow2", [false, false]),
            ("web.xml", [false, true]),
        ] {
            let name = Path::new(name);
            assert_eq!([is_disk_image(name), is_definition(name)], wanted, "{name:?}");
        }
    }
}

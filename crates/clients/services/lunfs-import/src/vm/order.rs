//! What the user has asked for, which holds for each VM of a command.

use std::path::PathBuf;

use lunfs_mover::job::Options;
use lunfs_vm::Preferred;
use lunfs_vm::translate::{Devices, Mapping};

use super::inspect::Adjustments;

/// How far an import goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The disks are complete when they get their names.
    Copy,
    /// They are usable before their data has arrived.
    Instant,
    /// They get no names. A second VM without a network gets clones of what they have.
    Test,
}

/// The options of an import.
pub struct Order<'a> {
    /// A directory of a volume or pool, as an absolute path.
    pub to: PathBuf,
    /// The new name of the only VM.
    pub name: Option<&'a str>,
    /// The storage of Proxmox VE; `None` for libvirt.
    pub storage: Option<&'a str>,
    /// The version of the QEMU of Proxmox VE, if that is installed.
    pub qemu: Option<(u32, u32)>,
    /// The bridges of the networks.
    pub map: Vec<Mapping>,
    /// Each VM is added to its manager on this machine.
    pub registers: bool,
    /// How libvirt then attaches its disks; `None` for the default.
    pub attachment: Option<Preferred>,
    /// It is for several VMs.
    pub is_batch: bool,
    /// The virtual hardware. With [`Devices::Converted`], virt-v2v prepares the guests for it.
    pub devices: Devices,
    /// How far it goes.
    pub mode: Mode,
    /// What to leave out, and what to keep.
    pub adjustments: Adjustments<'a>,
    /// The manifest of an OVF is compared.
    pub verifies: bool,
    /// The options of the mover.
    pub options: Options,
}

/// The IDs of a VM in Proxmox VE.
#[derive(Clone, Copy, Default)]
pub struct Ids {
    /// Its own.
    pub own: Option<u32>,
    /// That of its test.
    pub test: Option<u32>,
}

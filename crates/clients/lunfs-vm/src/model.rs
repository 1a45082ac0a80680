//! The model of a VM, and the rules and messages that both readers share.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::value::{self, shown};
use crate::{CPUS_MAX, DISKS_MAX, FILE_NAME_MAX, MEMORY_MAX, NICS_MAX};

/// VMware's default, in MiB.
pub(crate) const DEFAULT_MEMORY: u64 = 32;
pub(crate) const RESERVATIONS: &str = "reservations and limits of resources";

/// A VM as its source describes it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Vm {
    /// The display name; may be empty.
    pub name: String,
    /// The annotation.
    pub notes: String,
    /// The source's name of the guest system, in lower case.
    pub guest_os: String,
    /// The BIOS UUID as vSphere shows it.
    pub uuid: Option<String>,
    /// The generation ID, in the byte order with which QEMU shows the guest the same value.
    pub generation_id: Option<String>,
    /// The number of CPUs.
    pub cpus: u32,
    /// Ignored unless it divides `cpus`.
    pub cores_per_socket: u32,
    /// In bytes.
    pub memory: u64,
    /// The firmware.
    pub firmware: Firmware,
    /// Whether the hardware clock shows local time.
    pub has_local_time: bool,
    /// In order of bus (SCSI, SATA, IDE, NVMe), controller and unit.
    pub disks: Vec<Disk>,
    /// An index into `disks`, if there are any.
    pub boot_disk: usize,
    /// The number of CD drives.
    pub cd_drives: usize,
    /// The network cards, in order.
    pub nics: Vec<Nic>,
    /// Settings and devices that an import does not keep.
    pub lost: Vec<String>,
    /// Reasons that prevent an import, each with its remedy.
    pub obstacles: Vec<String>,
}

/// The firmware of a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Firmware {
    /// A PC BIOS.
    #[default]
    Bios,
    /// UEFI without Secure Boot.
    Uefi,
    /// UEFI with Secure Boot.
    SecureBoot,
}

impl Firmware {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bios => "bios",
            Self::Uefi => "uefi",
            Self::SecureBoot => "uefi-secure-boot",
        }
    }

    pub(crate) fn new(keyword: &str, is_secure: bool) -> Self {
        match keyword.contains("efi") {
            true if is_secure => Self::SecureBoot,
            true => Self::Uefi,
            false => Self::Bios,
        }
    }
}

/// A hard disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Disk {
    /// Such as `scsi0:1`; unique within the VM.
    pub node: String,
    /// `None` for an empty disk of an OVF, which always has a capacity.
    pub file: Option<DiskFile>,
    /// The size that an OVF states, in bytes.
    pub capacity: Option<u64>,
    /// The disk's controller in the source.
    pub controller: Controller,
}

/// The image of a disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DiskFile {
    /// The decoded `fileName`, or the `href` as written. It may lead anywhere.
    pub name: String,
    /// `ovf:size`.
    pub len: Option<u64>,
    /// `ovf:chunkSize`; never zero.
    pub chunk: Option<u64>,
}

impl DiskFile {
    pub(crate) fn new(name: &str) -> Result<Self> {
        ensure!(!name.is_empty(), "the disk has no file name; the configuration may be truncated");
        ensure!(name.len() <= FILE_NAME_MAX, "the file name has more than {FILE_NAME_MAX} bytes");
        Ok(Self { name: name.into(), ..Self::default() })
    }
}

/// The model of a disk controller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Controller {
    /// A model that QEMU lacks, such as BusLogic or LSI Logic Parallel (53C1030).
    #[default]
    OtherScsi,
    /// LSI Logic SAS.
    LsiSas,
    /// VMware Paravirtual.
    Pvscsi,
    /// AHCI.
    Sata,
    /// IDE.
    Ide,
    /// NVMe.
    Nvme,
}

impl Controller {
    /// In the order of their disks.
    pub(crate) const BUSES: [&str; 4] = ["scsi", "sata", "ide", "nvme"];

    pub(crate) fn new(bus: &str, model: &str) -> Self {
        match (bus, model) {
            ("sata", _) => Self::Sata,
            ("ide", _) => Self::Ide,
            ("nvme", _) => Self::Nvme,
            (_, "pvscsi" | "virtualscsi") => Self::Pvscsi,
            (_, "lsisas1068" | "lsilogicsas") => Self::LsiSas,
            _ => Self::OtherScsi,
        }
    }
}

/// A network card.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Nic {
    /// A unicast address, in lower case with colons.
    pub mac: Option<String>,
    /// The name of the network, else the ID of the port group or the type of the connection.
    pub network: String,
    /// The source's name of the model, in lower case; may be empty.
    pub model: String,
    /// Whether the link is down when the VM starts.
    pub is_disconnected: bool,
}

/// A reason that prevents an import.
#[derive(Clone, Copy)]
pub(crate) enum Obstacle {
    RawDevice,
    Encryption,
    Tpm,
    Shared,
    Suspended,
    Parent,
    Url,
    PersistentMemory,
}

impl Obstacle {
    fn text(self) -> &'static str {
        match self {
            Self::RawDevice => {
                "is a raw device mapping or SCSI passthrough device; remove it from the VM, or \
                 replace it with a copy from `vmkfstools -i`"
            }
            Self::Encryption => "is encrypted; decrypt it in VMware",
            Self::Tpm => {
                "has a TPM, whose keys cannot be imported; suspend BitLocker and other users of \
                 the TPM, then remove it in VMware"
            }
            Self::Shared => {
                "is a shared disk (multi-writer or bus sharing); remove it from the VM, and \
                 import it once with `lunfs disk create --from`"
            }
            Self::Suspended => "is suspended; resume it in VMware, and shut it down",
            Self::Parent => "has a parent disk (parentRef); export the VM again with whole disks",
            Self::Url => "has a URL as its file; download the file, and put its name in the OVF",
            Self::PersistentMemory => {
                "has persistent memory (NVDIMM); copy its data to a disk, and remove it in VMware"
            }
        }
    }
}

impl Vm {
    pub(crate) fn lose(&mut self, phrase: impl Into<String>) {
        self.lost.push(phrase.into());
    }

    pub(crate) fn refuse(&mut self, subject: &str, obstacle: Obstacle) {
        self.obstacles.push(format!("{subject} {}", obstacle.text()));
    }

    pub(crate) fn add_nic(&mut self, address: &str, nic: Nic) {
        let mac = value::mac(address);
        if mac.is_none() && !address.is_empty() {
            self.lose(format!("the invalid MAC address {}", shown(address)));
        }
        self.nics.push(Nic { mac, ..nic });
    }

    /// VMware puts the bytes into SMBIOS as they are. Guests read the first three fields as
    /// little-endian if SMBIOS has version 2.7, while QEMU's guests see the UUID as it is written.
    pub(crate) fn set_uuid(&mut self, text: &str, has_smbios_2_7: bool) {
        let bytes = value::hex_bytes(text).filter(|bytes| *bytes != [0; 16]);
        self.uuid = bytes.map(value::uuid);
        match bytes {
            Some(bytes) if has_smbios_2_7 => {
                self.lose(format!("the UUID's byte order (the guest saw {})", value::guid(bytes)));
            }
            None if !text.is_empty() => self.lose(format!("the invalid UUID {}", shown(text))),
            _ => {}
        }
    }

    /// Completes a VM that was read. Without a boot order, VMware's BIOS tries IDE first.
    pub(crate) fn finish(mut self, boot_disk: Option<usize>) -> Result<Self> {
        self.check()?;
        let ide = self.disks.iter().position(|disk| disk.controller == Controller::Ide);
        self.boot_disk = boot_disk.or(ide).unwrap_or(0);
        if self.firmware != Firmware::Bios {
            self.lose("UEFI variables (boot entries and custom keys)");
        }
        for list in [&mut self.lost, &mut self.obstacles] {
            let mut seen = BTreeSet::new();
            list.retain(|phrase| seen.insert(phrase.clone()));
        }
        Ok(self)
    }

    pub(crate) fn check(&self) -> Result<()> {
        ensure!(self.disks.len() <= DISKS_MAX, "the VM has more than {DISKS_MAX} disks");
        ensure!(self.nics.len() <= NICS_MAX, "the VM has more than {NICS_MAX} network cards");
        ensure!((1..=CPUS_MAX).contains(&self.cpus), "the VM must have 1 to {CPUS_MAX} CPUs");
        ensure!(
            (1 << 20..=MEMORY_MAX).contains(&self.memory),
            "the VM must have 1 MiB to {} TiB of memory",
            MEMORY_MAX >> 40
        );
        Ok(())
    }
}

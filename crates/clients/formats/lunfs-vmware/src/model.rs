//! The model of a VM, and the rules and messages that both readers share.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use lunfs_sys::text::hex;

use crate::guest::Guest;
use crate::value::{self, shown};
use crate::{CPUS_MAX, DISKS_MAX, FILE_NAME_MAX, MEMORY_MAX, NICS_MAX};

/// VMware's default, in MiB.
pub(crate) const DEFAULT_MEMORY: u64 = 32;
/// The name of a VM's TPM among its devices.
pub const TPM: &str = "tpm";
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
    /// The same as its guest shows it.
    pub guest_uuid: Option<String>,
    /// The serial number of the machine.
    pub serial: Option<String>,
    /// The generation ID, in the byte order with which QEMU shows the guest the same value.
    pub generation_id: Option<String>,
    /// The number of CPUs.
    pub cpus: u32,
    /// All CPUs share one socket unless this divides `cpus`.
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
    /// The NICs, in order.
    pub nics: Vec<Nic>,
    /// Settings and devices that an import does not keep.
    pub lost: Vec<String>,
    /// It gets a new, empty TPM.
    pub has_new_tpm: bool,
    /// Reasons that prevent an import.
    pub obstacles: Vec<Obstacle>,
}

/// A reason that prevents an import.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Obstacle {
    /// The device without which it ends, if any: a drive such as `scsi0:1`, or [`TPM`].
    pub device: Option<String>,
    /// The cause, and its remedy.
    pub text: String,
}

/// The sizes of a disk's sectors, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sectors {
    /// The unit of its addresses.
    pub logical: u32,
    /// The unit that it writes atomically.
    pub physical: u32,
}

impl Default for Sectors {
    fn default() -> Self {
        Self { logical: 512, physical: 512 }
    }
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
    /// Its sectors. Those of a VMX are in the descriptor of the disk.
    pub sectors: Sectors,
    /// Other VMs write it too (multi-writer).
    pub is_shared: bool,
    /// Its guest sees the UUID of the disk as its serial.
    pub shows_uuid: bool,
    /// That UUID, in 32 hexadecimal digits, once the descriptor has told it.
    pub uuid: Option<String>,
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

/// A NIC.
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

/// The cause of an obstacle.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
    RawDevice,
    Encryption,
    Tpm,
    SharedBus,
    SharedCopy,
    Suspended,
    Parent,
    Url,
    PersistentMemory,
    Arm,
}

impl Cause {
    fn text(self) -> &'static str {
        match self {
            Self::RawDevice => {
                "is a raw device mapping or SCSI passthrough device; add --omit DEVICE, and give \
                 its LUN to the new VM"
            }
            Self::Encryption => "is encrypted; decrypt it in VMware",
            Self::Tpm => {
                "has a TPM, whose keys cannot be imported; suspend BitLocker or have its recovery \
                 key at hand, and add --new-tpm or --omit DEVICE (in a batch, --new-tpm=VM)"
            }
            Self::SharedBus => {
                "is on a shared bus, whose reservations no guest gets on lunfs; add --omit DEVICE, \
                 and give the cluster a LUN of its own"
            }
            Self::SharedCopy => {
                "is this VM's copy of a disk that several VMs write; add --omit DEVICE, import one \
                 copy with `lunfs disk create --from`, anchor it, and give it to all"
            }
            Self::Suspended => "is suspended; resume it in VMware, and shut it down",
            Self::Parent => "has a parent disk (parentRef); export the VM again with whole disks",
            Self::Url => "has a URL as its file; download the file, and put its name in the OVF",
            Self::PersistentMemory => {
                "has persistent memory; copy its data to a disk, and add --omit DEVICE"
            }
            Self::Arm => "is for Arm; import its disks with `lunfs disk create --from`",
        }
    }
}

impl Vm {
    pub(crate) fn lose(&mut self, phrase: impl Into<String>) {
        self.lost.push(phrase.into());
    }

    /// Adds an obstacle of the whole VM.
    pub(crate) fn refuse(&mut self, cause: Cause) {
        let device = match cause {
            Cause::Tpm => Some(TPM),
            Cause::PersistentMemory => Some("nvdimm"),
            Cause::RawDevice => Some("passthrough"),
            _ => None,
        };
        let subject = if matches!(cause, Cause::RawDevice) { "a device" } else { "the VM" };
        self.add_obstacle(subject, device, cause);
    }

    pub(crate) fn refuse_drive(&mut self, node: &str, cause: Cause) {
        self.add_obstacle(node, Some(node), cause);
    }

    fn add_obstacle(&mut self, subject: &str, device: Option<&str>, cause: Cause) {
        let text = format!("{subject} {}", cause.text().replace("DEVICE", device.unwrap_or("")));
        let obstacle = Obstacle { device: device.map(Into::into), text };
        if !self.obstacles.contains(&obstacle) {
            self.obstacles.push(obstacle);
        }
    }

    /// Leaves a disk out, or a device that is an obstacle. Returns whether the VM had it.
    pub fn omit(&mut self, device: &str) -> bool {
        let had_obstacle = self.end_obstacles_of(device);
        let index = self.disks.iter().position(|disk| disk.node == device);
        if let Some(index) = index {
            self.disks.remove(index);
            self.boot_disk = match self.boot_disk.cmp(&index) {
                Ordering::Less => self.boot_disk,
                Ordering::Equal => 0,
                Ordering::Greater => self.boot_disk - 1,
            };
        }
        let had = had_obstacle || index.is_some();
        match device {
            _ if !had => {}
            TPM => {
                self.lose("the TPM: BitLocker asks for its recovery key, unless it is suspended");
            }
            _ => self.lose(format!("the device {device}, with all its data")),
        }
        had
    }

    /// Replaces its TPM, if it has one.
    pub fn renew_tpm(&mut self) {
        if self.end_obstacles_of(TPM) {
            self.has_new_tpm = true;
            self.lose(
                "the keys in the TPM: BitLocker asks for its recovery key, unless it is suspended",
            );
        }
    }

    fn end_obstacles_of(&mut self, device: &str) -> bool {
        let count = self.obstacles.len();
        self.obstacles.retain(|obstacle| obstacle.device.as_deref() != Some(device));
        self.obstacles.len() < count
    }

    pub(crate) fn add_nic(&mut self, address: &str, nic: Nic) {
        let mac = value::mac(address);
        if mac.is_none() && !address.is_empty() {
            self.lose(format!("the invalid MAC address {}", shown(address)));
        }
        self.nics.push(Nic { mac, network: value::unescaped(&nic.network), ..nic });
    }

    /// Sets the UUID as both the source and the guest show it, and returns its bytes.
    pub(crate) fn set_uuid(&mut self, text: &str) -> Option<[u8; 16]> {
        let bytes = value::hex_bytes(text).filter(|bytes| *bytes != [0; 16]);
        (self.uuid, self.guest_uuid) = (bytes.map(value::uuid), bytes.map(value::uuid));
        if bytes.is_none() && !text.is_empty() {
            self.lose(format!("the invalid UUID {}", shown(text)));
        }
        bytes
    }

    /// VMware puts the bytes into SMBIOS as they are, and derives the serial from them. Windows
    /// reads the first three fields as little-endian, and so do all guests if SMBIOS has version
    /// 2.7. QEMU's guests see a UUID as it is written.
    pub(crate) fn set_vmware_uuid(&mut self, text: &str, has_smbios_2_7: bool) {
        let Some(bytes) = self.set_uuid(text) else { return };
        if has_smbios_2_7 || Guest::new(&self.guest_os).is_windows {
            self.guest_uuid = Some(value::guid(bytes));
        }
        let half = |half: &[u8]| Vec::from_iter(half.chunks(1).map(hex)).join(" ");
        self.serial = Some(format!("VMware-{}-{}", half(&bytes[..8]), half(&bytes[8..])));
    }

    /// Completes a VM that was read. Without a boot order, VMware's BIOS tries IDE first.
    pub(crate) fn finish(mut self, boot_disk: Option<usize>) -> Result<Self> {
        self.check()?;
        let ide = self.disks.iter().position(|disk| disk.controller == Controller::Ide);
        self.boot_disk = boot_disk.or(ide).unwrap_or(0);
        if self.firmware != Firmware::Bios {
            self.lose("UEFI variables (boot entries and custom keys)");
        }
        self.name = value::unescaped(&self.name);
        let mut seen = BTreeSet::new();
        self.lost.retain(|phrase| seen.insert(phrase.clone()));
        Ok(self)
    }

    /// Fails if it is beyond the limits of this crate.
    pub fn check(&self) -> Result<()> {
        ensure!(self.disks.len() <= DISKS_MAX, "the VM has more than {DISKS_MAX} disks");
        ensure!(self.nics.len() <= NICS_MAX, "the VM has more than {NICS_MAX} NICs");
        ensure!((1..=CPUS_MAX).contains(&self.cpus), "the VM must have 1 to {CPUS_MAX} CPUs");
        ensure!(
            (1 << 20..=MEMORY_MAX).contains(&self.memory),
            "the VM must have 1 MiB to {} TiB of memory",
            MEMORY_MAX >> 40
        );
        Ok(())
    }
}

//! The configuration of a VM of VMware, read from its VMX or OVF.
//!
//! The crate does no I/O. Its input is untrusted: input beyond the limits below is an error, and
//! so is XML with a DTD. Each disk of the input is in [`Vm::disks`], or is named by an error, an
//! obstacle or a loss, and so is each unknown setting that may concern a disk. These messages are
//! printable; names and notes may hold any character.

#![forbid(unsafe_code)]

mod dictionary;
pub mod guest;
mod model;
pub mod ovf;
mod settings;
pub mod value;
pub mod vmsd;
pub mod vmx;

pub use model::{Controller, Disk, DiskFile, Firmware, Nic, Obstacle, Sectors, TPM, Vm};
pub use settings::loss;
pub use value::unescaped;
pub use vmsd::Snapshot;

/// The longest input, in bytes.
pub const TEXT_MAX: usize = 8 << 20;
/// The most keys of a VMX or VMSD.
pub const KEYS_MAX: usize = 65_536;
/// The longest name of a disk's file, in bytes.
pub const FILE_NAME_MAX: usize = 1024;
/// The most disks of a VM.
pub const DISKS_MAX: usize = 256;
/// The most NICs of a VM.
pub const NICS_MAX: usize = 32;
/// The most CPUs of a VM.
pub const CPUS_MAX: u32 = 1024;
/// The most memory of a VM, in bytes.
pub const MEMORY_MAX: u64 = 64 << 40;
/// The most VMs of an OVF.
pub const VMS_MAX: usize = 256;
/// The most hardware items of a VM in an OVF.
pub const ITEMS_MAX: usize = 1024;
/// The deepest nesting of XML elements.
pub const XML_DEPTH_MAX: usize = 32;
/// The most attributes of an XML element and its ancestors together.
pub const XML_ATTRIBUTES_MAX: usize = 128;
/// The most XML nodes.
pub const XML_NODES_MAX: u32 = 200_000;

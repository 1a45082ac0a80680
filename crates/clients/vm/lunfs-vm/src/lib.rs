//! What a VM is: its identity, its definition, its files, and the manager that has it.
//!
//! Only this crate runs the programs of libvirt and Proxmox VE, and reads or writes their files.
//! Each module imports only from earlier rows. `cargo xtask tidy` enforces both.
//!
//! | module | purpose |
//! |---|---|
//! | `command` | runs a manager's program |
//! | `vm`, [`translate`] | a VM and its files; the definition for a VM of VMware |
//! | [`attach`], [`autostart`] | the export of one file; what a late volume completes |
//! | `manager`, [`setup`] | what each manager does; a step that prepares a machine |
//! | [`libvirt`], [`proxmox`] | the two managers |
//! | `managers` | which of them has a VM |
//! | [`still`] | holds a guest still for a snapshot, under its manager's lock |
//! | [`census`] | the VMs of this machine, and those that others have published |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod attach;
pub mod autostart;
pub mod census;
mod command;
pub mod libvirt;
mod manager;
mod managers;
pub mod proxmox;
mod qemu_conf;
pub mod setup;
pub mod still;
pub mod translate;
mod vm;

pub use self::manager::{Claim, Hypervisor, NewVm, Pause, Preferred};
pub use self::managers::{manager_of, setup_for};
pub use self::vm::{Attachment, File, Role, Vm, ensure_settled, existing};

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
//! | `manager` | what each manager does |
//! | [`libvirt`], [`proxmox`] | the two managers |
//! | `managers` | which of them has a VM |
//! | [`still`] | holds a guest still for a snapshot, under its manager's lock |

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod attach;
pub mod autostart;
mod command;
pub mod libvirt;
mod manager;
mod managers;
pub mod proxmox;
pub mod still;
pub mod translate;
mod vm;

pub use self::manager::{Claim, Hypervisor, NewVm, Pause, Preferred};
pub use self::managers::manager_of;
pub use self::vm::{Attachment, File, Role, Vm};

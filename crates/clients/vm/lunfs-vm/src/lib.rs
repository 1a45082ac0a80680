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
//! | [`summary`], `users` | what other machines need to know of a VM; the VM that uses a file |
//! | [`records`] | the record and the lock of each VM, and libvirt's copies of it |
//! | [`still`] | holds a guest still for a snapshot, under its lock |
//! | `install`, [`survey`] | adds a VM or replaces its definition; the VMs of all machines |
#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod attach;
pub mod autostart;
mod command;
mod install;
pub mod libvirt;
mod manager;
mod managers;
pub mod proxmox;
mod qemu_conf;
pub mod records;
pub mod setup;
pub mod still;
pub mod summary;
pub mod survey;
pub mod translate;
mod users;
mod vm;

pub use self::install::{
    Identity, ensure_installable, ensure_name_is_free, ensure_unknown, install, reserve,
};
pub use self::manager::{Claim, Hypervisor, LOCK_TIMEOUT, NewVm, Outcome, Pause, Preferred};
pub use self::managers::{manager_of, setup_for};
pub use self::users::Users;
pub use self::vm::{Attachment, BEFORE_RESTORE, CREATED, File, Role, Vm, ensure_settled, existing};

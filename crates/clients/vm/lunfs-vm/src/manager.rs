//! What the manager of VMs on this machine does, be it libvirt or Proxmox VE.

use std::time::Duration;

use anyhow::Result;
pub use lunfs_rules::vm_files::Preferred;
use serde::{Deserialize, Serialize};

use crate::vm::{File, Vm};

/// How long the lock of a VM is waited for. It outlasts the freeze of another run.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// A way to hold a guest still.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pause {
    /// Its processors stop. This ends first, since a thaw needs them.
    Suspend,
    /// Its agent freezes its file systems.
    Freeze,
    /// Its manager starts no task of its own, such as a migration. This ends last.
    Tasks,
}

/// What a manager has answered to the beginning or the end of a pause. After an error instead, the
/// command may still take effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It has begun, or has lasted until now.
    Done,
    /// It has not begun, for this reason. Ending it could end that of another program.
    Refused(String),
    /// It has ended too early, as Windows ends a freeze after ten seconds.
    Lapsed,
}

/// A VM that a restore or an import creates.
#[derive(Clone, Default)]
pub struct NewVm {
    /// Its name, as in [`Vm::name`].
    pub name: String,
    /// Tells this work from any other, as in `restoring the backup 1a2b`.
    pub task: String,
    /// Its XML or its configuration.
    pub definition: String,
    /// For libvirt: the attachment of its disks. `None`: the one that they have, or else the
    /// fastest that works on this machine.
    pub attachment: Option<Preferred>,
    /// For Proxmox VE: the drives that only it can create, each as a key and a value.
    pub new_drives: Vec<(String, String)>,
}

/// Who has the name of a VM.
#[derive(Debug, PartialEq, Eq)]
pub enum Claim {
    /// Nobody.
    Free,
    /// An unfinished VM, which cannot start.
    Reserved {
        /// Its [`NewVm::task`].
        task: String,
        /// Its files.
        files: Vec<File>,
    },
    /// A guest.
    Taken,
}

/// A hypervisor, as its manager on this machine offers it. Each `name` is that of [`Vm::name`].
pub trait Hypervisor: Sync {
    /// The names of this machine's VMs.
    fn list(&self, only_running: bool) -> Result<Vec<String>>;

    /// Reads a VM of this machine.
    fn describe(&self, name: &str) -> Result<Vm>;

    /// The UUID of a VM of this machine, if it has one.
    fn uuid_of(&self, name: &str) -> Result<Option<String>>;

    /// Whether its guest runs, and is not paused.
    fn is_running(&self, name: &str) -> Result<bool>;

    /// Begins a pause of a running guest.
    fn pause(&self, name: &str, pause: Pause) -> Result<Outcome>;

    /// Ends it. After [`Outcome::Lapsed`], only [`Hypervisor::is_held`] tells whether it has ended.
    fn resume(&self, name: &str, pause: Pause) -> Result<Outcome>;

    /// The command that does so, for people.
    fn resume_command(&self, name: &str, pause: Pause) -> String;

    /// Whether its guest is in such a pause. It is an error if the guest does not say.
    fn is_held(&self, name: &str, pause: Pause) -> Result<bool>;

    /// Who has a name.
    fn claim_on(&self, name: &str) -> Result<Claim>;

    /// Keeps a free name for a new VM, as far as the manager can, and fails if it is not free.
    fn reserve(&self, new: &NewVm) -> Result<()>;

    /// Adds a VM whose files are complete, under its reserved name. It replaces no other.
    fn define(&self, new: &NewVm) -> Result<()>;

    /// Fails unless a name is free, or is that of a stopped VM of this machine with this UUID.
    fn ensure_installable(&self, name: &str, uuid: Option<&str>) -> Result<()>;

    /// Adds a VM as it is defined, or replaces the one that [`Hypervisor::ensure_installable`] has
    /// accepted. Memory that was saved of that is discarded, since it is older than the disks.
    fn install(&self, name: &str, definition: &str) -> Result<()>;

    /// Whether a VM is shut off. It is an error if it was saved, and so has writes in its memory.
    fn is_off(&self, name: &str) -> Result<bool>;

    /// Boots a VM.
    fn start(&self, name: &str) -> Result<()>;

    /// Asks its guest to shut down. This waits up to `limit`, or not at all.
    fn shut_down(&self, name: &str, limit: Duration) -> Result<()>;

    /// The command that starts a VM, for people.
    fn start_command(&self, name: &str) -> String;

    /// Says how a drive that cannot be backed up gets into backups, or stays out of them.
    fn backup_advice(&self, vm: &Vm, drive: &File) -> String;
}

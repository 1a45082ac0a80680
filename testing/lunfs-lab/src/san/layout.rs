//! Where the array and the machines of a bed run.
//!
//! | layout | array | machines |
//! |---|---|---|
//! | `Own` | `lunfs-array` on this machine's loopback | a guest each |
//! | `Lio`, `Nvme`, `Tgt` | that target in a guest | a guest each, linked by sockets |
//! | `Solo`, `NvmeSolo` | LIO or the NVMe target in the only guest | namespaces of that guest |

use clap::ValueEnum;

/// Where the array and the machines run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Layout {
    /// lunfs-array on the loopback, and a guest for each machine
    Own,
    /// LIO in a guest, and a guest for each machine
    Lio,
    /// One guest that is LIO and all machines
    Solo,
    /// The NVMe/TCP target of Linux in a guest, and a guest for each machine
    Nvme,
    /// One guest that is the NVMe/TCP target and all machines
    NvmeSolo,
    /// tgt in a guest, and a guest for each machine
    Tgt,
}

impl Layout {
    /// Whether the machines are namespaces of the array's guest.
    pub fn is_solo(self) -> bool {
        matches!(self, Layout::Solo | Layout::NvmeSolo)
    }

    /// Whether the target is LIO.
    pub fn is_lio(self) -> bool {
        matches!(self, Layout::Lio | Layout::Solo)
    }

    /// Whether the LUN is an NVMe namespace.
    pub fn is_nvme(self) -> bool {
        matches!(self, Layout::Nvme | Layout::NvmeSolo)
    }
}

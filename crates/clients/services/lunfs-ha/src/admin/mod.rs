//! The changes that an administrator makes with `lunfs ha`. They only write records; the agents
//! start, stop and move the workloads.
//!
//! | module | purpose |
//! |---|---|
//! | [`scope`] | the volumes that a command concerns |
//! | [`add`] | puts a workload under HA, or changes it |
//! | [`workloads`] | starts, stops and removes workloads, and activates those of a copy |
//! | [`moves`] | evacuates and balances machines |
//! | [`records`] | waits for a move of the records to another volume |
//! | [`rules`] | adds and removes rules of placement |

pub mod add;
pub mod moves;
pub mod records;
pub mod rules;
pub mod scope;
pub mod workloads;

use anyhow::Result;
use lunfs_client::failure::require;

use crate::guard::proxmox;

/// Fails on Proxmox VE, since two managers would start the same VM twice.
pub fn ensure_no_proxmox() -> Result<()> {
    require!(
        !proxmox::is_installed(),
        Unsupported,
        "this is Proxmox VE, whose own HA restarts VMs: use `ha-manager add`"
    );
    Ok(())
}

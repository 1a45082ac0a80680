//! What failovers and their tests need of Proxmox VE.

use std::path::Path;

use anyhow::Result;
use lunfs_client::local_files::read;
use lunfs_mover::points::VmName;

use super::config::Config;
use super::{autostart, config_path, id_of, is_node, name_of, own_ids, read_config, under_ha};
use crate::command;

/// The name of the VM that a VM of this node tests, if any.
pub fn tested_by(name: &str) -> Result<Option<String>> {
    Ok(Config(&read_config(id_of(name))?).tested(id_of(name)).map(Into::into))
}

/// The names of the VMs of this node that are tests.
pub fn tests() -> Result<Vec<String>> {
    let mut all = Vec::new();
    for name in own_ids()?.into_iter().map(name_of) {
        if tested_by(&name)?.is_some() {
            all.push(name);
        }
    }
    Ok(all)
}

/// Turns a test off, and deletes it with its disks.
pub fn end_test(name: &str) -> Result<()> {
    assert!(tested_by(name)?.is_some(), "{name} is no test");
    let vmid = id_of(name).to_string();
    command::run(&["qm", "stop", &vmid])?;
    command::run(&["qm", "destroy", &vmid]).map(drop)
}

/// Puts a stopped VM under the HA of Proxmox VE, unless it is.
pub fn put_under_ha(vmid: u32) -> Result<()> {
    if under_ha()?.contains(&vmid) {
        // Its starts were refused while it lived at another site.
        return autostart::clear_error(&format!("vm:{vmid}"));
    }
    command::run(&["ha-manager", "add", &format!("vm:{vmid}"), "--state", "stopped"]).map(drop)
}

/// The VM of this node in whose directory an image is, if any.
pub fn owner_of(image: &Path) -> Result<Option<VmName>> {
    let dir = image.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    let (Ok(vmid), true) = (dir.parse(), is_node()) else { return Ok(None) };
    Ok(read(config_path(vmid))?
        .map(|text| VmName { name: name_of(vmid), uuid: Config(&text).uuid() }))
}

impl Config<'_> {
    /// Its place in the order of starts. Those without one come last.
    pub fn startup_order(self) -> i32 {
        let parts = self.value("startup").unwrap_or_default().split(',');
        let mut numbers = parts.filter_map(|part| part.trim_start_matches("order=").parse().ok());
        numbers.next().unwrap_or(i32::MAX)
    }
}

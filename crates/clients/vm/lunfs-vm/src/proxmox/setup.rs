//! What Proxmox VE needs for a volume.

use anyhow::Result;

use super::storages;
use crate::setup::{Action, Found, Needs, Scope, Step, Volume, is_below};

/// These load the plugin when they start.
const SERVICES: [&str; 5] = ["pvedaemon", "pveproxy", "pvestatd", "pvescheduler", "pve-ha-lrm"];
const CONTENT: &str = "images,rootdir,iso,vztmpl,backup,snippets";

/// All of it. The storage belongs to the whole cluster, so no node removes it again.
pub fn needs(Volume { point, name }: &Volume<'_>) -> Result<Needs> {
    let plugin = Step {
        key: "proxmox-plugin".into(),
        what: "the services of Proxmox VE have loaded the plugin".into(),
        scope: Scope::Machine,
        found: Found::Unknown,
        actions: vec![Action::restart("try-reload-or-restart", &SERVICES)],
        reversal: Vec::new(),
    };
    let all = storages()?.unwrap_or_default();
    let existing = all.iter().find(|storage| is_below(&storage.path, point));
    let found = match existing {
        Some(storage) if storage.is_lunfs => Found::InPlace,
        Some(storage) => Found::Conflict(format!("{} has the volume as a directory", storage.id)),
        None if all.iter().any(|storage| storage.id == *name) => {
            Found::Conflict(format!("Proxmox VE has another storage {name}: give --name"))
        }
        None => Found::Absent,
    };
    let shown = existing.map_or(*name, |storage| &storage.id);
    let add = ["pvesm", "add", "lunfs", name, "--path", point, "--content", CONTENT];
    let storage = Step {
        key: "proxmox-storage".into(),
        what: format!("the cluster has the storage {shown}"),
        // A node without the plugin drops it when it next writes the list of storages.
        scope: Scope::Boot,
        actions: Vec::from_iter((found == Found::Absent).then(|| Action::run(&add))),
        found,
        reversal: Vec::new(),
    };
    Ok(Needs { steps: vec![plugin, storage], ..Needs::default() })
}

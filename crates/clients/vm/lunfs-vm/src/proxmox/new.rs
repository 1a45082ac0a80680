//! A new VM of Proxmox VE.
//!
//! Its configuration is written first, and reserves the ID: Proxmox VE deletes the disks that bear
//! an ID together with whichever guest has that. Until the disks are complete, it has Proxmox's
//! lock `create`, and a comment by which the same task knows it again.
//!
//! Invariant: only a configuration with both is ever replaced, other than by a failover of its VM.

use std::fs;
use std::io::Write as _;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::local_files::read;
use lunfs_rules::advice;
use lunfs_sys::replace::{Draft, Outlives};

use super::config::Config;
use super::{config_path, files, guests};
use crate::command;
use crate::manager::{Claim, NewVm};

const MARKER: &str = "#lunfs is ";
const LOCK: &str = "lock: create";

impl<'t> Config<'t> {
    /// The task that has reserved its ID, and has not finished.
    pub fn reserved_for(self) -> Option<&'t str> {
        let task = self.0.lines().find_map(|line| line.strip_prefix(MARKER))?;
        self.0.lines().any(|line| line == LOCK).then_some(task)
    }
}

pub(super) fn claim_on(vmid: u32) -> Result<Claim> {
    let Some(text) = read(config_path(vmid))? else {
        return Ok(if guests()?.contains_key(&vmid) { Claim::Taken } else { Claim::Free });
    };
    Ok(match Config(&text).reserved_for() {
        Some(task) => Claim::Reserved { task: task.into(), files: files(&text)? },
        None => Claim::Taken,
    })
}

fn locked(new: &NewVm, definition: &str) -> String {
    format!("{MARKER}{}\n{LOCK}\n{definition}", new.task)
}

pub(super) fn reserve(vmid: u32, new: &NewVm) -> Result<()> {
    match claim_on(vmid)? {
        Claim::Free => {}
        Claim::Reserved { task, .. } if task == new.task => return Ok(()),
        _ => refuse!(Exists, "Proxmox VE has a guest {vmid} already"),
    }
    create(&config_path(vmid), &locked(new, &new.definition))
}

fn create(path: &str, text: &str) -> Result<()> {
    // The cluster file system refuses an ID that any node has.
    let written = fs::File::create_new(path).and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot create {path}"))
}

pub(super) fn define(vmid: u32, new: &NewVm) -> Result<()> {
    let path = config_path(vmid);
    let reserved = || {
        let text = read(&path)?.context("its configuration was removed")?;
        require!(
            Config(&text).reserved_for() == Some(&new.task),
            Failed,
            "its configuration was replaced"
        );
        Ok(text)
    };
    let mut definition = new.definition.clone();
    // While it is locked: after a crash in between, no VM starts without its TPM.
    for (key, value) in &new.new_drives {
        if Config(&reserved()?).value(key).is_none() {
            let option = format!("--{key}");
            command::run(&["qm", "set", &vmid.to_string(), "--skiplock", "1", &option, value])?;
        }
        let text = reserved()?;
        let drive = Config(&text).value(key).with_context(|| format!("it has got no {key}"))?;
        definition += &format!("{key}: {drive}\n");
    }
    reserved()?;
    replace(&path, &definition)
}

/// Adds a VM, or replaces its configuration. What only this site has stays.
pub(super) fn install(vmid: u32, definition: &str) -> Result<()> {
    let path = config_path(vmid);
    match read(&path)? {
        Some(old) => replace(&path, &Config(definition).in_place_of(Config(&old))),
        None => create(&path, definition),
    }
}

pub(super) fn replace(path: &str, definition: &str) -> Result<()> {
    let draft = Draft::of(path.as_ref(), definition.as_bytes(), 0o640);
    let written = draft.and_then(|draft| draft.replace(Outlives::Boot));
    written.map(drop).with_context(|| format!("cannot write {path}"))
}

/// The commands that give up an unfinished VM, for people.
pub fn discard_commands(vmid: u32) -> String {
    format!(
        "{unlock} and {destroy}",
        unlock = advice!("qm unlock {}", vmid),
        destroy = advice!("qm destroy {}", vmid)
    )
}

/// The commands of a shell that add the VM whose configuration is in a file, and then remove that.
/// The first fails if the ID is taken.
pub fn register_commands(vmid: u32, path: &str, new_drives: &[(String, String)]) -> Vec<String> {
    let path = lunfs_rules::quoted(path);
    let add = format!("(set -C; cat {path} >{} && rm {path})", config_path(vmid));
    let options = new_drives.iter().map(|(key, value)| format!(" --{key} {value}"));
    let set = format!("[ ! -e {path} ] && qm set {vmid}{}", String::from_iter(options));
    [add].into_iter().chain((!new_drives.is_empty()).then_some(set)).collect()
}

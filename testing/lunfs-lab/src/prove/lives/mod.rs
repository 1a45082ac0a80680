//! `lives`: VMs go through random lives on two machines, and must stay what their user expects.
//!
//! A step is one action of a user, on either machine. Some are slips, some are killed and then
//! repeated, and some race with another. The oracle knows nothing of records: only each VM's name,
//! where it runs, a note in its definition, and the tags in its files.
//!
//! | file | contents |
//! |---|---|
//! | `site` | the machines, their commands and their files |
//! | `oracle` | what a user may expect, and its comparison with the machines |
//! | `steps`, `mishaps` | what a user does; slips, races and lost machines |
//! | `backups` | the nightly job, and both restores |
//! | [`stand_in`] | a libvirt that starts no guest |
//!
//! `--only` takes a list of steps, and `--binary` another lunfs.

mod backups;
mod mishaps;
mod oracle;
mod site;
pub mod stand_in;
mod steps;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use self::oracle::Lives;
use self::site::Site;
use super::world::World;
use super::{Measurement, Params};

/// The default of `--rounds` with the stand-in.
pub const STEPS: u32 = 3000;
/// The same under libvirt.
pub const LIBVIRT_STEPS: u32 = 500;

/// Returns whether it has found something to do.
type Step = fn(&mut Lives<'_>) -> Result<bool>;

/// Each with its name and its weight.
const ALL: [(&str, u32, Step); 31] = [
    ("create", 8, steps::create),
    ("start", 22, steps::start),
    ("stop", 30, steps::stop),
    ("migrate", 12, steps::migrate),
    ("edit", 10, steps::edit),
    ("attach", 6, steps::attach),
    ("detach", 4, steps::detach),
    ("rename", 8, steps::rename),
    ("ha", 4, steps::toggle_ha),
    ("snapshot", 8, steps::snapshot),
    ("rollback", 10, steps::roll_back),
    ("snapshot-delete", 3, steps::delete_snapshot),
    ("clone", 8, steps::clone),
    ("delete", 5, steps::delete),
    ("tidy", 4, steps::tidy),
    ("move", 2, steps::move_disk),
    ("backup", 2, backups::back_up),
    ("night", 2, backups::night),
    ("status", 1, backups::status),
    ("restore", 8, backups::restore),
    ("restore-new", 4, backups::restore_new),
    ("timer", 5, steps::timer),
    ("list", 3, steps::list),
    ("old-name", 6, mishaps::use_old_name),
    ("disk-command", 4, mishaps::change_disk_of_vm),
    ("second-copy", 3, mishaps::start_second_copy),
    ("twin", 3, mishaps::define_twin),
    ("stale-edit", 5, mishaps::edit_other_copy),
    ("save", 4, mishaps::save),
    ("race", 8, mishaps::race),
    ("crash", 1, mishaps::crash),
];

/// Runs the scenario with the stand-in.
pub fn run(params: &Params) -> Result<Measurement> {
    live("lives", params, params.rounds.unwrap_or(STEPS), false)
}

/// Runs it under libvirt.
pub fn run_under_libvirt(params: &Params) -> Result<Measurement> {
    live("lives-libvirt", params, params.rounds.unwrap_or(LIBVIRT_STEPS), true)
}

fn live(name: &str, params: &Params, steps: u32, has_libvirt: bool) -> Result<Measurement> {
    let mut world = match &params.binary {
        Some(binary) => World::with_binary(name, binary.clone())?,
        None => World::new(name, params.is_slice)?,
    };
    world.format_image("2G")?;
    let is_wanted = |name: &str| {
        params.only.as_ref().is_none_or(|only| only.split(',').any(|wanted| wanted == name))
    };
    let mut choices = Vec::new();
    for step in ALL.iter().filter(|(name, ..)| is_wanted(name)) {
        choices.extend((0..step.1).map(|_| step));
    }
    ensure!(is_wanted("create"), "--only needs the step `create`");
    let mut lives = Lives::new(Site::boot(&world, has_libvirt)?, params.seed);
    let mut taken = BTreeMap::<&str, u32>::new();
    let mut number = 0;
    // Most steps find nothing to do only while there is no VM.
    for _ in 0..steps * 100 {
        let (name, _, step) = choices[lives.random.usize(..choices.len())];
        lives.site.log(&format!("-- {name}"));
        let done = step(&mut lives).and_then(|is_done| {
            if is_done {
                lives.verify_files()?;
            }
            Ok(is_done)
        });
        if done.with_context(|| lives.site.story(&format!("step {number}, {name}")))? {
            *taken.entry(name).or_default() += 1;
            number += 1;
        }
        if number == steps {
            break;
        }
    }
    steps::finish(&mut lives).with_context(|| lives.site.story("the end"))?;
    println!("{taken:?}");
    let races = taken.get("race").unwrap_or(&0);
    let measured = format!("{number} steps, with {} kills and {races} races", lives.site.kills);
    drop(lives);
    world.done();
    Ok(Measurement { measured, bound: "no finding".into(), passed: number == steps })
}

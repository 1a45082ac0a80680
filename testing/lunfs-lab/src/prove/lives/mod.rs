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
//! | `sites` | replication, switches, failovers, their tests, and outages of a whole site |
//! | [`stand_in`] | a libvirt that starts no guest |
//!
//! `--only` takes a list of steps, and `--binary` another lunfs.

mod backups;
mod mishaps;
mod oracle;
mod site;
mod sites;
pub mod stand_in;
mod steps;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};

use self::oracle::Lives;
use self::site::Site;
use self::sites::Sites;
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

/// Those of them that are taken at two sites. No agent runs, and a restore would sweep replicas.
const AT_TWO_SITES: &str = "create,start,stop,migrate,edit,attach,detach,rename,snapshot,rollback,\
                            clone,tidy,night,timer,list,old-name,race";

/// Runs the scenario with the stand-in.
pub fn run(params: &Params) -> Result<Measurement> {
    live("lives", params, false, false)
}

/// Runs it under libvirt.
pub fn run_under_libvirt(params: &Params) -> Result<Measurement> {
    live("lives-libvirt", params, true, false)
}

/// Runs it at two sites.
pub fn run_at_two_sites(params: &Params) -> Result<Measurement> {
    live("lives-sites", params, false, true)
}

/// Runs it at two sites under libvirt.
pub fn run_at_two_sites_under_libvirt(params: &Params) -> Result<Measurement> {
    live("lives-sites-libvirt", params, true, true)
}

/// A step at one site, or one that may concern both.
#[derive(Clone, Copy)]
enum Choice {
    Local(Step),
    Wide(sites::Step),
}

/// The steps with their names, each as often as its weight says.
fn choices(params: &Params, has_two_sites: bool) -> Result<Vec<(&'static str, Choice)>> {
    let is_in = |list: &str, name: &str| list.split(',').any(|wanted| wanted == name);
    let mut all = Vec::new();
    for (name, weight, step) in ALL {
        if !has_two_sites || is_in(AT_TWO_SITES, name) {
            all.extend((0..weight).map(|_| (name, Choice::Local(step))));
        }
    }
    if has_two_sites {
        for (name, weight, step) in sites::ALL {
            all.extend((0..weight).map(|_| (name, Choice::Wide(step))));
        }
    }
    all.retain(|(name, _)| params.only.as_ref().is_none_or(|only| is_in(only, name)));
    ensure!(all.iter().any(|(name, _)| *name == "create"), "--only needs the step `create`");
    Ok(all)
}

fn live(
    name: &str,
    params: &Params,
    has_libvirt: bool,
    has_two_sites: bool,
) -> Result<Measurement> {
    let steps = params.rounds.unwrap_or(if has_libvirt { LIBVIRT_STEPS } else { STEPS });
    let choices = choices(params, has_two_sites)?;
    let world_of = |name: &str| match &params.binary {
        Some(binary) => World::with_binary(name, binary.clone()),
        None => World::new(name, params.is_slice),
    };
    let mut worlds = vec![world_of(name)?];
    if has_two_sites {
        worlds.push(world_of(&format!("{name}-far"))?);
    }
    let mut all = Sites::default();
    for (index, world) in (0..).zip(&worlds) {
        let site = Site::boot(world, has_libvirt, worlds[..index].first())?;
        let mut lives = Lives::new(site, params.seed + ((index as u64) << 32));
        lives.last_number = (index as u64) << 24;
        all.lives.push(lives);
    }
    let mut taken = BTreeMap::<&str, u32>::new();
    let mut number = 0;
    // Most steps find nothing to do only while there is no VM.
    for _ in 0..steps * 100 {
        let (name, choice) = choices[all.lives[0].random.usize(..choices.len())];
        let at = all.choose();
        all.lives[at].site.log(&format!("-- {name}"));
        let done = match choice {
            Choice::Local(step) => step(&mut all.lives[at]),
            Choice::Wide(step) => step(&mut all, at),
        };
        let done = done.and_then(|is_done| {
            if is_done {
                all.verify_files()?;
            }
            Ok(is_done)
        });
        if done.with_context(|| all.lives[0].site.story(&format!("step {number}, {name}")))? {
            *taken.entry(name).or_default() += 1;
            number += 1;
        }
        if number == steps {
            break;
        }
    }
    if let [lives] = &mut all.lives[..] {
        steps::finish(lives).with_context(|| lives.site.story("the end"))?;
    }
    println!("{taken:?}");
    let races = taken.get("race").unwrap_or(&0);
    let kills: u32 = all.lives.iter().map(|lives| lives.site.kills).sum();
    let measured = format!("{number} steps, with {kills} kills and {races} races");
    drop(all);
    worlds.into_iter().for_each(World::done);
    Ok(Measurement { measured, bound: "no finding".into(), passed: number == steps })
}

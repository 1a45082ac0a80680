//! Takes disks through random lives on two volumes with two hosts each, against a model.
//!
//! The model says whether a command must succeed or be refused. After each step it compares the
//! disk of that step, and now and then all. A new feature adds its steps to `CHOICES`.

mod changes;
mod damage;
mod drains;
mod model;
mod pools;
mod site;
mod transfers;

use anyhow::{Context, Result};

use self::model::{Disk, Lives};
use self::site::Site;
use super::world::World;
use super::writer::Rng;
use super::{Measurement, Params};

/// The default number of steps.
pub const STEPS: u32 = 5000;
const SWEEP_EVERY: u32 = 100;
/// Each step mends what it damages, so each finding of a scrub is a false alarm.
const SCRUB_EVERY: u32 = 25;
const DISKS: std::ops::Range<usize> = 2..8;

/// A step with a disk, which is not among the others meanwhile.
type DiskOperation = fn(&mut Lives, &mut Disk) -> Result<()>;

/// Each step with its weight.
const CHOICES: &[(u64, DiskOperation)] = &[
    (40, Lives::write),
    (8, Lives::toggle_guest),
    (14, Lives::snapshot),
    (6, Lives::delete_snapshot),
    (3, Lives::prune),
    (5, Lives::roll_back),
    (5, Lives::resize),
    (4, Lives::clone_disk),
    (3, Lives::rename),
    (3, Lives::delete),
    (8, Lives::change_trait),
    (3, |lives, _| lives.create()),
    (4, Lives::merge_or_fill),
    (5, Lives::copy),
    (3, Lives::copy_instantly),
    (8, Lives::relocate),
    (4, Lives::relocate_under_client),
    (3, Lives::relocate_in_a_race),
    (2, Lives::relocate_off_a_full_volume),
    (1, |lives, _| lives.toggle_pool()),
    (4, Lives::drain),
    (6, Lives::replicate),
    (6, Lives::change_role),
    (3, Lives::back_up),
    (2, Lives::restore),
    (2, Lives::archive),
    (3, Lives::replace_daemon),
    (6, Lives::flip_bit),
];

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let world = match &params.binary {
        Some(binary) => World::with_binary("lifecycle", binary.canonicalize()?)?,
        None => World::new("lifecycle", params.is_slice)?,
    };
    let rng = Rng(params.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let (mut lives, steps) = (Lives::new(Site::new(world)?, rng), params.rounds.unwrap_or(STEPS));
    for number in 1..=steps {
        step(&mut lives).with_context(|| format!("step {number}; see logs/commands"))?;
        if number % SCRUB_EVERY == 0 {
            let line = format!("lunfs scrub a{0} >&2; lunfs scrub b{0} >&2", number % 2);
            lives.site.ok(&line).with_context(|| format!("after step {number}"))?;
        }
        if number % SWEEP_EVERY == 0 || number == steps {
            lives.compare_all().with_context(|| format!("after step {number}"))?;
            println!("{number} steps");
        }
    }
    while let Some(mut disk) = lives.disks.pop() {
        lives.stop_guest(&mut disk)?;
        lives.delete(&mut disk)?;
    }
    let Site { commands, refusals, kills, daemons, races, shortages, obstacles, .. } = lives.site;
    lives.site.end()?;
    Ok(Measurement {
        measured: format!(
            "{steps} steps with {commands} commands, {refusals} due refusals, {kills} killed \
             commands, {daemons} replaced daemons, {races} races, {shortages} moves without space \
             and {obstacles} foreseen obstacles"
        ),
        bound: "no difference from the model, and all space back".into(),
        passed: true,
    })
}

fn step(lives: &mut Lives) -> Result<()> {
    if lives.disks.len() < DISKS.start {
        return lives.create();
    }
    let at = lives.below(lives.disks.len());
    let mut disk = lives.disks.swap_remove(at);
    if lives.disks.len() >= DISKS.end {
        lives.stop_guest(&mut disk)?;
        return lives.delete(&mut disk);
    }
    let all = || CHOICES.iter().flat_map(|(weight, step)| (0..*weight).map(move |_| step));
    all().nth(lives.below(all().count())).context("no step")?(lives, &mut disk)?;
    if disk.is_deleted { Ok(()) } else { lives.add(disk) }
}

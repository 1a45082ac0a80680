//! `ha-tokens`: stand-ins append their tokens to a file outside the volume while machines and their
//! programs die, pause and restart. No token may fall. Then two sides race for `lock --once`.

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::machine::{DIR, Machine};
use super::wait_for_all;
use crate::prove::world::World;
use crate::prove::writer::Rng;
use crate::prove::{Measurement, Params, wait_until};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 30;
const RACES: u32 = 200;
const WORKLOADS: usize = 4;
const FAULTS: [&str; 6] =
    ["kill", "pause", "crash", "restart", "kill agent and guard", "long crash"];

/// Runs the rounds and the races.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("ha-tokens", params.is_slice)?;
    world.format_image("1G")?;
    let mut machines = [boot(&world, "m1")?, boot(&world, "m2")?];
    for number in 0..WORKLOADS {
        machines[0].run(&format!(
            "lunfs ha add w{number} --attempts 100 -- sh -c \
             'while sleep 0.05; do echo $LUNFS_LOCK $LUNFS_TOKEN >>$0; done' $PWD/tokens"
        ))?;
    }
    let (rounds, mut rng) = (params.rounds.unwrap_or(ROUNDS), Rng(params.seed | 1));
    for round in 0..rounds as usize {
        let workloads = wait_for_all(&machines[0], |_| true)?;
        let host = &workloads[rng.below(WORKLOADS as u64) as usize]["host"];
        let (victim, fault) = (usize::from(host == "m2"), FAULTS[round % FAULTS.len()]);
        println!("round {}: {fault} of {host}", round + 1);
        strike(&world, &mut machines[victim], fault, &mut rng)?;
        let seen = read_tokens(&world)?.len();
        wait_until("tokens of all workloads", || {
            sleep(super::PAUSE);
            let later: BTreeMap<_, _> = read_tokens(&world)?.into_iter().skip(seen).collect();
            Ok(later.len() == WORKLOADS)
        })?;
    }
    (0..RACES).try_for_each(|race| race_once(&machines, race))?;
    let tokens = read_tokens(&world)?;
    let starts: u64 = tokens.iter().cloned().collect::<BTreeMap<_, _>>().values().sum();
    (0..WORKLOADS).try_for_each(|it| machines[0].run(&format!("lunfs ha stop w{it}")).map(drop))?;
    drop(machines);
    world.done();
    Ok(Measurement {
        measured: format!(
            "{rounds} rounds, {starts} starts, {} tokens, none fell; {RACES} races, one winner \
             each",
            tokens.len()
        ),
        bound: "no token falls, no workload stays down".into(),
        passed: true,
    })
}

fn boot(world: &World, name: &'static str) -> Result<Machine> {
    let machine = Machine::boot(world, name, "")?;
    machine.start_agent().map(|()| machine)
}

fn strike(world: &World, machine: &mut Machine, fault: &str, rng: &mut Rng) -> Result<()> {
    let mut wait = |from: u64, to: u64| sleep(Duration::from_millis(from + rng.below(to - from)));
    let signal = |words, signal| (machine.signal(words, signal) > 0).then_some(()).context(words);
    match fault {
        "kill" => {
            machine.kill()?;
            wait(0, 8000);
            *machine = boot(world, machine.name)?;
        }
        // After 12 s the other machine fences it.
        "pause" => {
            signal("daemon ", Signal::STOP)?;
            wait(3000, 16000);
            machine.signal("daemon ", Signal::CONT);
            wait(1000, 1001);
            if machine.run(&format!("lunfs info {DIR}")).is_err() {
                machine.mount()?;
            }
        }
        "crash" | "long crash" => {
            signal("daemon ", Signal::KILL)?;
            if fault == "crash" {
                wait(100, 3000);
            } else {
                wait(4000, 9000);
            }
            machine.mount()?;
        }
        "restart" => drop(machine.run(&format!("lunfs restart {DIR}"))?),
        _ => {
            signal("ha agent", Signal::KILL)?;
            signal("guard --on-demand", Signal::KILL)?;
            machine.start_agent()?;
            wait(500, 1000);
        }
    }
    Ok(())
}

/// All tokens in the order of their arrival. Fails if one has fallen.
fn read_tokens(world: &World) -> Result<Vec<(String, u64)>> {
    let text = fs::read_to_string(world.path("tokens")).unwrap_or_default();
    let (mut all, mut highest) = (Vec::new(), BTreeMap::new());
    for line in text.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
        let (name, token) = line.trim().split_once(' ').context("no token")?;
        let token: u64 = token.parse()?;
        let before = highest.insert(name, token).unwrap_or(0);
        ensure!(before <= token, "line {}: {name} has {token} after {before}", all.len() + 1);
        all.push((name.to_owned(), token));
    }
    Ok(all)
}

fn race_once(machines: &[Machine; 2], race: u32) -> Result<()> {
    let script = format!("lunfs lock --once pair-{race} -- echo won || [ $? = 75 ]");
    let said = std::thread::scope(|threads| {
        let sides = machines.each_ref().map(|machine| threads.spawn(|| machine.run(&script)));
        sides.map(|side| side.join().expect("it does not panic"))
    });
    let said = said.into_iter().collect::<Result<String>>()?;
    ensure!(said == "won\n", "race {race}: {said:?}");
    Ok(())
}

//! Placement of 1,000 VMs on up to 64 hosts whose views lag, and the silence of a claimed host.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use lunfs_rules::ha::lock::{Entry, Outcome, Presence, Record};
use lunfs_rules::ha::placement::{Machine, TURN, Workload, balance, place};
use lunfs_rules::ha::rules::Rules;

use crate::support::*;

const VMS: usize = 1000;
/// A report is seen by others within this many ticks.
const LAG_MAX: u64 = 3;
const TICK: Duration = Duration::from_millis(500);

fn vms() -> Vec<Workload> {
    let mut rng = Rng::with_seed(1);
    let vm = |number| Workload {
        name: format!("vm{number}"),
        priority: rng.u64(..3) as i32,
        memory: 1 << rng.u64(..5),
        is_movable: true,
        ..Workload::default()
    };
    (0..VMS).map(vm).collect()
}

/// Together they have a quarter more memory than the VMs need.
fn machines(count: u64) -> Vec<Machine> {
    let memory = vms().iter().map(|vm| vm.memory).sum::<u64>() * 5 / 4 / count;
    let name = |number| format!("m{number}");
    (0..count)
        .map(|it| Machine { name: name(it), memory, free: memory, ..Machine::default() })
        .collect()
}

fn waiting(all: &[Workload], machines: &[Machine]) -> Vec<Workload> {
    let placed: std::collections::BTreeSet<_> =
        machines.iter().flat_map(|it| &it.running).map(|vm| &vm.name).collect();
    all.iter().filter(|vm| !placed.contains(&vm.name)).cloned().collect()
}

/// Lets all hosts take their turns until every VM runs. Returns the requests for locks.
fn settle(machines: &mut [Machine], all: &[Workload]) -> usize {
    let mut locks: BTreeMap<String, Record> = BTreeMap::new();
    let mut history = vec![machines.to_vec()];
    let mut requests = 0;
    let mut rng = Rng::with_seed(2);
    let mut first_seen = BTreeMap::new();
    for tick in 0..40_u32 {
        for host in 0..machines.len() {
            let age = rng.u64(..LAG_MAX) as usize;
            let mut view = history[history.len().saturating_sub(1 + age)].clone();
            view[host] = machines[host].clone();
            for placement in place(waiting(all, &view), &view, &Rules::new()) {
                let rank = placement.candidates.iter().position(|it| *it == view[host].name);
                let Some(rank) = rank else { continue };
                let since = *first_seen.entry((host, placement.name.clone())).or_insert(tick);
                if TICK * (tick - since) < TURN * rank as u32 {
                    continue;
                }
                requests += 1;
                let entry = Entry { id: host as u64, ..Entry::default() };
                let lock = locks.entry(placement.name.clone()).or_default();
                if let Outcome::Granted(_) = lock.acquire(&entry, false, &|_| Presence::Mounted) {
                    let vm = all.iter().find(|vm| vm.name == placement.name).expect("it exists");
                    machines[host].free -= vm.memory;
                    machines[host].running.push(vm.clone());
                }
            }
        }
        if waiting(all, machines).is_empty() {
            return requests;
        }
        history.push(machines.to_vec());
    }
    panic!("{} VMs stay down", waiting(all, machines).len());
}

#[test]
fn requests_for_the_locks_of_a_lost_host_do_not_grow_with_the_hosts() {
    let all = vms();
    for count in [8, 64] {
        let mut machines = machines(count);
        for placement in place(all.clone(), &machines, &Rules::new()) {
            let to =
                machines.iter_mut().find(|it| it.name == placement.candidates[0]).expect("one");
            let vm = all.iter().find(|vm| vm.name == placement.name).expect("it exists");
            to.free -= vm.memory;
            to.running.push(vm.clone());
        }
        let lost = machines.remove(1).running.len();
        let requests = settle(&mut machines, &all);
        println!("{count} hosts: {requests} requests for {lost} VMs");
        assert!(requests <= 3 * lost, "{count} hosts: {requests} requests for {lost} VMs");
    }
}

#[test]
fn balance_evens_out_64_hosts_and_settles() {
    let mut machines = machines(64);
    for vm in vms() {
        let to = machines.iter_mut().find(|it| it.free >= vm.memory).expect("there is room");
        to.free -= vm.memory;
        to.running.push(vm);
    }
    let mut plans = Vec::new();
    while plans.last() != Some(&0) {
        let moves = balance(&machines, &Rules::new());
        plans.push(moves.len());
        assert!(plans.len() <= 3, "it does not settle: {plans:?}");
        for step in moves {
            let at = |name: &str| machines.iter().position(|it| it.name == name).expect("a host");
            let (from, to) = (at(&step.from), at(&step.to));
            let mut leaving = machines[from].running.extract_if(.., |vm| vm.name == step.name);
            let vm = leaving.next().expect("it is there");
            drop(leaving);
            machines[from].free += vm.memory;
            machines[to].free -= vm.memory;
            machines[to].running.push(vm);
        }
    }
    let free = || machines.iter().map(|it| it.free * 100 / it.memory);
    assert!(plans[0] > 0 && free().max() <= free().min().map(|it| it + 25), "{plans:?}");
}

#[test]
fn only_the_claimer_of_a_host_knows_its_silence_and_never_overstates_it() {
    let world = world();
    block_on(&world.time, async {
        let env = &world.env;
        mkfs(env).await;
        let (a, b) = (mount(env, "a").await, mount(env, "b").await);
        served(&[&b], async {
            served(&[&a], sleep(env, 3000)).await;
            let hung = env.clock.now();
            assert_eq!(b.departure_of(a.me()).await.expect("a read"), None);
            wait_for_takeovers(env, &b, 1).await;
            let silence = b.departure_of(a.me()).await.expect("a read").expect("it is gone");
            let real = env.clock.now().since(hung);
            assert!(silence >= Duration::from_secs(12) && silence <= real + Duration::from_secs(1));
            assert!(a.lease_left().is_zero() && b.lease_left() > Duration::from_secs(2));
            let c = mount(env, "c").await;
            let silence = served(&[&c], c.departure_of(a.me())).await.expect("a read");
            assert_eq!(silence, Some(Duration::ZERO));
        })
        .await;
    });
}

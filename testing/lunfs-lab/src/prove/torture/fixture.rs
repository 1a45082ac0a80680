//! The hosts and writers of a torture run, and the injection of faults.

use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use super::super::workload::Workload;
use super::super::world::{Host, World};
use super::super::writer::Rng;
use super::super::{TIMEOUT, wait_until};
use super::fault::{self, Fault};
use super::stats::Stats;
use super::watch::LogWatch;

/// More names than hosts, so that a host sometimes returns under another name.
const NAMES: &[&str] = &["h0", "h1", "h2", "h3", "h4", "h5"];
/// Number of finished workloads whose files are kept and verified again in later rounds.
const FINISHED_MAX: usize = 12;
/// Range of a short stop: less than a lease, so the host keeps its slot.
const SHORT_MS: Range<u64> = 300..2200;
/// Range of a long stop: more than the claim timeout.
const LONG_MS: Range<u64> = 13_000..18_000;

/// A mounted host with the writers that work on it.
struct Member {
    host: Host,
    workloads: Vec<Workload>,
    /// The host was stopped long enough to have been taken over.
    may_be_dead: bool,
}

/// The state of a torture run.
pub struct Fixture {
    world: World,
    rng: Rng,
    members: Vec<Member>,
    began: Instant,
    /// Writers that have ended, whose files are on the volume.
    finished: Vec<Workload>,
    started: u32,
    /// Statistics so far.
    pub stats: Stats,
}

impl Fixture {
    /// Starts without mounted hosts.
    pub fn new(world: World, seed: u64) -> Fixture {
        let stats = Stats::default();
        let rng = Rng(seed | 1);
        let (members, finished) = (Vec::new(), Vec::new());
        Fixture { world, rng, members, began: Instant::now(), finished, started: 0, stats }
    }

    /// Ends a successful run and removes its files.
    pub fn done(self) -> Stats {
        self.world.done();
        self.stats
    }

    /// Runs one round with `hosts` hosts: several faults, cut short at `until`, then a full
    /// verification.
    pub fn round(&mut self, hosts: usize, until: Instant) -> Result<()> {
        self.mount_up_to(hosts)?;
        for _ in 0..4 + self.rng.below(6) {
            self.wait_for_progress()?;
            let fault = fault::choose(&mut self.rng, self.members.len());
            self.inject(fault).with_context(|| format!("{fault:?}"))?;
            self.stats.count_fault(fault);
            self.check_survivors().with_context(|| format!("after {fault:?}"))?;
            if self.members.is_empty() || self.rng.below(4) > 0 {
                self.mount_up_to(hosts)?;
            }
            if Instant::now() > until {
                break;
            }
        }
        self.finish_round().context("at the end of the round")?;
        self.stats.rounds += 1;
        Ok(())
    }

    /// Mounts hosts until there are `hosts`.
    fn mount_up_to(&mut self, hosts: usize) -> Result<()> {
        while self.members.len() < hosts {
            let host = self.mount()?;
            let mut member = Member { host, workloads: Vec::new(), may_be_dead: false };
            for is_private in [true, false] {
                self.started += 1;
                let start = if is_private { Workload::private } else { Workload::shared };
                let seed = self.rng.below(u64::MAX);
                member.workloads.push(start(&self.world, &member.host, self.started, seed)?);
            }
            self.members.push(member);
        }
        Ok(())
    }

    /// Mounts under an unused name. Retries while the name still belongs to a host that is leaving
    /// or whose death is not yet detected.
    fn mount(&mut self) -> Result<Host> {
        let name = self.free_name();
        let began = Instant::now();
        loop {
            match self.world.mount(name) {
                Err(e) if e.to_string().contains("has this volume mounted") => {
                    if began.elapsed() > TIMEOUT {
                        return Err(e.context("the name of a dead host stays taken"));
                    }
                    std::thread::sleep(Duration::from_millis(200));
                }
                host => return host,
            }
        }
    }

    fn free_name(&mut self) -> &'static str {
        let is_free = |name: &&&str| self.members.iter().all(|member| member.host.name != **name);
        let free: Vec<&&str> = NAMES.iter().filter(is_free).collect();
        free[index(&mut self.rng, free.len())]
    }

    /// Waits until every writer has completed a durable operation, plus a random delay.
    fn wait_for_progress(&mut self) -> Result<()> {
        let mut before = Vec::new();
        for workload in self.members.iter().flat_map(|member| &member.workloads) {
            before.push(workload.count_done()?);
        }
        let members = &mut self.members;
        wait_until("durable work of every writer", || {
            let mut is_done = true;
            let workloads = members.iter_mut().flat_map(|member| &mut member.workloads);
            for (workload, before) in workloads.zip(&before) {
                if workload.count_done()? <= *before {
                    is_done = false;
                    if let Some(text) = workload.exit_message()? {
                        bail!("writer{} ended: {text}", workload.number);
                    }
                }
            }
            Ok(is_done)
        })?;
        std::thread::sleep(Duration::from_millis(self.rng.below(700)));
        Ok(())
    }

    fn inject(&mut self, fault: Fault) -> Result<()> {
        let names: Vec<&str> = self.members.iter().map(|m| m.host.name.as_str()).collect();
        let seconds = self.began.elapsed().as_secs();
        println!("  {seconds:4} s: {fault:?}, mounted: {}", names.join(" "));
        match fault {
            Fault::KillGroup => self.kill(1),
            Fault::KillSome => {
                let count = 2 + index(&mut self.rng, self.members.len() - 2);
                self.kill(count)
            }
            Fault::KillAll => self.kill(self.members.len()),
            Fault::KillDaemon => self.kill_daemon(),
            Fault::KillParent => self.kill_parent(),
            Fault::KillRecoverer => self.kill_recoverer(),
            Fault::KillJoining => self.kill_joining(),
            Fault::StopShortly => self.stop(SHORT_MS).map(drop),
            Fault::StopLong => self.stop_long(),
            Fault::Unmount => self.unmount(),
            Fault::UnmountByForce => self.unmount_by_force(),
            Fault::Terminate => self.terminate(),
        }
    }

    fn take(&mut self) -> Member {
        let index = index(&mut self.rng, self.members.len());
        self.members.remove(index)
    }

    /// Kills `count` hosts at once, every process of each.
    fn kill(&mut self, count: usize) -> Result<()> {
        let victims: Vec<Member> = (0..count).map(|_| self.take()).collect();
        victims.iter().for_each(|victim| victim.host.signal(Signal::KILL));
        self.stats.kills += count as u64;
        victims.into_iter().try_for_each(|victim| self.verify_and_clean_up(victim))
    }

    fn kill_daemon(&mut self) -> Result<()> {
        let victim = self.take();
        kill_process(victim.host.daemon().context("no daemon")?, Signal::KILL)?;
        self.stats.kills += 1;
        self.verify_and_clean_up(victim)
    }

    /// The daemon keeps running, but will get no exit record when it dies.
    fn kill_parent(&mut self) -> Result<()> {
        let index = index(&mut self.rng, self.members.len());
        let host = &self.members[index].host;
        if host.daemon().is_some() && host.running().contains(&number(host.parent())) {
            kill_process(host.parent(), Signal::KILL)?;
        }
        Ok(())
    }

    /// Kills a host, then the host that claims its slot, as soon as it logs the claim.
    fn kill_recoverer(&mut self) -> Result<()> {
        let victim = self.take();
        let hosts: Vec<&Host> = self.members.iter().map(|member| &member.host).collect();
        let mut watch = LogWatch::new(&hosts)?;
        victim.host.signal(Signal::KILL);
        self.stats.kills += 1;
        watch.request_locks(&hosts)?;
        let Some(claimer) = watch.first_claim()? else {
            // No host needed the victim's locks.
            return self.verify_and_clean_up(victim);
        };
        let claimer = self.members.remove(claimer);
        std::thread::sleep(Duration::from_micros(self.rng.below(20_000)));
        claimer.host.signal(Signal::KILL);
        self.stats.kills += 1;
        if !watch.has_recovered(&claimer.host)? {
            self.stats.killed_recovering += 1;
        }
        self.verify_and_clean_up(victim)?;
        self.verify_and_clean_up(claimer)
    }

    fn kill_joining(&mut self) -> Result<()> {
        let name = self.free_name();
        let mut host = self.world.begin_mount(name)?;
        std::thread::sleep(Duration::from_millis(self.rng.below(250)));
        host.kill();
        self.stats.kills += 1;
        self.wait_for_exit(&mut host)?;
        self.clear(&host)
    }

    /// Stops a random host for a time in the given range of milliseconds; returns its index.
    fn stop(&mut self, ms: Range<u64>) -> Result<usize> {
        let index = index(&mut self.rng, self.members.len());
        let stopped = Duration::from_millis(ms.start + self.rng.below(ms.end - ms.start));
        self.members[index].host.signal(Signal::STOP);
        std::thread::sleep(stopped);
        self.members[index].host.signal(Signal::CONT);
        Ok(index)
    }

    /// The host is taken over if others need its locks. Otherwise it resumes or self-fences.
    fn stop_long(&mut self) -> Result<()> {
        let index = self.stop(LONG_MS)?;
        self.members[index].may_be_dead = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<()> {
        let mut member = self.take();
        self.end_workloads(&mut member)?;
        self.run_unmount(&member.host, &["unmount"])?;
        self.wait_for_exit(&mut member.host)
    }

    fn unmount_by_force(&mut self) -> Result<()> {
        let mut member = self.take();
        self.run_unmount(&member.host, &["unmount", "--force", "--deadline", "200ms"])?;
        self.wait_for_exit(&mut member.host)?;
        self.end_workloads(&mut member)
    }

    fn terminate(&mut self) -> Result<()> {
        let mut member = self.take();
        kill_process(member.host.daemon().context("no daemon")?, Signal::TERM)?;
        self.wait_for_exit(&mut member.host)?;
        self.end_workloads(&mut member)
    }

    fn run_unmount(&self, host: &Host, arguments: &[&str]) -> Result<()> {
        let mut unmount = self.world.lunfs([]);
        xtask::shell::output(unmount.args(arguments).arg(&host.point)).map(drop)
    }

    /// Waits until all processes of the host have exited.
    fn wait_for_exit(&self, host: &mut Host) -> Result<()> {
        wait_until(&format!("the end of {}", host.name), || {
            host.reap();
            Ok(host.running().is_empty())
        })
        .map(drop)
    }

    fn end_workloads(&mut self, member: &mut Member) -> Result<()> {
        for mut workload in member.workloads.drain(..) {
            workload.end()?;
            self.finished.push(workload);
        }
        Ok(())
    }

    /// Waits for a dying host, ends its writers and verifies their durable files on a survivor.
    fn verify_and_clean_up(&mut self, mut victim: Member) -> Result<()> {
        self.wait_for_exit(&mut victim.host)?;
        self.clear(&victim.host)?;
        let count = victim.workloads.len();
        self.end_workloads(&mut victim)?;
        if self.members.is_empty() {
            return Ok(());
        }
        let survivor = index(&mut self.rng, self.members.len());
        for workload in self.finished.iter().rev().take(count) {
            self.stats.verified.add(workload.verify(&self.members[survivor].host)?);
        }
        Ok(())
    }

    fn clear(&self, host: &Host) -> Result<()> {
        if host.is_mounted() { self.world.clear_mount(host) } else { Ok(()) }
    }

    /// Checks that all writers still run, except on hosts taken over during a long stop.
    fn check_survivors(&mut self) -> Result<()> {
        for index in (0..self.members.len()).rev() {
            if self.members[index].may_be_dead && self.wait_for_exit_or_resume(index)? {
                self.stats.replaced += 1;
                let member = self.members.remove(index);
                self.verify_and_clean_up(member)?;
            }
        }
        for member in &mut self.members {
            member.may_be_dead = false;
            for workload in &mut member.workloads {
                if let Some(text) = workload.exit_message()? {
                    bail!("writer{} on {} ended: {text}", workload.number, member.host.name);
                }
            }
        }
        Ok(())
    }

    /// Waits until a host exits or resumes after a long stop; returns whether it exited.
    fn wait_for_exit_or_resume(&mut self, index: usize) -> Result<bool> {
        let member = &mut self.members[index];
        let mut before = 0;
        for workload in &member.workloads {
            before += workload.count_done()?;
        }
        let mut has_exited = false;
        wait_until("a stopped host works or ends", || {
            member.host.reap();
            has_exited = member.host.daemon().is_none();
            let mut now = 0;
            for workload in &member.workloads {
                now += workload.count_done()?;
            }
            // The ledger is outside the volume, so a line may stem from before the stop.
            Ok(has_exited || now > before + 2 * member.workloads.len())
        })?;
        self.stats.resumed += u64::from(!has_exited);
        Ok(has_exited)
    }

    /// Ends all writers and verifies every durable file on two hosts, mounting new ones if needed.
    /// Then unmounts all and checks the volume.
    fn finish_round(&mut self) -> Result<()> {
        println!("  {:4} s: all writers end", self.began.elapsed().as_secs());
        for index in 0..self.members.len() {
            let workloads = std::mem::take(&mut self.members[index].workloads);
            for mut workload in workloads {
                workload.end()?;
                self.finished.push(workload);
            }
        }
        if self.rng.below(3) == 0 {
            self.kill(self.members.len())?;
        }
        while self.members.len() < 2 {
            let host = self.mount()?;
            self.members.push(Member { host, workloads: Vec::new(), may_be_dead: false });
        }
        for member in self.members.iter().rev().take(2) {
            for workload in &self.finished {
                self.stats.verified.add(workload.verify(&member.host)?);
            }
        }
        let too_many = self.finished.len().saturating_sub(FINISHED_MAX);
        for workload in self.finished.drain(..too_many) {
            workload.remove(&self.members[0].host)?;
        }
        // Nobody has needed the locks of a host that died while it joined.
        wait_until("the takeover of all dead hosts", || {
            let listed = self.world.json(["hosts"], &self.members[0].host.point)?;
            Ok(listed["hosts"].as_array().context("no hosts")?.len() == self.members.len())
        })?;
        println!("  {:4} s: all hosts unmount", self.began.elapsed().as_secs());
        for mut member in std::mem::take(&mut self.members) {
            self.run_unmount(&member.host, &["unmount"])?;
            self.wait_for_exit(&mut member.host)?;
        }

        self.world.check()?;
        let logs = self.world.path("logs");
        fs::metadata(&logs).context("the logs")?;
        self.stats.read_logs(&logs)
    }
}

fn index(rng: &mut Rng, count: usize) -> usize {
    usize::try_from(rng.below(count as u64)).unwrap_or_default()
}

fn number(pid: Pid) -> u32 {
    u32::try_from(pid.as_raw_nonzero().get()).unwrap_or_default()
}

//! The summary of a swarm, as text and as JSON.

use std::process::ExitCode;
use std::time::Duration;

use lunfs_core::Counters;
use lunfs_sim::schedule::Outcome;
use lunfs_sim::schedule::parameters::{LONG_RUN_EVERY, Reduction};
use lunfs_sim::stats::Stats;
use lunfs_sim::trace::seconds;

use super::{Arguments, Run};

/// With at least this many seeds, every required event must have occurred.
const SEEDS_FOR_ALL: u64 = 200 * LONG_RUN_EVERY;
/// The same for the events of flush logs, if all seeds have guests.
const SEEDS_FOR_FLUSH_LOGS: u64 = 300;

/// Sums over all seeds.
#[derive(Default)]
pub struct Totals {
    stats: Stats,
    counters: Counters,
    seeds: u64,
    events: u64,
    time: u64,
    /// Hash of all traces, independent of their order.
    hash: u64,
    broken: Vec<u64>,
}

impl Totals {
    /// Adds a run and prints its findings. Returns whether it passed.
    pub fn take(&mut self, arguments: &Arguments, run: &Run) -> bool {
        if run.outcome.is_cut_off {
            println!("cut off: {}", arguments.again(run.seed, &arguments.reduction));
        } else {
            self.seeds += 1;
        }
        self.add(&run.outcome);
        let is_fine = run.outcome.findings.is_empty();
        if !is_fine {
            print_findings(arguments, run);
        }
        if let Some((hash, events)) = run.differs {
            println!(
                "seed {} is not deterministic: {} events and {:#x}, then {events} and {hash:#x}",
                run.seed, run.outcome.events, run.outcome.hash
            );
            println!("  again: {}", arguments.again(run.seed, &arguments.reduction));
        }
        let is_fine = is_fine && run.differs.is_none();
        if !is_fine {
            self.broken.push(run.seed);
        }
        is_fine
    }

    fn add(&mut self, outcome: &Outcome) {
        self.stats.add(&outcome.stats);
        self.counters.add(&outcome.counters);
        self.events += outcome.events;
        self.time += outcome.time;
        self.hash = self.hash.wrapping_add(outcome.hash);
    }

    fn lines(&self) -> Vec<(&'static str, u64)> {
        let mut lines = self.stats.list();
        lines.extend(self.counters.list());
        lines
    }

    /// The events that these seeds had to reach, and that never occurred.
    fn missing(&self, reduction: &Reduction) -> Vec<&'static str> {
        let Reduction { short, guests, sources, array, intents, joins, .. } = *reduction;
        let is_whole = !(short || guests || sources || array || intents || joins);
        let mut needed = Vec::new();
        if self.seeds >= SEEDS_FOR_ALL && is_whole {
            needed.extend(self.general_events());
        }
        let seeds_min = if guests { SEEDS_FOR_FLUSH_LOGS } else { SEEDS_FOR_ALL };
        if self.seeds >= seeds_min && !joins {
            needed.extend(self.flush_log_events());
        }
        needed.into_iter().filter(|(_, number)| *number == 0).map(|(name, _)| name).collect()
    }

    fn flush_log_events(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("records of guest threads", self.stats.guest_records),
            ("flushes by records", self.counters.flushes_by_record),
            ("replays of flush logs with writes", self.stats.replays_with_writes),
            ("such replays on a copy", self.stats.copies_with_replayed_writes),
            ("reads on a full volume", self.stats.reads_on_full_volume),
        ]
    }

    fn general_events(&self) -> Vec<(&'static str, u64)> {
        let (stats, counters) = (&self.stats, &self.counters);
        vec![
            ("takeovers", counters.takeovers),
            ("replays that applied images", counters.replays_with_images),
            ("images applied", counters.images_applied),
            ("images refused by R7", counters.images_refused),
            ("revokes used", counters.revokes_used),
            ("in-doubt compare-and-writes that had landed", counters.in_doubt_landed),
            ("in-doubt compare-and-writes that had not", counters.in_doubt_not_landed),
            ("in-doubt compare-and-writes replaced by others", counters.in_doubt_lost),
            ("resumes after an expired lease", counters.resumes),
            ("lock transfers", counters.handovers),
            ("revocations of cache grants", stats.revocations),
            ("claims of dead claimers", counters.claims_after_claimer),
            ("claims handed back", counters.claims_handed_back),
            ("claims kept", counters.claims_kept),
            ("recoverer deaths", stats.recoverer_deaths),
            ("deaths in a chain of takeovers", stats.chained_deaths),
            ("crashes", stats.crashes),
            ("fence kills", stats.fence_kills),
            ("pauses at submission", stats.pauses_at_submission),
            ("power losses", stats.power_losses),
            ("blocks lost by power losses", stats.blocks_lost),
            ("cache losses under live hosts", stats.cache_losses),
            ("self-fences after a rollback of the LUN", stats.self_fences_after_rollback),
            ("corrupted reads", stats.corrupted_reads),
            ("compare-and-writes whose flush failed", stats.failed_flushes),
            ("exit records", stats.exit_records),
            ("requests refused by a reservation", stats.requests_refused),
            ("writes aborted inside an array", stats.writes_aborted),
            ("reservation commands that executed late", stats.late_commands),
            ("preemptions that left writes inside the array", stats.slow_aborts),
            ("keys changed by other software or lost", stats.keys_disturbed),
            ("frozen clocks", stats.freezes),
            ("reboots of single machines", stats.reboots),
            ("hosts recovered while their processes lived", stats.sleepers_recovered),
            ("fences by order", stats.fences_by_order),
            ("offline tools", stats.offline_tools),
            ("keys preempted", counters.keys_preempted),
            ("registrations restored", counters.registrations_restored),
            ("stalled intent records ended", counters.intents_preempted),
            ("plain writes of sectors in doubt", counters.intent_writes_in_doubt),
            ("audits with loss", stats.audits_with_loss),
            ("snapshots", stats.snapshots),
            ("rollbacks", stats.rollbacks),
            ("snapshots of two disks at one instant", stats.joint_snapshots),
            ("clones", stats.clones),
            ("pieces fetched", stats.pieces_fetched),
            ("sources released", stats.sources_released),
            ("archives", stats.archives),
            ("snapshots read", stats.snapshots_read),
            ("diffs checked", stats.diffs_checked),
            ("direct writes", stats.direct_writes),
            ("direct writes of guests", stats.guest_overwrites),
            ("direct flushes of guests", stats.guest_flushes_direct),
            ("logged writes of guest threads", stats.guest_writes_logged),
            ("writes of guests on the core thread", stats.guest_writes_on_core),
            ("deaths at a change of a redo log", stats.deaths_at_redo_log),
            ("guests resumed", stats.guests_resumed),
            ("guests resumed on a shared export", stats.sharing_guests_resumed),
            ("restarts under guests", stats.restarts_under_guests),
            ("changes beside guests", stats.changes_beside_guests),
            ("guests refused", stats.guests_refused),
            ("guests kept out by the writer lock", stats.guests_kept_out),
            ("writes to anchored disks", stats.anchored_writes),
            ("deaths in such writes", stats.deaths_in_anchored_writes),
            ("overlapping writes that were flushed", stats.overlaps_flushed),
            ("anchors removed", stats.anchors_removed),
            ("guests resumed on a file export", stats.file_guests_resumed),
            ("guests migrated on a file export", stats.file_guests_migrated),
            ("guests migrated", stats.guests_migrated),
            ("migrations refused", stats.migrations_refused),
            ("migrations cancelled", stats.migrations_cancelled),
            ("stale guests refused", stats.stale_guests_refused),
            ("ranges locked", stats.ranges_locked),
            ("byte-range locks of dead hosts", stats.stale_range_locks),
            ("nodes evicted", counters.nodes_forgotten),
            ("layers merged", counters.layers_merged),
            ("extents copied by merges", counters.merges_copied),
        ]
    }

    /// Prints the totals. Returns success if all seeds passed and all required events occurred.
    pub fn end(&self, arguments: &Arguments, elapsed: Duration) -> ExitCode {
        let time = seconds(self.time);
        let (seeds, events) = (self.seeds, self.events);
        println!("{seeds} seeds, {} s of virtual time, {events} events", time.trim());
        for (name, number) in self.lines() {
            println!("{number:>12}  {}", name.replace('_', " "));
        }
        let missing = self.missing(&arguments.reduction);
        let is_poor = !missing.is_empty();
        if !self.broken.is_empty() {
            println!("{} seeds break a rule", self.broken.len());
        } else if is_poor {
            println!("never occurred: {}", missing.join(", "));
        }
        if arguments.json {
            println!("{}", self.json(elapsed));
        }
        if self.broken.is_empty() && !is_poor { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn json(&self, elapsed: Duration) -> String {
        format!(
            "{{\"seeds\":{},\"virtual_seconds\":{},\"events\":{},\"crashes\":{},\"takeovers\":{},\
             \"power_losses\":{},\"elapsed_seconds\":{:.1},\"hash\":\"{:016x}\",\
             \"findings\":{},\"broken_seeds\":{:?}}}",
            self.seeds,
            self.time / 1_000_000_000,
            self.events,
            self.stats.crashes + self.stats.fence_kills,
            self.counters.takeovers,
            self.stats.power_losses,
            elapsed.as_secs_f64(),
            self.hash,
            self.broken.len(),
            self.broken,
        )
    }
}

fn print_findings(arguments: &Arguments, run: &Run) {
    println!("seed {} breaks a rule:", run.seed);
    for finding in &run.outcome.findings {
        println!("  {finding}");
    }
    if !arguments.keep_going {
        println!("  the last events:");
        for event in &run.outcome.recent {
            println!("    {event}");
        }
    }
    println!("  again: {}", arguments.again(run.seed, &arguments.reduction));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swarm_with_guests_fails_if_no_replay_had_writes() {
        let guests = Reduction { short: true, guests: true, ..Reduction::default() };
        let mut totals = Totals { seeds: SEEDS_FOR_FLUSH_LOGS, ..Totals::default() };
        assert!(totals.missing(&guests).contains(&"replays of flush logs with writes"));
        totals.stats.replays_with_writes = 1;
        assert!(!totals.missing(&guests).contains(&"replays of flush logs with writes"));
    }
}

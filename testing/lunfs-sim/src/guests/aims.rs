//! Orders of events that random guests reach only once in thousands of runs.

use std::rc::Rc;

use lunfs_core::Volume;

use super::Vm;
use super::contents::DISK_SIZE;
use super::daemon::Export;
use crate::executor::Owner;
use crate::lun::faults::SECOND;
use crate::world::Death;

/// How long a new daemon waits for the recovery of its predecessor, and for a late writer.
const WAIT_SECONDS_MAX: u32 = 8;

/// What the guests of a run aim at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aim {
    /// A daemon dies while another host has the lock of its plain file. A second guest can then
    /// write there before the recovery.
    EarlyRival,
    /// The same, but that host keeps the lock, and opens and writes the file after the recovery.
    LateWriter,
    /// A daemon restarts under the guest of a plain file, while a takeover is unfinished.
    Restart,
    /// A daemon dies in a write beyond the end of its file, which is resized before the replay.
    WriteBeyondEnd,
    /// A daemon dies after a flush of a guest's thread, while a record is in flight.
    FlushBesideRecord,
    /// A guest trims an extent while it writes there and flushes, and then dies with its daemon.
    TrimBesideWrite,
    /// A guest flushes and reads overlapping writes, beside an older one. Then its daemon dies.
    OverlappingWrites,
    /// A daemon dies in a write to an anchored disk, and the next one mounts before that lands.
    LateAnchoredWrite,
    /// A database flushes by records, and then its daemon dies or the power fails.
    FlushLog,
}

impl Export {
    pub(super) fn aims_at(&self, aim: Aim) -> bool {
        self.options.aim == Some(aim)
            && (self.disk.sharers.is_none() || aim == Aim::LateAnchoredWrite)
            && self.world.guests.has_faults.get()
    }

    /// Follows the requests of a connection. Leaves the file to the neighbours on other hosts.
    pub(super) async fn maybe_idle(&self) {
        if self.aims_at(Aim::EarlyRival) || self.aims_at(Aim::LateWriter) {
            self.disk.idle_at.set(Some(self.owner));
            self.world.executor.sleep(SECOND).await;
            self.disk.idle_at.set(None);
        }
    }

    /// Whether a change by this host's neighbour would spoil the aim.
    pub(super) fn must_neighbour_wait(&self) -> bool {
        self.disk.idle_at.get() == Some(self.owner) || self.awaited_guest().is_some()
    }

    /// Follows a change by this host's neighbour. May kill another daemon under its idle guest.
    pub(super) fn maybe_kill_serving_daemon(&self) {
        if let Some(daemon) = self.disk.idle_at.get().filter(|daemon| *daemon != self.owner)
            && self.world.guests.has_faults.get()
            && self.rng.percent(30)
        {
            self.disk.idle_at.set(None);
            self.crash(daemon);
        }
    }

    /// Follows a flush that has bypassed the core. Without the guest, no redo log helps the next
    /// one. Otherwise the daemon's parent counts a failed flush, of which the guest must learn.
    pub(super) async fn maybe_die_after_flush(&self, vm: &Vm) {
        let (world, daemon) = (&self.world, self.owner);
        if self.aims_at(Aim::FlushBesideRecord) && world.checkers.has_volatile_record(daemon) {
            match self.rng.percent(70) {
                true => world.guests.kill(&self.disk, vm),
                false => world.guests.count_failed_flush(self.process.boot),
            }
            self.crash(daemon);
            std::future::pending::<()>().await;
        }
    }

    /// Follows a flush that records may have served.
    pub(super) async fn maybe_end_after_records(&self, vm: &Vm) {
        if !self.aims_at(Aim::FlushLog) || !self.rng.percent(2) {
            return;
        }
        self.fill_volume_after_death();
        match self.rng.below(9) {
            0..3 => self.die_with_guest(vm).await,
            3..5 => self.die().await,
            _ => {
                let world = Rc::clone(&self.world);
                self.world.executor.at(world.executor.now(), move || world.lose_power());
                std::future::pending::<()>().await;
            }
        }
    }

    /// Kills this daemon and its guest, so that the next guest finds only what is durable.
    pub(super) async fn die_with_guest(&self, vm: &Vm) {
        self.world.guests.kill(&self.disk, vm);
        self.die().await;
    }

    /// Kills this daemon, and never returns.
    pub(super) async fn die(&self) {
        self.crash(self.owner);
        std::future::pending::<()>().await;
    }

    fn crash(&self, daemon: Owner) {
        let world = Rc::clone(&self.world);
        self.world.executor.at(world.executor.now(), move || world.kill(daemon, Death::Crashed));
    }

    /// The guest that an early rival has written beside. Any further writer would refuse it, so
    /// all wait for its return.
    pub(super) fn awaited_guest(&self) -> Option<Rc<Vm>> {
        let is_awaited = |vm: &&Rc<Vm>| vm.has_second_writer.get() && !vm.is_stale.get();
        self.disk
            .vms
            .borrow()
            .iter()
            .find(is_awaited)
            .filter(|_| self.aims_at(Aim::EarlyRival))
            .cloned()
    }

    /// Lets the file be changed before this daemon exports it.
    pub(super) async fn precede_export(&self, volume: &Volume) {
        if self.aims_at(Aim::LateWriter) {
            let awaits_writer = |vm: &Rc<Vm>| vm.host == self.process.host && !vm.is_stale.get();
            for _ in 0..WAIT_SECONDS_MAX {
                if self.disk.vms.borrow().iter().any(awaits_writer) {
                    self.world.executor.sleep(SECOND).await;
                }
            }
        }
        if self.aims_at(Aim::WriteBeyondEnd) && self.disk.contents.size_min.get() < DISK_SIZE {
            self.disturb("a resize", self.cut_and_grow(volume)).await;
        }
    }
}

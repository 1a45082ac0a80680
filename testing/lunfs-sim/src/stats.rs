//! Event counts, which show whether a run exercised the paths that it is meant to test.

macro_rules! stats {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Events of one or more worlds.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Stats {
            /// Adds those of another world.
            pub fn add(&mut self, other: &Stats) {
                $(self.$name += other.$name;)*
            }

            /// Names and numbers.
            pub fn list(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}

stats! {
    /// Processes that were started.
    processes,
    /// Mounts that were refused or failed.
    mounts_refused,
    /// Clean unmounts.
    unmounts,
    /// Volumes that were migrated.
    upgrades,
    /// Growths of the volume that reported success.
    growths,
    /// Of those: growths during which their host took another over.
    growths_with_takeover,
    /// Processes killed at a random moment.
    crashes,
    /// Of those: processes that were taking over another's slot.
    recoverer_deaths,
    /// Processes killed by a fence.
    fence_kills,
    /// Fences that were refused because another process runs the slot.
    fences_refused,
    /// Self-fences.
    self_fences,
    /// Pauses of processes.
    pauses,
    /// Of those: between the lease check and the device.
    pauses_at_submission,
    /// Stalls of the whole LUN.
    stalls,
    /// Power losses of LUN and hosts.
    power_losses,
    /// Blocks reverted by power losses.
    blocks_lost,
    /// Losses of the LUN's cache under live hosts.
    cache_losses,
    /// Rollbacks of the LUN under running hosts.
    lun_rollbacks,
    /// Hosts that self-fenced after such a rollback.
    self_fences_after_rollback,
    /// Reads that returned corrupted metadata.
    corrupted_reads,
    /// Compare-and-writes that were done, and whose flush failed.
    failed_flushes,
    /// Deaths of a third or later process in a row of takeovers.
    chained_deaths,
    /// Requests that an array refused.
    requests_refused,
    /// Writes that were aborted inside an array.
    writes_aborted,
    /// Reservation commands that executed after they had failed.
    late_commands,
    /// Preemptions that left writes inside the array.
    slow_aborts,
    /// Keys removed or replaced by other software, or lost by the array.
    keys_disturbed,
    /// Pauses during which a machine's clock stood still.
    freezes,
    /// Restarts of single machines.
    reboots,
    /// Hosts that an array fenced, and that were recovered while their processes lived.
    sleepers_recovered,
    /// Fences by an administrator that completed.
    fences_by_order,
    /// Runs of offline tools that completed.
    offline_tools,
    /// Requests to the LUN.
    requests,
    /// Exit records of parents.
    exit_records,
    /// Offline checks of the volume.
    offline_checks,
    /// Operations of workers that succeeded.
    operations,
    /// Operations that were refused as they should be.
    refusals,
    /// Operations that ended in doubt.
    doubts,
    /// Reads of data and names that other hosts change.
    shared_reads,
    /// Operations on contended names.
    competitions,
    /// Audits of all files of a worker.
    audits,
    /// Of those: audits that found volatile changes lost.
    audits_with_loss,
    /// Snapshots of disks.
    snapshots,
    /// Rollbacks of disks to a snapshot.
    rollbacks,
    /// Pairs of disks that were frozen together and compared.
    joint_snapshots,
    /// Clones of disks.
    clones,
    /// Answers of sources.
    pieces_fetched,
    /// Sources that no disk needed any more.
    sources_released,
    /// Disks that were archived.
    archives,
    /// Snapshots that were read and compared.
    snapshots_read,
    /// Direct writes.
    direct_writes,
    /// Direct writes from a map cache.
    cached_writes,
    /// Diffs between two states of a disk.
    diffs_checked,
    /// Byte-range locks granted.
    ranges_locked,
    /// Byte-range lock requests refused or cancelled.
    ranges_refused,
    /// Conflicting byte-range locks dropped because their host had died.
    stale_range_locks,
    /// Revocations of cache grants.
    revocations,
    /// Writes of guests that went straight to the LUN.
    guest_overwrites,
    /// Flushes of guests that did.
    guest_flushes_direct,
    /// Records of flush logs that guest threads sent.
    guest_records,
    /// Processes that have replayed writes from one or more flush logs.
    replays_with_writes,
    /// Copies of the LUN that were mounted and read.
    copies,
    /// Of those: copies on which a flush log had writes.
    copies_with_replayed_writes,
    /// Reads of a guest's disk after the volume was filled.
    reads_on_full_volume,
    /// Writes that a guest thread put in the redo log and on the LUN.
    guest_writes_logged,
    /// Writes of guests that the core thread executed.
    guest_writes_on_core,
    /// Daemons killed at a change of a redo log.
    deaths_at_redo_log,
    /// Guests that outlived their daemon and were admitted again.
    guests_resumed,
    /// Those of them on shared exports.
    sharing_guests_resumed,
    /// Daemons that unmounted with a guest connected.
    restarts_under_guests,
    /// Changes of exported files by anything but their guests.
    changes_beside_guests,
    /// Guests that were refused after their daemon had ended.
    guests_refused,
    /// Guests that found the writer lock taken.
    guests_kept_out,
    /// Changes that guests have made to anchored disks.
    anchored_writes,
    /// Daemons that died with such a change in flight.
    deaths_in_anchored_writes,
    /// Overlapping writes whose winner a guest has read after a flush.
    overlaps_flushed,
    /// Anchors that were removed, while guests may have waited.
    anchors_removed,
    /// Guests that resumed after another had written before the recovery of their daemon.
    guests_resumed_beside_writers,
    /// Guests on a file export that continued with another daemon.
    file_guests_resumed,
    /// Guests on a file export that continued after a migration.
    file_guests_migrated,
    /// Guests that were admitted after a migration.
    guests_migrated,
    /// Guests that were refused after one.
    migrations_refused,
    /// Migrations after which the source went on.
    migrations_cancelled,
    /// Ends of migrations that were refused because the other end had written.
    stale_guests_refused,
    /// Bytes compared with the model.
    bytes_checked,
}

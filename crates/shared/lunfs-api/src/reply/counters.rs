//! The counters of a mount. The core has the same names.

use crate::record;
use crate::record::Unknown;

record! {
    /// Numbers of events on a host since its mount.
    pub struct Counters {
        /// Dead slots that were claimed, replayed and freed.
        #[unit(count)]
        pub takeovers: u64,
        /// Claims handed back because of an error.
        #[unit(count)]
        pub claims_handed_back: u64,
        /// Claims kept until this host exits, because a replay write failed.
        #[unit(count)]
        pub claims_kept: u64,
        /// Claims of slots whose former claimer had died.
        #[unit(count)]
        pub claims_after_claimer: u64,
        /// Takeovers without a slot or a claim, of a volume on which every slot had a dead host.
        #[unit(count)]
        pub takeovers_alone: u64,
        /// Replays that applied at least one image.
        #[unit(count)]
        pub replays_with_images: u64,
        /// Images that replay wrote.
        #[unit(count)]
        pub images_applied: u64,
        /// Images that replay refused because their lock had moved on.
        #[unit(count)]
        pub images_refused: u64,
        /// Images that replay found already checkpointed.
        #[unit(count)]
        pub images_in_place: u64,
        /// Images that a revoke cancelled.
        #[unit(count)]
        pub revokes_used: u64,
        /// Compare-and-writes in doubt that turned out to have landed.
        #[unit(count)]
        pub in_doubt_landed: u64,
        /// Compare-and-writes in doubt that had not landed and were replaced.
        #[unit(count)]
        pub in_doubt_not_landed: u64,
        /// Compare-and-writes in doubt that another host's image ended.
        #[unit(count)]
        pub in_doubt_lost: u64,
        /// Times an expired lease was renewed.
        #[unit(count)]
        pub resumes: u64,
        /// Keys of other hosts that were preempted.
        #[unit(count)]
        pub keys_preempted: u64,
        /// Times the registration was checked and completed after a refusal, a new path or its
        /// loss.
        #[unit(count)]
        pub registrations_restored: u64,
        /// Hosts that were preempted because their intent record blocked this one.
        #[key(optional)]
        #[unit(count)]
        pub intents_preempted: Option<u64>,
        /// Writes of intent records, and of the sectors they name, that ended in doubt.
        #[key(optional)]
        #[unit(count)]
        pub intent_writes_in_doubt: Option<u64>,
        /// Writes that the array refused because its pool was full.
        #[key(optional)]
        #[unit(count)]
        pub pool_refusals: Option<u64>,
        /// Pauses of merging and freeing because the LUN was slow.
        #[key(optional)]
        #[unit(count)]
        pub background_yields: Option<u64>,
        /// Heartbeats that succeeded.
        #[unit(count)]
        pub pulses: u64,
        /// Locks taken by compare-and-write.
        #[unit(count)]
        pub locks_acquired: u64,
        /// Locks taken from a dead holder.
        #[unit(count)]
        pub locks_stale: u64,
        /// Locks transferred to a named successor.
        #[unit(count)]
        pub handovers: u64,
        /// Locks released on request or to make room.
        #[unit(count)]
        pub locks_released: u64,
        /// Requests put into doorbells.
        #[unit(count)]
        pub rings: u64,
        /// Requests served from this host's doorbell.
        #[unit(count)]
        pub rings_served: u64,
        /// Journal records written.
        #[unit(count)]
        pub commits: u64,
        /// Images in those records.
        #[unit(count)]
        pub images_logged: u64,
        /// Transactions that exceeded their journal reservation: must stay zero.
        #[unit(count)]
        pub transactions_too_large: u64,
        /// Times the journal's tail moved.
        #[unit(count)]
        pub checkpoints: u64,
        /// Lockless reads that were retried.
        #[unit(count)]
        pub reads_retried: u64,
        /// Tree nodes evicted from the cache.
        #[unit(count)]
        pub nodes_forgotten: u64,
        /// Layers that were merged with the one above or below.
        #[unit(count)]
        pub layers_merged: u64,
        /// Extents in which a merge copied blocks.
        #[unit(count)]
        pub merges_copied: u64,
        /// Space that was given back to the array or the image's file system.
        #[unit(blocks)]
        pub blocks_unmapped: u64,
        /// Group headers that were read to learn the free space.
        #[unit(count)]
        pub groups_read: u64,
        /// Flush logs that disks were given.
        #[unit(count)]
        pub flush_logs_opened: u64,
        /// Flushes of guests that such a log has spared a commit.
        #[unit(count)]
        pub flushes_by_record: u64,
        /// Writes that were replayed from the flush logs of dead hosts.
        #[unit(count)]
        pub flush_log_writes_replayed: u64,
        /// Keys of a later version.
        #[key(flatten)]
        pub unknown: Unknown,
    }
}

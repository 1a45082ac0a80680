//! Event counters of a mount. The simulator uses them to check that rare paths are covered and
//! forbidden ones never taken. Their names are a released interface.

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Numbers of events since the mount joined.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Counters {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl Counters {
            /// Adds the counters of another mount.
            pub fn add(&mut self, other: &Counters) {
                $(self.$name += other.$name;)*
            }

            /// All counters by name.
            pub fn list(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name),)*]
            }
        }
    };
}

counters! {
    /// Dead slots that were claimed, replayed and freed.
    takeovers,
    /// Claims handed back because of an error.
    claims_handed_back,
    /// Claims kept until this host exits, because a replay write failed.
    claims_kept,
    /// Claims of slots whose former claimer had died.
    claims_after_claimer,
    /// Takeovers without a slot or a claim, of a volume on which every slot had a dead host.
    takeovers_alone,
    /// Replays that applied at least one image.
    replays_with_images,
    /// Images that replay wrote.
    images_applied,
    /// Images that replay refused because their lock had moved on (R7).
    images_refused,
    /// Images that replay found already checkpointed.
    images_in_place,
    /// Images that a revoke cancelled.
    revokes_used,
    /// Compare-and-writes in doubt that turned out to have landed.
    in_doubt_landed,
    /// Compare-and-writes in doubt that had not landed and were replaced.
    in_doubt_not_landed,
    /// Compare-and-writes in doubt that another host's image ended.
    in_doubt_lost,
    /// Times an expired lease was renewed.
    resumes,
    /// Keys of other hosts that were preempted.
    keys_preempted,
    /// Times the registration was checked and completed after a refusal, a new path or its loss.
    registrations_restored,
    /// Writes that the array refused because its pool was full.
    pool_refusals,
    /// Pauses of merging and freeing because the LUN was slow.
    background_yields,
    /// Hosts that were preempted because their intent record blocked this one.
    intents_preempted,
    /// Writes of intent records, and of the sectors they name, that ended in doubt.
    intent_writes_in_doubt,
    /// Heartbeats that succeeded.
    pulses,
    /// Locks taken by compare-and-write.
    locks_acquired,
    /// Locks taken from a dead holder.
    locks_stale,
    /// Locks transferred to a named successor.
    handovers,
    /// Locks released on request or to make room.
    locks_released,
    /// Requests put into doorbells.
    rings,
    /// Requests served from this host's doorbell.
    rings_served,
    /// Journal records written.
    commits,
    /// Images in those records.
    images_logged,
    /// Flush logs that disks were given.
    flush_logs_opened,
    /// Flushes of guests that such a log has spared a commit.
    flushes_by_record,
    /// Writes that were replayed from the flush logs of dead hosts.
    flush_log_writes_replayed,
    /// Transactions that exceeded their journal reservation: must stay zero.
    transactions_too_large,
    /// Times the journal's tail moved.
    checkpoints,
    /// Lockless reads that were retried.
    reads_retried,
    /// Tree nodes evicted from the cache.
    nodes_forgotten,
    /// Layers that were merged with the one above or below.
    layers_merged,
    /// Extents in which a merge copied blocks.
    merges_copied,
    /// Blocks that were given back to the storage.
    blocks_unmapped,
    /// Group headers that were read to learn the free space.
    groups_read,
}

//! Checks the flush log of a top.

use lunfs_core::{Error, Result};
use lunfs_format::{Damage, Inode, LayerRef, Part};

use super::references::{Purpose, Reference};
use super::suspects::Basis;
use super::walk::Walk;

impl Walk<'_, '_> {
    /// Accounts for the flush log of a layer, and checks its records unless a host may write them.
    pub(super) async fn flush_log(&mut self, inode: &Inode, is_orphan: bool) -> Result<()> {
        let Some(log) = inode.layer.flush_log else { return Ok(()) };
        let at = inode.owner;
        let layer = LayerRef { addr: at, birth: inode.version.birth };
        let len = log.blocks.into();
        self.refer(Reference { start: log.at, len, owner: at, purpose: Purpose::FlushLog });
        let start = log.block_at(log.start);
        let is_its = |damage: &&Damage| (damage.object, damage.block) == (layer, start);
        let failure = self.damage.iter().find(is_its).map(|damage| damage.part);
        let holder = self.locks.get(&at).copied().flatten().and_then(|lock| lock.holder);
        let may_be_open = failure.is_none() && holder.is_some_and(|it| self.slots.may_live(it));
        if is_orphan || may_be_open || self.groups.address_fault(self.media, log.at, len).is_some()
        {
            return Ok(());
        }
        let path = self.path(at);
        let found = self.media.flush_log(log, layer).await?;
        if let Some(error) = &found.unreadable {
            return Err(Error::new(error.kind, format!("the flush log of {path}: {error}")));
        }
        let mut faults = Vec::new();
        for gap in &found.gaps {
            let what = "a record of its flush log is damaged: flushed writes are lost";
            faults.push((log.block_at(gap.start), what));
        }
        if found.end() > inode.size {
            faults.push((log.at, "its flush log has a write beyond its end"));
        }
        if faults.is_empty() && failure == Some(Part::FlushLog) {
            faults.push((start, "the replay of its flush log has failed"));
        }
        for (block, what) in faults {
            match failure {
                // No host writes the log, whichever holds its lock.
                Some(_) => self.suspects.error(block, Basis::Fixed, format!("{path}: {what}")),
                None => self.error(block, at, what),
            }
        }
        let writes = found.writes.len();
        let waits = if failure == Some(Part::FlushLogSpace) { " that wait for space" } else { "" };
        self.suspects
            .note(log.at, format!("{path}: its flush log has {writes} writes to replay{waits}"));
        Ok(())
    }
}

//! Decides whether a suspect block is damaged.
//!
//! Invariant: a block counts as damaged only if two reads, a pause apart, return the same invalid
//! bytes while its object refers to it and no other host may write it. A failed read is an error,
//! never a verdict.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use lunfs_format::{
    BLOCK, BlockNo, Content, Damage, FileKind, Group, Inode, Layer, Lock, LockMode, LockObject,
    Node, Part, SECTOR, Tree,
};

use crate::error::{Kind, Result};
use crate::file::Files;
use crate::lock::state::{LockState, classify};
use crate::lock::suspects::{inode_of, lock_of};
use crate::store::cache::{Cached, Meta};
use crate::types::FileId;

/// The pause between two reads.
const PAUSE: Duration = Duration::from_millis(100);
/// Pairs of reads before the verdict is `Unknown`.
const ATTEMPTS: u32 = 4;

/// What is known about a suspect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The block is valid, or no longer part of its object.
    Sound,
    /// The object has no lock any more.
    Gone,
    /// This block of the object is damaged.
    Damaged(Damage),
    /// The block is invalid, but may be changing.
    Unknown,
}

/// The result of one read.
#[derive(Debug, PartialEq, Eq)]
enum Reading {
    Sound,
    Gone,
    /// Invalid, with the bytes that were read.
    Invalid(Damage, Vec<u8>),
    /// Invalid, while another host holds the lock.
    Contended,
}

fn judge(first: &Reading, second: &Reading) -> Verdict {
    match second {
        Reading::Sound => Verdict::Sound,
        Reading::Gone => Verdict::Gone,
        Reading::Invalid(damage, _) if first == second => Verdict::Damaged(*damage),
        Reading::Invalid(..) | Reading::Contended => Verdict::Unknown,
    }
}

impl Files {
    /// Examines a suspect. May take an inode's lock from its holder, and fence and recover a dead
    /// one. The caller holds no guard.
    pub(crate) async fn confirm_damage(&self, suspect: Damage) -> Result<Verdict> {
        for _ in 0..ATTEMPTS {
            let first = self.read_suspect(suspect).await?;
            if matches!(first, Reading::Sound | Reading::Gone) {
                return Ok(judge(&first, &first));
            }
            self.device.sleep(PAUSE).await;
            let second = self.read_suspect(suspect).await?;
            match judge(&first, &second) {
                Verdict::Unknown if second == Reading::Contended => self.displace(suspect).await?,
                Verdict::Unknown => {}
                verdict => return Ok(verdict),
            }
        }
        Ok(Verdict::Unknown)
    }

    /// Whether a file's lock is valid and marked deleted. That is damage for a file with a name,
    /// but a step in freeing an orphan. One valid read proves it, and a misread nothing.
    pub(super) async fn is_marked_deleted(&self, file: FileId) -> Result<bool> {
        for _ in 0..ATTEMPTS {
            if let (Some(lock), _) = self.locks.read_lock(file.addr).await? {
                return Ok(lock.generation.birth == file.birth && lock.mode == LockMode::Deleted);
            }
        }
        Ok(false)
    }

    /// Whether listed damage has ended. Takes no lock.
    pub(crate) async fn has_healed(&self, damage: Damage) -> Result<bool> {
        // A flush log ends with its top. Other damage may be the reason why an object seems gone.
        let is_well = async || -> Result<bool> {
            let reading = self.read_suspect(damage).await?;
            Ok(reading == Reading::Sound || reading == Reading::Gone && damage.part.is_flush_log())
        };
        if !is_well().await? {
            return Ok(false);
        }
        self.device.sleep(PAUSE).await;
        is_well().await
    }

    /// Takes the lock of an inode from its holder, whose writes are then complete.
    async fn displace(&self, suspect: Damage) -> Result<()> {
        if suspect.part == Part::Group {
            return Ok(());
        }
        let addr = suspect.object.addr;
        let (Some(lock), _) = self.locks.read_lock(addr).await? else { return Ok(()) };
        match self.locks.acquire(FileId { addr, birth: lock.generation.birth }).await {
            Err(e) if !matches!(e.kind, Kind::Corrupt | Kind::Stale) => Err(e),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    async fn read_suspect(&self, suspect: Damage) -> Result<Reading> {
        let addr = suspect.object.addr;
        // The list comes from the LUN, and may name anything.
        if addr.0 >= self.members.geometry().volume_blocks - 1 {
            return Ok(Reading::Sound);
        }
        let bytes = self.device.read(addr, 2).await?;
        let lock = Lock::decode(&bytes[..SECTOR], self.sb.volume, addr).ok();
        let reading = match suspect.part {
            Part::Group => self.read_group(suspect, lock, &bytes),
            _ => self.read_object(suspect, lock, &bytes).await?,
        };
        let incarnation_of = |slot| self.members.known_incarnation(slot);
        let state = lock.map(|lock| classify(&lock, self.members.me(), incarnation_of));
        Ok(match (reading, state) {
            (Reading::Invalid(damage, _), Some(LockState::Held(_)))
                if damage.part != Part::Lock && !damage.part.is_flush_log() =>
            {
                Reading::Contended
            }
            (reading, _) => reading,
        })
    }

    /// `bytes`: the lock and the header.
    fn read_group(&self, suspect: Damage, lock: Option<Lock>, bytes: &[u8]) -> Reading {
        let (addr, at) = (suspect.object.addr, suspect.object.addr.plus(1));
        let Some(lock) = lock else {
            return Reading::Invalid(Damage { block: addr, ..suspect }, bytes[..SECTOR].to_vec());
        };
        let is_cached = self.locks.table.get(addr).is_some_and(|entry| entry.held().is_some());
        let header = Group::decode(&bytes[BLOCK..], self.sb.volume, at);
        let is_valid = header.is_ok_and(|header| header.version >= lock.lvb.version);
        match is_valid || is_cached || lock.object != LockObject::Group {
            true => Reading::Sound,
            false => Reading::Invalid(Damage { block: at, ..suspect }, bytes[BLOCK..].to_vec()),
        }
    }

    /// `bytes`: the lock and the inode.
    async fn read_object(
        &self,
        suspect: Damage,
        lock: Option<Lock>,
        bytes: &[u8],
    ) -> Result<Reading> {
        let mut id = FileId::from(suspect.object);
        if let (Part::Node, 0, Some(lock)) = (suspect.part, id.birth, lock) {
            id.birth = lock.generation.birth;
        }
        let is_its_lock = |lock: &Lock| {
            (lock.object, lock.generation.birth) == (LockObject::Inode, id.birth)
                && lock.mode != LockMode::Deleted
        };
        let Some(lock) = lock.filter(is_its_lock) else {
            return Ok(match suspect.part {
                Part::Lock => Reading::Invalid(lock_of(id), bytes[..SECTOR].to_vec()),
                _ => Reading::Gone,
            });
        };
        let suspect = Damage { object: id.into(), ..suspect };
        if let Some(_guard) = self.locks.shared_if_held(id.into()).await {
            return self.read_node_of(suspect, &self.store.cached_inode_ref(id.addr), &[]).await;
        }
        let block = &bytes[BLOCK..];
        match Inode::decode(block, self.sb.volume, id.addr.plus(1)) {
            Ok(inode) if inode.version.birth != id.birth || inode.version < lock.lvb.version => {}
            Ok(inode) if inode.kind == FileKind::Deleted => return Ok(Reading::Gone),
            Ok(inode) => return self.read_node_of(suspect, &inode, block).await,
            Err(_) => {}
        }
        Ok(Reading::Invalid(inode_of(id), block.to_vec()))
    }

    /// `unlocked`: the block of an inode that was read without its lock, and must not change.
    async fn read_node_of(
        &self,
        suspect: Damage,
        inode: &Inode,
        unlocked: &[u8],
    ) -> Result<Reading> {
        let (lock, at) = (suspect.object.addr, suspect.block);
        if suspect.part.is_flush_log() {
            let Layer { flush_log, names, .. } = inode.layer;
            let stays = names > 0 && flush_log.is_some_and(|log| log.block_at(log.start) == at);
            return Ok(if stays { Reading::Invalid(suspect, Vec::new()) } else { Reading::Sound });
        }
        let is_sound = suspect.part != Part::Node
            || self.valid_node(lock, at).await?.is_some()
            || !self.may_refer_to(lock, inode, at).await?;
        if is_sound {
            return Ok(Reading::Sound);
        }
        let bytes = match self.members.geometry().group_of(at) {
            Some(_) => self.device.read(at, 1).await?,
            None => Vec::new(),
        };
        Ok(Reading::Invalid(suspect, [unlocked, &bytes].concat()))
    }

    /// Reads a node without caching it, and without making it a suspect.
    async fn valid_node(&self, lock: BlockNo, at: BlockNo) -> Result<Option<Rc<Node>>> {
        let cached = self.store.cache.borrow().get(at).filter(|it| it.lock == lock).cloned();
        if let Some(Cached { meta: Meta::Node(node), .. }) = cached {
            return Ok(Some(node));
        }
        match self.store.read_node(lock, at).await {
            Err(e) if e.kind == Kind::Corrupt => Ok(None),
            block => Ok(Some(Rc::new(block?.node))),
        }
    }

    /// Whether a tree of the inode leads to `block`, or to an invalid node that may. Reads each
    /// inner node at most once.
    async fn may_refer_to(&self, lock: BlockNo, inode: &Inode, block: BlockNo) -> Result<bool> {
        let mut queue = Vec::new();
        if let Content::Tree(Tree::Root(root)) = inode.content {
            queue.push(root);
        }
        if let Tree::Root(root) = inode.xattrs {
            queue.push(root);
        }
        let mut seen = BTreeSet::new();
        while let Some(at) = queue.pop() {
            let Some(node) = self.valid_node(lock, at).await? else { return Ok(true) };
            if node.level == 0 || !seen.insert(at) {
                continue;
            }
            let addresses = node.entries.iter().filter_map(|(_, value)| value.first_chunk());
            let children = addresses.map(|bytes| BlockNo(u64::from_le_bytes(*bytes)));
            if children.clone().any(|child| child == block) {
                return Ok(true);
            }
            queue.extend(children.filter(|_| node.level > 1));
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_invalid_bytes_twice_are_damage() {
        let damage = inode_of(FileId { addr: BlockNo(9), birth: 1 });
        let invalid = |byte| Reading::Invalid(damage, vec![byte]);
        for (first, second, verdict) in [
            (invalid(1), invalid(1), Verdict::Damaged(damage)),
            (invalid(1), invalid(2), Verdict::Unknown),
            (invalid(1), Reading::Sound, Verdict::Sound),
            (invalid(1), Reading::Gone, Verdict::Gone),
            (invalid(1), Reading::Contended, Verdict::Unknown),
            (Reading::Contended, invalid(1), Verdict::Unknown),
            (Reading::Contended, Reading::Contended, Verdict::Unknown),
        ] {
            assert_eq!(judge(&first, &second), verdict, "{first:?}, {second:?}");
        }
    }
}

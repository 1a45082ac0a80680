//! Giving up what cannot be read of a dead host's journal: the way out where recovery refuses it,
//! and with it all that its host had locked.
//!
//! ```text
//! nobody has the volume mounted -> what is left of each journal, put in place in memory
//!     -> a check of that: nothing is used twice? -> in place on the disk -> groups counted anew
//!     -> flush -> the header says that nothing is to be replayed. The next mount frees the slot
//! ```
//!
//! Invariants:
//! - Until its header is written, recovery refuses the journal as before, and what its host had
//!   locked stays locked. So a crash leaves the same work to be done again.
//! - A tree node is written only where the tree of its own lock has it. The lost record may have
//!   freed that block, and it may be another file's contents by now.
//! - Nothing becomes free: what refers to it may be what is lost.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use lunfs_format::{
    BLOCK, BlockNo, FileKind, Heartbeat, Holder, JOURNAL_RING, JournalHeader, LockObject, RECORD,
    SlotNo, Version, kind, kind_of,
};

use super::claim::{Basis, Claims};
use super::groups::whole_ring;
use super::media::Media;
use super::repair::{Repair, Work, space_kept};
use super::report::{Options, Severity};
use super::run::walked;
use super::slots::Slots;
use super::space;
use super::unreplayed::records;
use super::walk::Walk;
use crate::claim::freed;
use crate::device::Device;
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::journal::headers::{Headers, UNREADABLE};
use crate::journal::replay::{Unapplied, Wanted, apply};
use crate::journal::salvage::Ring;
use crate::membership::keep_hosts_out;
use crate::overlay::Overlay;
use crate::types::{Boxed, Identity};

/// A journal of which the unreadable part was given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenUp {
    /// Whose.
    pub slot: SlotNo,
    /// The name of its host.
    pub host: String,
    /// Why it could not be replayed.
    pub why: String,
    /// Files and directories that the host had locked: what it had synced last may be missing.
    pub in_doubt: Vec<String>,
}

impl fmt::Display for GivenUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let GivenUp { slot, host, why, .. } = self;
        write!(f, "what cannot be read of the journal of slot {slot} (host {host:?}): {why}")
    }
}

/// A dead host, and what its journal wants in place.
#[derive(Clone)]
struct Dead {
    heartbeat: Heartbeat,
    wanted: Wanted,
    refused: Option<Refused>,
}

/// A journal that cannot be replayed.
#[derive(Clone)]
struct Refused {
    group: BlockNo,
    why: Error,
    /// Its last record.
    last: u64,
    /// Blocks of its ring that the device does not read.
    unreadable: Vec<BlockNo>,
}

impl Dead {
    fn life(&self) -> Holder {
        Holder { slot: self.heartbeat.slot, incarnation: self.heartbeat.incarnation }
    }
}

/// Gives up what cannot be read of the journals that recovery refuses, and puts the rest in place,
/// on a volume that nobody has mounted. Returns nothing if each journal can be replayed.
///
/// `identity` and `others_are_gone`: as for [`repair`](super::repair()).
///
/// # Errors
/// `Busy`: somebody has the volume mounted. `Corrupt`: what is left would mix files; in both cases
/// nothing was changed. Any other: what a read or write met; doing it again goes on.
pub fn give_up_journals<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Vec<GivenUp>>> {
    Box::pin(async move {
        let _alone = keep_hosts_out(env, identity, others_are_gone).await?;
        // As before every replay: the last record may have come no further than a cache of the
        // disk, and a power loss could leave half of it in place.
        env.lun.flush().await?;
        let media = Media::open(&*env.lun, &mut Claims::default()).await?;
        let mut dead = dead_hosts(&media).await?;
        if dead.iter().all(|host| host.refused.is_none()) {
            return Ok(Vec::new());
        }
        let mut trial = tried(env, &media, &dead).await?;
        if !trial.broken.is_empty() {
            // Most blocks of a directory are there, and one that leads to them is not. What is in
            // place may be older and whole.
            let mut older = dead.clone();
            for host in older.iter_mut().filter(|host| host.refused.is_some()) {
                host.wanted.images.retain(|_, image| !trial.broken.contains(&image.lock));
            }
            let again = tried(env, &media, &older).await?;
            if again.clash.is_none() && (trial.clash.is_some() || again.reached > trial.reached) {
                (trial, dead) = (again, older);
            }
        }
        if let Some(clash) = trial.clash {
            let what = "what is left of a journal does not say which of two files has some blocks, \
                        so nothing was changed; copy what can be read, and restore the rest";
            return Err(Error::new(Kind::Corrupt, format!("{what}: {clash}")));
        }
        for host in dead.iter_mut().filter(|host| host.refused.is_some()) {
            host.wanted.images.retain(|at, _| !trial.unreferenced.contains(at));
        }
        let work = Work { env, media: &media, identity };
        put_down(&work, &dead, &trial.counted).await?;
        Ok(told(&dead, &trial))
    })
}

fn told(dead: &[Dead], trial: &Trial) -> Vec<GivenUp> {
    let refused = dead.iter().filter_map(|host| Some((host, host.refused.as_ref()?)));
    let told = refused.map(|(host, refused)| {
        let locked = trial.locked.iter().filter(|(holder, _)| *holder == host.life());
        GivenUp {
            slot: host.heartbeat.slot,
            host: host.heartbeat.name.clone(),
            why: refused.why.cause().into(),
            in_doubt: locked.map(|(_, path)| path.clone()).collect(),
        }
    });
    told.collect()
}

// ---- read ------------------------------------------------------------------------------------

/// All slots in use, with what is to be put in place of each.
async fn dead_hosts(media: &Media<'_>) -> Result<Vec<Dead>> {
    let slots = Slots::read(media).await?;
    if let Some(slot) = slots.damaged().next() {
        let why = format!("slot {slot} is damaged, and nobody knows which journal it has");
        return Err(Error::new(Kind::Corrupt, why));
    }
    let mut dead = Vec::new();
    for heartbeat in slots.live().filter_map(|slot| slots.heartbeat(slot)) {
        let (wanted, refused) = match heartbeat.journal {
            Some(group) if is_journal_of(media, group, heartbeat.slot).await? => {
                match records(media, heartbeat, group).await {
                    Ok(wanted) => (wanted.unwrap_or_default(), None),
                    Err(why) => remains(media, heartbeat, group, why).await?,
                }
            }
            Some(_) | None => (Wanted::default(), None),
        };
        dead.push(Dead { heartbeat: heartbeat.clone(), wanted, refused });
    }
    Ok(dead)
}

/// A host may have died before it had the group that it names.
async fn is_journal_of(media: &Media<'_>, group: BlockNo, slot: SlotNo) -> Result<bool> {
    if media.geometry.group_of(group).is_none() {
        return Ok(false);
    }
    let lock = media.lock(group).await?.map_err(|why| Error::corrupt(group, &why))?;
    Ok(lock.object == LockObject::Journal && lock.payload == u64::from(slot.0))
}

async fn remains(
    media: &Media<'_>,
    heartbeat: &Heartbeat,
    group: BlockNo,
    why: Error,
) -> Result<(Wanted, Option<Refused>)> {
    let read = async |at, count| media.blocks(at, count).await;
    let headers = Headers::read(media.volume(), group, read).await?;
    let tail = match &headers.newest {
        // The slot is what is damaged: it is older than its journal.
        Some(header) if header.incarnation > heartbeat.incarnation => return Err(why),
        Some(header) if header.incarnation == heartbeat.incarnation => header.tail_sequence,
        // What was in place before the tail is found there.
        Some(_) | None => 0,
    };
    let bytes = whole_ring(media, group).await?;
    let dead = Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation };
    let place = media.journal(group);
    let ring = Ring { place: &place, dead, bytes: &bytes, is_blank_unwritten: headers.has_damage };
    let left = ring.remains(tail);
    let blocks = (group.plus(JOURNAL_RING).0..).map(BlockNo).zip(bytes.chunks_exact(BLOCK));
    let unreadable = blocks.filter(|(_, block)| *block == UNREADABLE).map(|(at, _)| at).collect();
    Ok((left.wanted, Some(Refused { group, why, last: left.last, unreadable })))
}

// ---- try -------------------------------------------------------------------------------------

/// What a volume would be with all that is left in place.
struct Trial {
    /// Files of all kinds that have a name and can be read.
    reached: u64,
    /// Two that have the same blocks, one of which a refused host had locked.
    clash: Option<String>,
    /// Damaged directories that a refused host had locked.
    broken: BTreeSet<BlockNo>,
    /// Tree nodes that the tree of their lock does not have.
    unreferenced: BTreeSet<BlockNo>,
    /// Groups to be counted anew.
    counted: Vec<Repair>,
    /// What refused hosts had locked.
    locked: Vec<(Holder, String)>,
}

/// Recovers all hosts in memory, and walks what comes of that.
async fn tried(env: &Env, media: &Media<'_>, dead: &[Dead]) -> Result<Trial> {
    let disk = Rc::new(Overlay::new(Rc::clone(&env.lun)));
    let trial = Env { lun: disk, ..env.clone() };
    put_in_place(&trial, media, dead).await?;
    for Dead { heartbeat, .. } in dead {
        let mut record = vec![0; media.superblock.logical_block as usize];
        record[..RECORD].copy_from_slice(&freed(heartbeat, 0).encode(media.volume())[..]);
        let at = media.geometry.slot_offset(heartbeat.slot);
        trial.lun.write(at, record, true, Instant::FAR).await?;
    }
    let (_, seen) = walked(&*trial.lun, &Options::default(), |walk| seen(walk, dead)).await?;
    seen
}

fn seen(walk: &Walk<'_, '_>, dead: &[Dead]) -> Result<Trial> {
    if !walk.groups.is_complete || walk.groups.hide_a_journal() {
        let why =
            "not all clusters can be read, so nobody knows what is in use; nothing was changed";
        return Err(Error::new(Kind::Corrupt, why));
    }
    let refused: Vec<&Dead> = dead.iter().filter(|host| host.refused.is_some()).collect();
    let holder_of = |lock: &BlockNo| {
        let holder = walk.locks.get(lock).copied().flatten()?.holder?;
        refused.iter().any(|host| host.life() == holder).then_some(holder)
    };
    let errors = walk.claims.0.iter().filter(|claim| claim.finding.severity == Severity::Error);
    let broken = errors.filter_map(|claim| match &claim.basis {
        Basis::Locks(locks) => locks.first().copied(),
        Basis::Fixed | Basis::Volume => None,
    });
    let is_directory = |at: &BlockNo| {
        walk.objects.get(at).is_some_and(|object| object.kind == Some(FileKind::Directory))
    };
    let images = refused.iter().flat_map(|host| &host.wanted.images);
    let nodes = images.filter(|(_, image)| kind_of(&image.bytes) == Some(kind::NODE));
    let clash = walk
        .clashes
        .iter()
        .find(|(one, other)| holder_of(one).is_some() || holder_of(other).is_some());
    let locked = walk.objects.keys().filter_map(|at| Some((holder_of(at)?, walk.path(*at))));
    let start = |group| walk.media.geometry.group_start(group);
    let counted = space::counted(walk).filter_map(|found| {
        // What the lost record said of a group may have been its last version. It is made anew
        // behind that, whatever its bitmap says.
        let is_held = holder_of(&start(found.group)).is_some();
        space_kept(found, is_held, walk.media.geometry.group_blocks)
    });
    let tally = &walk.tally;
    Ok(Trial {
        reached: tally.files + tally.directories + tally.symlinks + tally.others,
        clash: clash.map(|(one, other)| format!("{} and {}", walk.path(*one), walk.path(*other))),
        broken: broken.filter(|at| is_directory(at) && holder_of(at).is_some()).collect(),
        unreferenced: nodes
            .filter(|(at, image)| !walk.references.has_node(**at, image.lock))
            .map(|(at, _)| *at)
            .collect(),
        counted: counted.collect(),
        locked: locked.filter(|(_, path)| path.starts_with('/')).collect(),
    })
}

// ---- write -----------------------------------------------------------------------------------

/// Puts in place what the journals want, where the replay would.
async fn put_in_place(env: &Env, media: &Media<'_>, dead: &[Dead]) -> Result<()> {
    let device = Device::new(env.clone(), media.superblock.logical_block);
    // Nobody else can write: every host is kept out.
    device.set_lease(Instant::FAR);
    for host in dead {
        let done = apply(&device, (media.volume(), host.life()), &host.wanted, &Cell::new(0)).await;
        done.map_err(|why| match why {
            Unapplied::Unread(e) | Unapplied::Unwritten(e) | Unapplied::Bad(e) => e,
        })?;
    }
    Ok(())
}

async fn put_down(work: &Work<'_>, dead: &[Dead], counted: &[Repair]) -> Result<()> {
    let disk = &work.env.lun;
    let refused = || dead.iter().filter_map(|host| Some((host, host.refused.as_ref()?)));
    // First: a block that can be read again after a crash would make the journal whole. Its replay
    // would then use blocks that the groups, counted anew without it, call free.
    for at in refused().flat_map(|(_, refused)| &refused.unreadable) {
        disk.write(at.offset(), vec![0; BLOCK], true, Instant::FAR).await?;
    }
    put_in_place(work.env, work.media, dead).await?;
    for repair in counted {
        work.apply(repair).await?;
    }
    disk.flush().await?;
    // Last: from here on the next mount frees the slot, and what its host had locked can be taken.
    // A crash before the second copy leaves an old one, which counts: recovery refuses it.
    for (host, Refused { group, last, .. }) in refused() {
        let header = empty(host.life(), last + 1);
        work.apply(&Repair::Header { at: *group, header, has_died: true }).await?;
    }
    Ok(disk.flush().await?)
}

/// The header of a journal of which all records before `next` are done with.
fn empty(Holder { slot, incarnation }: Holder, next: u64) -> JournalHeader {
    JournalHeader {
        slot,
        incarnation,
        version: Version::default(),
        tail_sequence: next,
        tail_position: 0,
        previous: 0,
    }
}

//! The export of an anchored disk, whose requests need only this host's lease (R49).
//!
//! | step | needs the disk's lock |
//! |---|---|
//! | the start: store the marker, then read the whole map | yes |
//! | a client connects or leaves | yes |
//! | read, write, zero, flush | no |
//! | asking for the size | after a growth; it waits only briefly, and then gets the old size |
//!
//! Invariants:
//! - The marker is stored before the map is read, and removed after the last request has ended.
//! - A client starts after the last write of each daemon that has died on its machine before the
//!   export started. No lock orders the two.
//! - No request changes metadata. So none has an entry in the redo log, or a change time.
//! - Only whole sectors are written: a read-modify-write could undo the write of another host.
//! - Every flush reaches the LUN, since a guest may rely on it for the writes of other hosts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::Holder;

use super::redo_log::{Change, RedoLog};
use super::{BlockFile, Writable};
use crate::data::transfer::DirectPermit;
use crate::device::policy::Origin;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::file::exported::{HAS_MAP, is_of_daemon};
use crate::map_cache::{FileIo, Opening, Route, Segment, WriteOpening, WriteTerms};
use crate::range_lock::{ImagePart, ImageUse};
use crate::types::{Attr, FileId};

/// Markers have owners from this number to its double. Those of exports count up from 1.
const MARKER_OWNERS: u64 = 1 << 58;

/// How long a query of the size waits for a new part of the map. QEMU's guest stands still
/// meanwhile, and the disk's lock may be with a hung host.
const GROWTH_WAIT: Duration = Duration::from_millis(500);
const GROWTH_POLL: Duration = Duration::from_millis(2);

/// The task that reads the new part of a map.
#[derive(Default)]
struct Growth {
    /// Set while it runs.
    awaited_until: Cell<Option<Instant>>,
    failure: Cell<Option<Error>>,
}

/// What an export has of an anchored disk, besides the map in its cache.
pub(super) struct Anchor {
    marker_owner: u64,
    /// Unknown until the map is read.
    top: Cell<Option<FileId>>,
    /// As the disk had them when the export started.
    attr: Attr,
    growth: Rc<Growth>,
    started: Instant,
    /// The other daemons that had a marker then, until they are known to be harmless.
    earlier_daemons: RefCell<BTreeSet<Holder>>,
    /// The last admission could not list its client, so the next change must.
    pub has_unlisted_client: Cell<bool>,
}

/// A VM that expects to be the only writer must not start beside a cluster.
pub(super) fn ensure_shared(writable: Option<&Writable>) -> Result<()> {
    if writable.is_none_or(|writable| writable.writer_lock.is_none()) {
        return Ok(());
    }
    let why = "the disk is anchored for several writers; nothing was done: export it with --shared";
    Err(Error::new(Kind::Invalid, why))
}

impl BlockFile {
    /// Whether its disk is anchored.
    pub fn is_anchored(&self) -> bool {
        self.anchor.is_some()
    }

    /// The unit of the offset and length of a write, in bytes. Each protocol announces it.
    pub fn least_write(&self) -> u32 {
        match self.is_anchored() {
            true => self.volume.device.env.lun.capabilities().logical_block,
            false => 1,
        }
    }

    pub(super) async fn take_anchor(&mut self) -> Result<()> {
        let marker_owner = MARKER_OWNERS + self.volume.device.nonce() % MARKER_OWNERS;
        let attr = self.volume.files.getattr(self.id).await?;
        // First, so that a failure removes the marker.
        let anchor = self.anchor.insert(Anchor {
            marker_owner,
            top: Cell::default(),
            attr,
            growth: Rc::default(),
            started: self.volume.device.now(),
            earlier_daemons: RefCell::default(),
            has_unlisted_client: Cell::default(),
        });
        let (pid, part) = (self.volume.members.options.identity.pid, ImagePart::Marker(HAS_MAP));
        let marker = ImageUse { export: marker_owner, pid, writes: true, shared: false, part };
        let conflicts = self.volume.file_locks.lock_image(self.id, &marker).await?;
        assert!(conflicts.is_empty(), "R49: a marker conflicts with no lock");
        let locks = self.volume.file_locks.range_locks(self.id).await?;
        let markers = locks.iter().filter(|lock| is_of_daemon(lock) && lock.first == HAS_MAP);
        let daemons = markers.map(|lock| lock.lock_owner.host);
        anchor.earlier_daemons.replace(daemons.filter(|host| *host != self.volume.me()).collect());
        anchor.top.set(Some(self.volume.disks.load_anchored(self.id, &self.cache).await?));
        Ok(())
    }

    /// Removes the marker in the background, once no request can use the map any more.
    pub(super) fn drop_anchor(&mut self) {
        let Some(Anchor { marker_owner, .. }) = self.anchor.take() else { return };
        let (disk, cache) = (self.id, Arc::clone(&self.cache));
        cache.clear();
        self.volume.lifecycle.spawn(&self.volume.weak, move |volume| async move {
            cache.drain(|_| true).await;
            volume.file_locks.unlock_image(disk, marker_owner).await;
        });
    }

    /// The disk's attributes, with the size up to which the export has the map.
    pub(super) async fn follow_growth(&self, anchor: &Anchor) -> Result<Attr> {
        let (device, top) = (&self.volume.device, anchor.top.get().expect("it has started"));
        let published = self.volume.disks.published_top(top).await?;
        let has_grown = published.is_some_and(|top| top.size > self.cache.anchored_size());
        if has_grown && anchor.growth.awaited_until.get().is_none() {
            anchor.growth.awaited_until.set(Some(device.now() + GROWTH_WAIT));
            let (disk, cache, growth) = (self.id, self.cache.clone(), anchor.growth.clone());
            self.volume.lifecycle.spawn(&self.volume.weak, move |volume| async move {
                growth.failure.set(volume.disks.load_anchored(disk, &cache).await.err());
                growth.awaited_until.set(None);
            });
        }
        while anchor.growth.awaited_until.get().is_some_and(|end| device.now() < end) {
            device.sleep(GROWTH_POLL).await;
        }
        anchor.growth.failure.take().map_or(Ok(()), Err)?;
        Ok(Attr { size: self.cache.anchored_size(), ..anchor.attr.clone() })
    }

    /// Grows the disk, and waits for the whole map.
    pub(super) async fn grow_anchored(&self, size: u64) -> Result<()> {
        self.volume.disks.resize_disk(self.id, size).await?;
        self.volume.disks.load_anchored(self.id, &self.cache).await.map(drop)
    }

    /// Waits until each daemon of this machine that had the map before this export has been taken
    /// over, or has shown that it is alive. Its write could otherwise replace a later one.
    pub(super) async fn outlast_dead_daemons(&self, anchor: &Anchor) -> Result<()> {
        let members = &self.volume.members;
        let have_ended = async || {
            let mut unproven = Vec::new();
            let earlier = anchor.earlier_daemons.borrow().clone();
            for daemon in earlier {
                let may_write_late = members.confirm_incarnation(daemon).await?
                    && members.is_of_this_boot(daemon)
                    && !members.was_alive_after(daemon, anchor.started);
                unproven.extend(may_write_late.then_some(daemon));
            }
            anchor.earlier_daemons.borrow_mut().retain(|daemon| unproven.contains(daemon));
            Ok(unproven.is_empty())
        };
        let what = "the takeover or a heartbeat of an earlier daemon of this machine";
        if members.recover_until(what, have_ended).await? {
            return Ok(());
        }
        let why = "a dead daemon of this machine may still write the anchored disk; nothing was \
                   done: try again when `lunfs hosts` no longer shows it";
        Err(Error::new(Kind::Busy, why))
    }

    fn has_unlisted_client(&self) -> bool {
        self.anchor.as_ref().is_some_and(|anchor| anchor.has_unlisted_client.get())
    }

    /// Opens the cache until the lease ends. `None`: the request must be copied.
    pub(super) async fn permit_anchored(&self, io: &FileIo) -> Result<Option<DirectPermit>> {
        let (_operation, device) = (self.volume.lifecycle.operation()?, &self.volume.device);
        let until = device.wait_for_lease().await?;
        let (now, unit) = (device.now(), device.env.lun.capabilities().logical_block.into());
        let may_write = !self.refuses_writes() && !self.has_unlisted_client();
        let writes =
            may_write.then(|| WriteOpening { now, terms: WriteTerms::default(), loan: None });
        device.map_caches.add(&self.cache);
        self.cache.open(Opening { until, unit, size: self.cache.anchored_size(), writes });
        Ok(match self.cache.route_again(io, now) {
            Route::Cached(cached) => Some(DirectPermit::Cached(cached)),
            Route::LookUp | Route::Core => None,
        })
    }

    /// Reads the sectors around a range.
    pub(super) async fn read_anchored(&self, at: u64, len: u64) -> Result<Vec<u8>> {
        let (_operation, device) = (self.volume.lifecycle.operation()?, &self.volume.device);
        let end = at.saturating_add(len).min(self.cache.anchored_size());
        if end <= at {
            return Ok(Vec::new());
        }
        let unit = u64::from(device.env.lun.capabilities().logical_block);
        let sectors = at / unit * unit..end.next_multiple_of(unit);
        let segments = self.cache.locate_anchored(&sectors).expect("the map ends with an extent");
        let read = |Segment { at, len }| {
            device.read_bytes(Origin::Guest, at.expect("it has no holes"), len as usize)
        };
        let parts = join_all(segments.into_iter().map(read)).await;
        let bytes = parts.into_iter().collect::<Result<Vec<_>>>()?.concat();
        Ok(bytes[(at - sectors.start) as usize..(end - sectors.start) as usize].to_vec())
    }

    /// Executes a change in place, through the gate.
    pub(super) async fn change_anchored(&self, change: Change) -> Result<()> {
        let (_operation, device) = (self.volume.lifecycle.operation()?, &self.volume.device);
        if let Some(anchor) = self.anchor.as_ref().filter(|_| self.has_unlisted_client()) {
            self.prepare_log().await?;
            anchor.has_unlisted_client.set(false);
        }
        let (at, len) = change.range();
        let range = at..at.saturating_add(len);
        if len > 0 && !self.volume.data.is_whole_sectors(&range) {
            return Err(self.partial_sector(at, len));
        }
        let beyond = || Error::new(Kind::TooLarge, "a write ends beyond the anchored disk");
        let mut done = 0;
        for Segment { at, len } in self.cache.locate_anchored(&range).ok_or_else(beyond)? {
            let at = at.expect("it has no holes");
            match &change {
                Change::Write { bytes, .. } => {
                    let part = bytes.slice(done..done + len as usize);
                    device.write_bytes(Origin::Guest, at, part, false).await?;
                }
                Change::Zero { .. } => device.write_zeroes(Origin::Guest, at, len).await?,
            }
            done += len as usize;
        }
        Ok(())
    }

    fn partial_sector(&self, at: u64, len: u64) -> Error {
        let unit = self.least_write();
        let why = format!(
            "{}: a write of {len} bytes at {at} was refused, since an anchored disk takes only \
             whole sectors of the LUN: give its guest a logical block size of {unit}, and \
             cache=none",
            self.name
        );
        Error::new(Kind::Io, why)
    }

    pub(super) async fn flush_anchored(&self) -> Result<()> {
        let _operation = self.volume.lifecycle.operation()?;
        self.volume.inodes.flush_data(self.volume.device.flushes_begun()).await
    }

    /// R43: each of its changes is an overwrite of committed blocks.
    pub(super) fn mark_anchored_clean(&self, log: &RedoLog) {
        let device = &self.volume.device;
        if device.has_lease() && device.env.lun.has_plain_flush() {
            device.map_caches.add(&self.cache);
            self.cache.set_clean(device.lease_until(), &log.buffer);
        }
    }
}

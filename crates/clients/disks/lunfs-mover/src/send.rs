//! Writes versions of a disk to a stream.

use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{Scratch, Traits, TransferStep, Version};
use lunfs_client::disk::{Disk, unique};
use lunfs_format::{BLOCK, is_blank};
use lunfs_rules::disk_state::Operation;

use crate::job::{Disks, Job, Options, Summary};
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::{Delta, State, TEMPORARY, id_of, is_of_routine, plan};
use crate::reader::{self, Damage, Hold, Reader, Readers};
use crate::scrub::{Verified, patches};
use crate::stream::{Begin, Change, Writer};
use crate::traits::{self, Scope};
use crate::{pairs, snapshots};

/// Follows [`TEMPORARY`] in the name of a snapshot that stands for the current state.
const CURRENT: &str = "send-";
/// How many of its newest snapshots a damaged replica gets its ranges of.
const PATCHED_MAX: usize = 2;

/// What to send.
pub struct SendRequest<'a> {
    /// The disk.
    pub source: &'a Disk,
    /// Its snapshot, instead of its current state.
    pub snapshot: Option<&'a str>,
    /// The receiver has this snapshot.
    pub since: Option<&'a str>,
    /// The receiver has these versions.
    pub state: State,
    /// Also the snapshots between the last one that the receiver has and this one.
    pub with_snapshots: bool,
}

/// Writes the stream.
pub fn send(order: &SendRequest<'_>, to: impl Write, options: &Options) -> Result<Summary> {
    let source = order.source;
    if order.snapshot.is_none() {
        source.check(Operation::Snapshot)?;
    }
    let named = order.snapshot.map(|name| source.version(name)).transpose()?;
    let job = Job::start(JobKind::Send, &Disks::Reads(source), options)?;
    let write = |last: Version| write(order, &last, Writer::new(to), &job);
    let sent = match named {
        Some(version) => write(version),
        None => with_current_state(source, write),
    };
    job.end(sent, format!("{} is sent", source.shown()))
}

/// Runs `work` on a snapshot that lasts as long.
fn with_current_state(source: &Disk, work: impl FnOnce(Version) -> Result<()>) -> Result<()> {
    let prefix = format!("{TEMPORARY}{CURRENT}");
    // A daemon's crash has left these, unless another command holds them.
    drop(snapshots::discard(source, |version| version.name.starts_with(&prefix)));
    let name = unique(&prefix);
    let hold = Hold::new(source, &name, Some(Scratch::Snapshot), Damage::Accepted)?;
    let done = source.snapshot_as(&name).and_then(work);
    hold.discard();
    done.and(snapshots::discard(source, |version| version.name == name))
}

fn deltas(order: &SendRequest<'_>, lineage: &str, last: &Version) -> Result<Vec<Delta>> {
    let (mut state, mut all) = (order.state.clone(), order.source.history()?.versions);
    let since = order.since.map(|name| order.source.version(name)).transpose()?;
    state.versions.extend(since.map(|version| id_of(lineage, &version)));
    // The current state is last, whatever the clocks of hosts say.
    all.retain(|version| !version.name.starts_with(TEMPORARY));
    all.extend((!all.contains(last)).then(|| last.clone()));
    let earlier = all.iter().rev().skip_while(|version| *version != last).skip(1);
    let is_wanted = |version: &&Version| {
        order.with_snapshots && !state.versions.contains(&id_of(lineage, version))
    };
    let earlier = earlier.take_while(is_wanted).filter(|version| !is_of_routine(&version.name));
    let mut wanted: Vec<Version> = [last].into_iter().chain(earlier).cloned().collect();
    wanted.reverse();
    let mut deltas = plan(lineage, &all, &wanted, &state);
    if deltas.last().is_none_or(|delta| delta.version != *last) {
        // The receiver has it, but must learn that this is the one to be promoted.
        deltas.push(Delta { version: last.clone(), base: None, offset: last.size });
    }
    Ok(deltas)
}

fn write(
    order: &SendRequest<'_>,
    last: &Version,
    stream: Result<Writer<impl Write>>,
    job: &Job,
) -> Result<()> {
    let (source, accepts_damage) = (order.source, job.options.accepts_damage);
    let mut sender = Sender { stream: stream?, readers: Readers::new(accepts_damage), source, job };
    let held = Reader::open(source, last, Damage::accepted_if(accepts_damage))?;
    let needs = |name: PathBuf| {
        format!("the stream lacks {}, the backing or data file of this image", name.display())
    };
    job.warn(held.needed_files()?.pop().map(needs));
    let lineage = source.ensure_lineage()?;
    let (serial, is_raw) = (source.serial()?, source.is_raw()?);
    reader::sweep(source);
    let deltas = deltas(order, &lineage, last)?;
    let traits = traits::of(source, Scope::Other)?;
    // Much of an eager disk is zeroes, which take no space in a replica.
    let mut space =
        if traits.is_thick { 0 } else { sender.readers.space(source, &deltas, BLOCK as u64)? };
    let disk = Begin { lineage, serial, is_raw, claim: pairs::claim(source)?, ..Begin::default() };
    if !order.state.damaged.is_empty() && !accepts_damage {
        let mut common = source.history()?.versions;
        common.retain(|version| order.state.versions.contains(&id_of(&disk.lineage, version)));
        for version in &common[common.len().saturating_sub(PATCHED_MAX)..] {
            sender.patch(&supplement(&disk, version), &order.state.damaged)?;
        }
    }
    for delta in deltas {
        let modified = traits.modified.min(delta.version.created);
        let traits = Some(Traits { modified, ..traits.clone() });
        let space = std::mem::take(&mut space);
        let Delta { version, base, offset } = delta.clone();
        // First, so that the receiver prepares meanwhile.
        sender.stream.begin(&Begin { version, base, offset, traits, space, ..disk.clone() })?;
        let is_there = order.state.versions.contains(&id_of(&disk.lineage, &delta.version))
            || order.since == Some(&delta.version.name);
        let needs_checksums = !is_there && !delta.version.name.starts_with(TEMPORARY);
        sender.delta(&delta, needs_checksums.then(|| supplement(&disk, &delta.version)))?;
    }
    sender.stream.end()
}

fn supplement(disk: &Begin, version: &Version) -> Begin {
    Begin { version: version.clone(), base: Some(version.clone()), ..disk.clone() }
}

/// A stream that is being written.
struct Sender<'a, W> {
    stream: Writer<W>,
    readers: Readers,
    source: &'a Disk,
    job: &'a Job,
}

fn read(from: &Verified, piece: Piece, job: &Job) -> Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(piece.data())?];
    from.read(piece.at, &mut bytes)?;
    job.pace.advance(piece.data(), piece.data());
    Ok(bytes)
}

impl<W: Write> Sender<'_, W> {
    /// Writes the ranges of a version that has begun, and then its checksums in `supplement`.
    fn delta(&mut self, delta: &Delta, supplement: Option<Begin>) -> Result<()> {
        let Sender { stream, readers, source, job } = self;
        let (difference, is_zeroed) = (readers.open(source, delta)?, delta.base.is_none());
        let mut from = Verified::open(difference.new)?;
        from.reads_all = is_zeroed;
        job.pace.begin(TransferStep::Copying, difference.total()?);
        let admit = |piece: &Piece| job.pace.admit(piece.data());
        let read = |piece: Piece| {
            let bytes = read(&from, piece, job)?;
            Ok(match is_blank(&bytes) {
                // Zeroes that had to be read are sent, so that the receiver sees progress.
                true if is_zeroed && !piece.has_data => None,
                true => Some(Change::new(Piece { has_data: false, ..piece }, Vec::new())),
                false => Some(Change::new(piece, bytes)),
            })
        };
        let write =
            |change: Option<Change>| change.iter().try_for_each(|change| stream.change(change));
        let sent = pipeline::run_paced(difference.pieces(PIECE), admit, read, write);
        let ((), warning) = from.conclude(sent)?;
        job.warn(warning);
        let Some(supplement) = supplement else { return stream.commit() };
        let checksums = from.checksums_since(difference.base)?;
        stream.commit()?;
        for part in checksums.chunks(Begin::CHECKSUMS_MAX) {
            stream.begin(&Begin { checksums: part.into(), ..supplement.clone() })?;
            stream.commit()?;
        }
        Ok(())
    }

    /// Writes these ranges of a version that the receiver has.
    fn patch(&mut self, supplement: &Begin, ranges: &[Range<u64>]) -> Result<()> {
        let Sender { stream, readers, source, job } = self;
        let whole = Delta { version: supplement.version.clone(), base: None, offset: 0 };
        let from = Verified::open(readers.open(source, &whole)?.new)?;
        stream.begin(supplement)?;
        let pieces = patches::pieces(ranges, whole.version.size).map(Ok);
        let admit = |piece: &Piece| job.pace.admit(piece.data());
        let read = |piece| Ok(Change::new(piece, read(&from, piece, job)?));
        from.conclude(pipeline::run_paced(pieces, admit, read, |change| stream.change(&change)))?;
        stream.commit()
    }
}

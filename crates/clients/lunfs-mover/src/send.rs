//! Writes versions of a disk to a stream.

use std::io::Write;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{Scratch, Traits, TransferStep, Version};
use lunfs_client::disk::{Disk, unique};
use lunfs_format::{BLOCK, is_blank};
use lunfs_rules::disk_state::Operation;

use crate::job::{Disks, Job, Options, Summary};
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::{Delta, State, TEMPORARY, id_of, plan};
use crate::reader::{self, Hold, Reader, Readers};
use crate::scrub;
use crate::stream::{Begin, Change, Writer};
use crate::traits::{self, Scope};

/// Follows [`TEMPORARY`] in the name of a snapshot that stands for the current state.
const CURRENT: &str = "send-";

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
    let job = Job::start(JobKind::Send, &Disks::Reads(source), options)?;
    let write = |last: Version| write(order, &last, Writer::new(to), &job);
    let sent = match order.snapshot {
        Some(name) => source.version(name).and_then(write),
        None => with_current_state(source, write),
    };
    job.end(sent, format!("{} is sent", source.shown()))
}

/// Runs `work` on a snapshot that lasts as long.
fn with_current_state(source: &Disk, work: impl FnOnce(Version) -> Result<()>) -> Result<()> {
    let prefix = format!("{TEMPORARY}{CURRENT}");
    // A daemon's crash has left these, unless another command holds them.
    drop(source.delete_snapshots(|version| version.name.starts_with(&prefix)));
    let name = unique(&prefix);
    let hold = Hold::new(source, &name, Some(Scratch::Snapshot))?;
    let done = source.snapshot_as(&name).and_then(work);
    hold.discard();
    done.and(source.delete_snapshots(|version| version.name == name))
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
    let mut wanted: Vec<Version> =
        [last].into_iter().chain(earlier.take_while(is_wanted)).cloned().collect();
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
    let (source, pace) = (order.source, &job.pace);
    let mut stream = stream?;
    let mut readers = Readers::default();
    let held = Reader::open(source, last)?;
    let needs = |name: PathBuf| {
        format!("the stream lacks {}, the backing or data file of this image", name.display())
    };
    job.warn(held.needed_files()?.pop().map(needs));
    let lineage = source.ensure_lineage()?;
    let (serial, is_raw) = (source.serial()?, source.is_raw()?);
    reader::sweep(source);
    let deltas = deltas(order, &lineage, last)?;
    let traits = traits::of(source, Scope::Other)?;
    let versions = Vec::from_iter(deltas.iter().map(|delta| delta.version.clone()));
    job.warn(scrub::ensure_sound(source, &versions).err().map(|why| format!("{why:#}")));
    // Much of an eager disk is zeroes, which take no space in a replica.
    let mut space =
        if traits.is_thick { 0 } else { readers.space(source, &deltas, BLOCK as u64)? };
    for delta in deltas {
        let modified = traits.modified.min(delta.version.created);
        let traits = Some(Traits { modified, ..traits.clone() });
        let space = std::mem::take(&mut space);
        let Delta { version, base, offset } = delta.clone();
        let (lineage, serial) = (lineage.clone(), serial.clone());
        let is_zeroed = base.is_none();
        // First, so that the receiver prepares meanwhile.
        stream.begin(&Begin { lineage, version, base, offset, serial, is_raw, traits, space })?;
        let difference = readers.open(source, &delta)?;
        pace.begin(TransferStep::Copying, difference.total()?);
        let read = |piece: Piece| {
            pace.admit(piece.data())?;
            let mut bytes = vec![0; usize::try_from(piece.data())?];
            difference.new.read(piece.at, &mut bytes)?;
            pace.advance(piece.data(), piece.data());
            Ok(match is_blank(&bytes) {
                true if is_zeroed => None,
                true => Some(Change::new(Piece { has_data: false, ..piece }, Vec::new())),
                false => Some(Change::new(piece, bytes)),
            })
        };
        let write =
            |change: Option<Change>| change.iter().try_for_each(|change| stream.change(change));
        pipeline::run(difference.pieces(PIECE), read, write)?;
        stream.commit()?;
    }
    stream.end()
}

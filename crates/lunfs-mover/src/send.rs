//! Writes versions of a disk to a stream.

use std::io::Write;

use anyhow::Result;
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{Step, Version};
use lunfs_format::is_blank;

use crate::disk::Disk;
use crate::job::{Disks, Job, Options, Summary};
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::{Delta, State, TEMPORARY, id_of, plan};
use crate::reader::{self, Readers};
use crate::stream::{Begin, Change, Writer};
use crate::target;

/// Follows [`TEMPORARY`] in the name of a snapshot that stands for the current state.
const CURRENT: &str = "send-";

/// What to send.
pub struct Order<'a> {
    /// The disk.
    pub source: &'a Disk,
    /// Its snapshot, instead of its current state.
    pub snapshot: Option<&'a str>,
    /// The receiver has this snapshot.
    pub since: Option<&'a str>,
    /// It has these versions.
    pub state: State,
    /// Also the snapshots between the last one that the receiver has and this one.
    pub with_snapshots: bool,
}

/// Writes the stream.
pub fn send(order: &Order<'_>, to: impl Write, options: &Options) -> Result<Summary> {
    let source = order.source;
    if let Some(role) = source.history()?.role.filter(|_| order.snapshot.is_none()) {
        return Err(target::refusal(source, &role));
    }
    let job = Job::start(JobKind::Send, &Disks::Reads(source), options)?;
    let last = match order.snapshot {
        Some(name) => source.version(name),
        None => source.snapshot(&format!("{TEMPORARY}{CURRENT}")),
    };
    let sent = last.and_then(|last| {
        let sent = write(order, &last, Writer::new(to), &job);
        sent.and(source.delete_snapshots(|it| order.snapshot.is_none() && *it == last))
    });
    job.end(sent, format!("{} is sent", source.shown()))
}

fn deltas(order: &Order<'_>, lineage: &str, last: &Version) -> Result<Vec<Delta>> {
    let (mut state, mut all) = (order.state.clone(), order.source.history()?.versions);
    let since = order.since.map(|name| order.source.version(name)).transpose()?;
    state.versions.extend(since.map(|it| id_of(lineage, &it)));
    // The current state is last, whatever the clocks of hosts say.
    all.retain(|it| !it.name.starts_with(TEMPORARY));
    all.extend((!all.contains(last)).then(|| last.clone()));
    let earlier = all.iter().rev().skip_while(|it| *it != last).skip(1);
    let is_wanted =
        |it: &&Version| order.with_snapshots && !state.versions.contains(&id_of(lineage, it));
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
    order: &Order<'_>,
    last: &Version,
    stream: Result<Writer<impl Write>>,
    job: &Job,
) -> Result<()> {
    let (source, pace, mut stream, mut readers) =
        (order.source, &job.pace, stream?, Readers::default());
    source.ensure_arrived()?;
    let (lineage, serial, is_raw) = (source.ensure_lineage()?, source.serial()?, source.is_raw()?);
    reader::sweep(source);
    for delta in deltas(order, &lineage, last)? {
        let Delta { version, base, offset } = delta.clone();
        let (lineage, serial, is_zeroed) = (lineage.clone(), serial.clone(), base.is_none());
        // First, so that the receiver prepares meanwhile.
        stream.begin(&Begin { lineage, version, base, offset, serial, is_raw })?;
        let difference = readers.open(source, &delta)?;
        pace.begin(Step::Copying, difference.total()?);
        let read = |piece: Piece| {
            pace.admit(piece.data())?;
            let mut bytes = vec![0; usize::try_from(piece.data())?];
            pipeline::read(&difference.new.file, piece.at, &mut bytes)?;
            pace.advance(piece.data(), piece.data());
            Ok(match is_blank(&bytes) {
                true if is_zeroed => None,
                true => Some(Change::new(Piece { has_data: false, ..piece }, Vec::new())),
                false => Some(Change::new(piece, bytes)),
            })
        };
        let write = |change: Option<Change>| change.iter().try_for_each(|it| stream.change(it));
        pipeline::run(difference.pieces(PIECE), read, write)?;
        stream.commit()?;
    }
    stream.end()
}

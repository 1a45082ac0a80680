//! A readable event log, recorded for `explain` and filtered to the subject of a finding.
//!
//! Starts, exits, pauses and claims are always shown; locks, blocks and operations only if the
//! finding names them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use lunfs_format::{BlockNo, Group, Heartbeat, Lock, SECTOR, SlotNo, VolumeId, kind, kind_of};

use crate::executor::Owner;
use crate::model::content::{describe, tagged_file};
use crate::trace::seconds;

/// Most lines that are kept; the oldest go first.
const LINES_MAX: usize = 3_000_000;
/// Maximum number of lines shown about the finding's subjects.
const SHOWN_MAX: usize = 400;

/// The subject of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    /// A process, a slot or the whole world.
    Lifecycle,
    /// A lock or a block of metadata.
    Block(u64),
    /// Bytes of a file of the model.
    File(u64),
    /// An operation of a worker.
    Work,
}

struct Line {
    time: u64,
    owner: Owner,
    subject: Subject,
    text: String,
}

/// The log of one run; empty unless enabled.
#[derive(Default)]
pub struct Story {
    is_enabled: Cell<bool>,
    lines: RefCell<Vec<Line>>,
}

impl Story {
    /// Enables recording.
    pub fn enable(&self) {
        self.is_enabled.set(true);
    }

    /// Whether recording is enabled.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.get()
    }

    fn add(&self, time: u64, owner: Owner, subject: Subject, text: String) {
        let mut lines = self.lines.borrow_mut();
        if lines.len() == LINES_MAX {
            lines.drain(..LINES_MAX / 2);
        }
        lines.push(Line { time, owner, subject, text });
    }

    /// Logs an event of a process or the world.
    pub fn lifecycle(&self, time: u64, owner: Owner, text: impl FnOnce() -> String) {
        if self.is_enabled.get() {
            self.add(time, owner, Subject::Lifecycle, text());
        }
    }

    /// Logs an operation of a worker.
    pub fn work(&self, time: u64, owner: Owner, text: impl FnOnce() -> String) {
        if self.is_enabled.get() {
            self.add(time, owner, Subject::Work, text());
        }
    }

    /// A slot changed.
    pub fn slot(&self, time: u64, owner: Owner, before: Option<&Heartbeat>, after: &Heartbeat) {
        if !self.is_enabled.get() {
            return;
        }
        let same = |before: &Heartbeat| {
            (before.state, before.incarnation, before.claimer)
                == (after.state, after.incarnation, after.claimer)
        };
        if before.is_some_and(same) {
            return;
        }
        let by = after.claimer.map_or(String::new(), |claimer| format!(", claimed by {claimer}"));
        let was = before.map_or("?".to_owned(), |before| format!("{:?}", before.state));
        let (slot, state, incarnation) = (after.slot, after.state, after.incarnation);
        let text = format!("slot {slot}: {was} -> {state:?}, incarnation {incarnation}{by}");
        self.add(time, owner, Subject::Lifecycle, text);
    }

    /// A block changed.
    pub fn block(&self, time: u64, owner: Owner, at: u64, bytes: &[u8], volume: VolumeId) {
        if !self.is_enabled.get() {
            return;
        }
        let block = at / lunfs_format::BLOCK as u64;
        if let Some(file) = tagged_file(bytes) {
            let text = format!("block {block}: {} lands", describe(bytes));
            self.add(time, owner, Subject::File(file), text);
        } else if kind_of(bytes).is_some() {
            let text = format!("block {block}: {} lands", structure(block, bytes, volume));
            self.add(time, owner, Subject::Block(block), text);
        }
    }

    /// The lines related to `finding` and to the blocks in `addresses`.
    pub fn explain(&self, finding: &str, addresses: &[u64]) -> Vec<String> {
        let blocks: BTreeSet<u64> = ["block ", "lock "]
            .iter()
            .flat_map(|word| numbers_after(finding, word))
            .chain(addresses.iter().copied())
            .collect();
        let files: BTreeSet<u64> = numbers_after(finding, "file ").collect();
        let words = words_of(finding);
        let lines = self.lines.borrow();
        let concerns = |line: &&Line| match &line.subject {
            Subject::Lifecycle => true,
            Subject::Block(block) => blocks.contains(block) || blocks.contains(&(block + 1)),
            Subject::File(file) => files.contains(file),
            Subject::Work => words.iter().any(|word| line.text.contains(word)),
        };
        let shown: Vec<&Line> = lines.iter().filter(concerns).collect();
        let special = |line: &Line| line.subject != Subject::Lifecycle;
        let surplus = shown.iter().filter(|line| special(line)).count().saturating_sub(SHOWN_MAX);
        let mut skipped = 0;
        shown
            .into_iter()
            .filter(|line| {
                skipped += usize::from(special(line));
                !special(line) || skipped > surplus
            })
            .map(|line| {
                let owner = line.owner.to_string();
                format!("{} {owner:>5}  {}", seconds(line.time), line.text)
            })
            .collect()
    }
}

/// Numbers that follow `word` in a text.
pub fn numbers_after<'a>(text: &'a str, word: &'a str) -> impl Iterator<Item = u64> + 'a {
    text.match_indices(word).filter_map(|(at, _)| {
        let digits = &text[at + word.len()..];
        let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
        digits[..end].parse().ok()
    })
}

/// The keywords that relate a worker's line to a finding: its files, workers, guests and names.
fn words_of(finding: &str) -> Vec<String> {
    let mut words = Vec::new();
    for file in numbers_after(finding, "file ") {
        words.extend(["", ":", " "].map(|end| format!("file {file}{end}")).into_iter().take(1));
    }
    for actor in ["worker ", "guest "] {
        words.extend(numbers_after(finding, actor).map(|number| format!("{actor}{number} ")));
    }
    words.extend(finding.split('"').skip(1).step_by(2).map(str::to_owned));
    words.retain(|word| word.len() > 2);
    words
}

/// Describes a metadata block.
fn structure(block: u64, bytes: &[u8], volume: VolumeId) -> String {
    let at = BlockNo(block);
    if let Some(record) = bytes.get(..SECTOR)
        && let Ok(lock) = Lock::decode(record, volume, at)
    {
        let by = lock.holder.map_or(String::new(), |holder| format!(" of {holder}"));
        return format!("lock {:?}{by}, generation {}", lock.mode, lock.generation);
    }
    if let Ok(group) = Group::decode(bytes, volume, at) {
        return format!("group header, version {}", group.version);
    }
    let name = match kind_of(bytes) {
        Some(kind::INODE) => "inode",
        Some(kind::NODE) => "node",
        Some(kind::GROUP) => "group header",
        Some(kind::JOURNAL_HEADER) => "journal header",
        Some(kind::JOURNAL_RECORD) => "journal record",
        Some(kind::SUPERBLOCK) => "superblock",
        Some(_) | None => "structure",
    };
    match bytes.get(40..56) {
        Some(version) => {
            let word = |from: usize| {
                version[from..from + 8].iter().rev().fold(0_u64, |sum, &b| sum << 8 | u64::from(b))
            };
            format!("{name}, version {}.{}", word(0), word(8))
        }
        None => name.to_owned(),
    }
}

/// A slot as a checker decoded it.
pub fn heartbeat(bytes: &[u8], volume: VolumeId, slot: SlotNo) -> Option<Heartbeat> {
    Heartbeat::decode(bytes.get(..SECTOR)?, volume, slot).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_story_has_lifecycle_events_and_the_subjects_of_the_finding() {
        let story = Story::default();
        story.enable();
        let owner = Owner(3);
        story.lifecycle(1, owner, || "starts".to_owned());
        story.work(2, owner, || "worker 1 calls write 4 of file 62".to_owned());
        story.work(3, owner, || "worker 2 calls write 4 of file 63".to_owned());
        story.add(4, owner, Subject::Block(10), "block 10: lock".to_owned());
        story.add(5, owner, Subject::Block(90), "block 90: lock".to_owned());
        let shown = story.explain("file 62 reads zeroes; lock 10 is free", &[]);
        let texts: Vec<&str> = shown.iter().filter_map(|line| line.split("  ").last()).collect();
        assert_eq!(texts, ["starts", "worker 1 calls write 4 of file 62", "block 10: lock"]);
    }

    #[test]
    fn numbers_are_found_after_their_keyword() {
        let found: Vec<u64> = numbers_after("R5: writes block 12 under lock 7", "block ").collect();
        assert_eq!(found, [12]);
    }
}

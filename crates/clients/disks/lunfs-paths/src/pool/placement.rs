//! Chooses the member for a new file.
//!
//! The caller creates the file later, so the oldest member notes each choice for an hour. Two
//! machines that create one name thus meet on one member, where only one of them succeeds.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::failure::{refusal, require};
use lunfs_client::records::Records;
use lunfs_rules::Stored;
use lunfs_sys::now_ms;
use lunfs_sys::text::{decode, encode};
use serde::{Deserialize, Serialize};

use crate::pool::verdict::{NameState, Verdict, judge};
use crate::pool::{Member, Pool, Unresolved, tree};

const FILE: &str = "placed";
/// The unit of space in replies.
const BLOCK: u64 = 4096;
const NOTED_MS: u64 = 3_600_000;
const NOTES_MAX: usize = 128;
/// The directories that usually hold the files of many VMs.
const COMMON: [&str; 6] = ["", "images", "disks", "vms", "iso", "nvram"];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Placed {
    notes: Vec<Note>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    name: String,
    volume: String,
    time_ms: u64,
}

impl Stored for Placed {
    const KIND: &str = "pool";
}

/// The space of a member, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// All of it.
    pub total: u64,
    /// What any user may take.
    pub available: u64,
    /// What this host is about to free.
    pub freeing: u64,
}

impl Space {
    /// What new files may take. The rest is for the growth of the others, and exceeds the margin
    /// at which a transfer stops.
    pub fn room(self) -> u64 {
        self.available.saturating_sub((self.total / 20).min(128 << 30))
    }
}

/// What the names of one VM's files have in common: their directory, or in a common directory
/// their first word.
pub fn group_of(name: &Path) -> PathBuf {
    let dir = name.parent().unwrap_or(name);
    if !COMMON.iter().any(|common| dir.file_name().unwrap_or_default() == *common) {
        return dir.into();
    }
    let file = name.file_name().unwrap_or_default().as_bytes();
    let word = file.split(|byte| b".-_".contains(byte)).next().unwrap_or_default();
    dir.join(std::ffi::OsStr::from_bytes(word))
}

/// A member that takes new files.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// Its position among the members.
    pub member: usize,
    /// See [`Space::room`].
    pub room: u64,
    /// It has files of the same VM.
    pub has_group: bool,
}

/// The member for `size` bytes. A thin disk may be larger than the room of any.
pub fn choose(candidates: impl IntoIterator<Item = Candidate>, size: u64) -> Option<Candidate> {
    let merit = |candidate: &Candidate| {
        (candidate.has_group && candidate.room >= size.max(1), candidate.room)
    };
    candidates.into_iter().min_by_key(|candidate| std::cmp::Reverse(merit(candidate)))
}

impl Member {
    /// Its space now.
    pub fn space(&self) -> Result<Space> {
        let state = control::call(self.mount()?, request::Info)?.mount;
        let slow =
            || format!("the storage of {} is too slow to tell its space", encode(&self.point));
        let (total, available) =
            state.blocks_total.zip(state.blocks_available).with_context(slow)?;
        let [total, available, freeing] = [total, available, state.blocks_freeing.unwrap_or(0)]
            .map(|blocks| blocks.saturating_mul(BLOCK));
        Ok(Space { total, available, freeing })
    }
}

impl Pool {
    /// The path for a new file, whose directory then exists. If a member has the name or an
    /// unfinished form of it, this is the path there, so the caller resumes or fails as on one
    /// volume. `wanted`: the identity of the only member that will do.
    pub fn place(&self, name: &Path, size: u64, wanted: Option<&str>) -> Result<PathBuf> {
        let shown = encode(self.path(name));
        let dir = name.parent().ok_or_else(|| refusal!(Invalid, "{shown} is not a file name"))?;
        self.ensure_complete()?;
        if let Some(holder) = self.holder(name)? {
            let why = format!("{shown} exists on {}; give another name", encode(&holder.point));
            if wanted.is_some_and(|volume| volume != holder.volume) {
                return Err(Unresolved::Duplicate(why).into());
            }
            return Ok(holder.point.join(name));
        }
        self.complete_change()?;
        let mut chosen = None;
        let noted = Records::<Placed>::create(self.members[0].mount()?)?.update(FILE, |placed| {
            placed.notes.retain(|note| note.time_ms.abs_diff(now_ms()) < NOTED_MS);
            let member = match wanted {
                Some(volume) => self.member(volume).context("that volume has left the pool")?,
                None => self.best_member(name, size, &placed.notes)?,
            };
            let (name, volume) = (encode(name), member.volume.clone());
            placed.notes.retain(|note| note.name != name);
            placed.notes.insert(0, Note { name, volume, time_ms: now_ms() });
            placed.notes.truncate(NOTES_MAX);
            chosen = Some(member);
            Ok(member)
        });
        // A full member must not keep files from the others.
        let member = noted.or_else(|error| chosen.ok_or(error))?;
        self.create_directory(member, dir, None)?;
        Ok(member.point.join(name))
    }

    fn holder(&self, name: &Path) -> Result<Option<&Member>> {
        let (states, shown) = (self.states_of(name)?, encode(self.path(name)));
        let at = match judge(&states) {
            Verdict::At(at) => Some(at),
            // The original of a moved medium may outlast its name, on a member that drains.
            Verdict::Missing => states
                .iter()
                .position(|state| !matches!(state, NameState::Absent | NameState::Left)),
            Verdict::Unreachable(at) => {
                let point = encode(&self.members[at].point);
                return Err(
                    Unresolved::Unreachable(format!("the member {point} does not answer")).into()
                );
            }
            _ => {
                return Err(
                    Unresolved::Duplicate(format!("{shown} exists; give another name")).into()
                );
            }
        };
        if let Some(NameState::Link { at, .. }) = at.map(|at| &states[at]) {
            require!(
                at == name,
                Invalid,
                "{shown} leads through a symbolic link; give the path without it"
            );
        }
        Ok(at.map(|at| &self.members[at]))
    }

    fn best_member(&self, name: &Path, size: u64, notes: &[Note]) -> Result<&Member> {
        let group = group_of(name);
        let mut candidates = Vec::new();
        for (at, member) in self.members.iter().enumerate() {
            if member.is_draining || member.mount()?.is_read_only() {
                continue;
            }
            let own = notes.iter().filter(|note| note.volume == member.volume);
            let mut names = Vec::from_iter(own.map(|note| PathBuf::from(decode(&note.name))));
            if names.iter().any(|noted| noted == name) {
                return Ok(member);
            }
            let entries = tree::entries(member.mount()?, name.parent().unwrap_or(name))?;
            let files = entries.into_iter().filter(|(_, found)| found.is_file());
            names.extend(files.map(|(file, _)| file));
            let has_group = names.iter().any(|other| group_of(other) == group);
            candidates.push(Candidate { member: at, room: member.space()?.room(), has_group });
        }
        let none = || format!("each member of {} is draining or read-only", self.record.name);
        Ok(&self.members[choose(candidates, size).with_context(none)?.member])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_joins_its_vm_while_there_is_room() {
        for (members, size, wanted) in [
            (&[(5, false), (9, false), (9, false)][..], 1, Some(1)),
            (&[(5, true), (9, false)], 5, Some(0)),
            (&[(5, true), (9, false)], 6, Some(1)),
            (&[(5, true), (9, false)], 99, Some(1)),
            (&[(0, true), (9, false)], 0, Some(1)),
            (&[(5, true), (9, false), (6, true)], 1, Some(2)),
            (&[], 1, None),
        ] {
            let candidate = |(member, &(room, has_group))| Candidate { member, room, has_group };
            let chosen = choose(members.iter().enumerate().map(candidate), size);
            assert_eq!(chosen.map(|best| best.member), wanted, "{members:?} {size}");
        }
    }

    #[test]
    fn a_vm_is_a_directory_or_the_first_word_in_a_common_one() {
        for (name, group) in [
            ("images/100/vm-100-disk-0.raw", "images/100"),
            ("web/root.raw", "web"),
            ("web.raw", "web"),
            ("images/web-data.raw", "images/web"),
            ("images/web_VARS.fd", "images/web"),
        ] {
            assert_eq!(group_of(Path::new(name)), Path::new(group));
        }
    }
}

//! The steps that prepare a machine for a volume. `lunfs-setup` decides which of them to take.

use std::path::Path;

use anyhow::Result;
use lunfs_client::fstab::{self, FSTAB};
use lunfs_rules::quoted;

use crate::command;
use crate::qemu_conf::{self, SETTINGS, SHARED};

/// The volume for which a machine is prepared.
pub struct Volume<'a> {
    /// Its mount point.
    pub point: &'a str,
    /// The name of its pool or storage in the manager.
    pub name: &'a str,
}

/// What a machine has of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// What the step would make, or something as good.
    InPlace,
    /// Nothing.
    Absent,
    /// Nothing, and the machine does not need it.
    Needless,
    /// What the step would make, but turned off as this describes.
    Disabled(String),
    /// That cannot be told, so the step is taken once.
    Unknown,
    /// Something else, which this describes.
    Conflict(String),
}

/// One change of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Runs a program.
    Run {
        /// Its name and its arguments.
        words: Vec<String>,
        /// Its stdin.
        input: String,
    },
    /// Adds an entry, unless its file has it.
    Insert(Entry),
    /// Removes an entry, if its file still has it.
    Remove(Entry),
}

/// An entry in a file of the machine. The parser that finds it also says which bytes it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A line of the fstab. Each line of a volume at its mount point counts as the same.
    Mount(String),
    /// A directory among those that libvirt takes for shared.
    Shared(String),
    /// A line in a file that is there only for it.
    Line {
        /// The file.
        path: &'static str,
        /// The line.
        line: String,
    },
}

/// What a step belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The volume.
    Volume,
    /// The volume, until a boot or another machine ends it. So its absence is no decision of an
    /// administrator.
    Boot,
    /// All volumes of the machine.
    Machine,
}

/// Something that a machine needs.
#[derive(Clone, Debug)]
pub struct Step {
    /// Names it in scripts, and in the list of the steps that were taken.
    pub key: String,
    /// What holds after it, for people.
    pub what: String,
    /// What it belongs to.
    pub scope: Scope,
    /// What the machine has now.
    pub found: Found,
    /// What takes it. These can be repeated.
    pub actions: Vec<Action>,
    /// What undoes it. Without any, it stays.
    pub reversal: Vec<Action>,
}

/// What a manager needs.
#[derive(Default)]
pub struct Needs {
    /// The steps after the mount.
    pub steps: Vec<Step>,
    /// The units that are to be enabled for it.
    pub units: &'static [&'static str],
    /// The user whose IDs must be equal on all machines, which must reach each other by ssh.
    pub shared_user: Option<&'static str>,
}

impl Found {
    /// One of the first two.
    pub fn of(is_in_place: bool) -> Found {
        if is_in_place { Found::InPlace } else { Found::Absent }
    }
}

/// A file with a further line.
pub(crate) fn with_line(file: &[u8], line: &str) -> Vec<u8> {
    let separator = if file.last().is_none_or(|last| *last == b'\n') { "" } else { "\n" };
    [file, format!("{separator}{line}\n").as_bytes()].concat()
}

/// A file without some of its lines.
pub(crate) fn without_lines(file: &[u8], is_unwanted: impl Fn(&str) -> bool) -> Vec<u8> {
    let lines = file.split_inclusive(|byte| *byte == b'\n');
    let is_kept = |line: &&[u8]| !is_unwanted(String::from_utf8_lossy(line).trim_end());
    lines.filter(is_kept).flatten().copied().collect()
}

impl Entry {
    /// Its file.
    pub fn path(&self) -> &'static str {
        match self {
            Entry::Mount(_) => FSTAB,
            Entry::Shared(_) => SETTINGS,
            Entry::Line { path, .. } => path,
        }
    }

    /// The contents of its file with it.
    pub fn added_to(&self, file: &[u8]) -> Vec<u8> {
        match self {
            Entry::Shared(dir) => qemu_conf::with_shared(file, dir),
            _ if self.removed_from(file) != file => file.to_vec(),
            Entry::Mount(line) | Entry::Line { line, .. } => with_line(file, line),
        }
    }

    /// The contents of its file without it.
    pub fn removed_from(&self, file: &[u8]) -> Vec<u8> {
        let point_of = |line: &str| Some(fstab::entry(line).filter(|it| it.is_volume)?.point);
        match self {
            Entry::Mount(own) => without_lines(file, |line| point_of(line) == point_of(own)),
            Entry::Shared(dir) => qemu_conf::without_shared(file, dir),
            Entry::Line { line: own, .. } => without_lines(file, |line| line == own),
        }
    }

    fn describe(&self) -> String {
        match self {
            Entry::Shared(dir) => format!("{SHARED} in {SETTINGS}: \"{dir}\""),
            Entry::Mount(line) | Entry::Line { line, .. } => format!("{}: {line}", self.path()),
        }
    }
}

impl Action {
    /// Runs a program without input.
    pub fn run(words: &[&str]) -> Action {
        Action::Run {
            words: words.iter().map(|word| (*word).into()).collect(),
            input: String::new(),
        }
    }

    /// Restarts those of these services that run.
    pub fn restart(verb: &str, services: &[&str]) -> Action {
        // systemctl fails for a name that it does not know, but not for such a pattern.
        let patterns = Vec::from_iter(services.iter().map(|name| format!("{name}*.service")));
        let patterns = patterns.iter().map(String::as_str);
        Action::run(&Vec::from_iter(["systemctl", verb].into_iter().chain(patterns)))
    }

    /// The same for people.
    pub fn describe(&self) -> String {
        match self {
            Action::Run { words, .. } => {
                Vec::from_iter(words.iter().map(|word| quoted(word))).join(" ")
            }
            Action::Insert(entry) => format!("add to {}", entry.describe()),
            Action::Remove(entry) => format!("remove from {}", entry.describe()),
        }
    }
}

/// Runs a program that must succeed, and returns its output. `lunfs` stands for this one.
pub fn run(words: &[&str], input: &str) -> Result<String> {
    let own = std::env::current_exe()?;
    let program = own.to_str().filter(|_| words[0] == "lunfs").unwrap_or(words[0]);
    let output = command::output(command::LIMIT, &[&[program], &words[1..]].concat(), input)?;
    output.text(&format!("`{}`", words.join(" ")))
}

/// Whether a path is in a directory, or is that.
pub(crate) fn is_below(path: impl AsRef<Path>, dir: &str) -> bool {
    path.as_ref().starts_with(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An undo left a line to which an option had been added, and reported success.
    #[test]
    fn the_line_of_a_volume_is_found_in_any_spelling_and_no_other_byte_changes() {
        let entry = Entry::Mount("/dev/a /m lunfs nofail 0 0".into());
        let others = &b"# B\xfcro\n#/dev/a /m lunfs\r\n/dev/b /n lunfs\n"[..];
        assert_eq!(entry.removed_from(&entry.added_to(others)), others);
        let edited = [b"/dev/a\t/m/  lunfs nofail,ro\n", others].concat();
        assert_eq!(entry.added_to(&edited), edited);
        assert_eq!(entry.removed_from(&edited), others);
    }
}

//! The steps that prepare a machine for a volume. `lunfs-setup` decides which of them to take.

use std::path::Path;

use anyhow::Result;
use lunfs_rules::quoted;

use crate::command;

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
    /// Adds text to a file, unless that has it.
    Insert(Text),
    /// Removes text from a file, if that still has it.
    Remove(Text),
}

/// A text in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    /// The file.
    pub path: String,
    /// The list of which it is an entry. Otherwise it is a line of its own.
    pub list: Option<List>,
    /// The text.
    pub text: String,
}

/// A list in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct List {
    /// The first line that begins with this has the list.
    pub start: String,
    /// The line that is added if there is none, and removed when it is like this again.
    pub empty: String,
}

/// What a step belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The volume.
    Volume,
    /// The volume, until the next boot. So its absence is no decision of an administrator.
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
            Action::Insert(Text { path, list, text }) => {
                let start = list.as_ref().map(|list| format!(" after `{}`", list.start));
                format!("add to {path}{}: {}", start.unwrap_or_default(), text.trim())
            }
            Action::Remove(Text { path, text, .. }) => {
                format!("remove from {path}: {}", text.trim())
            }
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

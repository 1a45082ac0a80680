//! Runs the administrator's programs at least once for each takeover, change of the space level,
//! lost or restored path, and damaged block.
//!
//! ```text
//!  `Event` --> memory --thread of the daemon--> queue of each hook --`lunfs hooks run`--> hook
//! ```
//!
//! Invariants:
//! - The thread that reports an event only appends to a bounded list. Hooks are children of
//!   another process.
//! - An event leaves a hook's queue only after the hook has exited with 0, or when the queue
//!   overflows. Queues survive a reboot, and every daemon of the machine resumes them.
//! - A takeover is queued when it starts, so that a crash at its end does not lose it. Low space
//!   and lost paths need nothing like that: each mount reports them again.
//!
//! | file | contents |
//! |---|---|
//! | `queue` | the files of one hook's events |
//! | `dispatch` | the daemon's thread: queues events, starts runners, retries |
//! | `run` | the runner: calls one hook for each of its events |

mod dispatch;
mod queue;
mod run;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lunfs_sys::now_ms;
use lunfs_sys::text::hex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub(crate) use self::dispatch::{failing, offer, pending};
pub use self::dispatch::{finish, start};
pub use self::queue::Queue;
pub use self::run::run;

/// The variables that name the two directories, and their defaults.
pub const HOOKS_VARIABLE: &str = "LUNFS_HOOKS";
const QUEUES_VARIABLE: &str = "LUNFS_HOOK_QUEUES";
const HOOKS: &str = "/etc/lunfs/hooks.d";
const QUEUES: &str = "/var/lib/lunfs/hooks";

/// Parts of the names that editors and package managers leave behind.
const LEFTOVERS: [&str; 6] = [".bak", ".disabled", ".dpkg-", ".orig", ".rpm", ".ucf-"];
const HOOKS_MAX: usize = 64;
/// The longest chain of symbolic links to a hook.
const LINKS_MAX: u32 = 8;

/// Where hooks and their queues are.
#[derive(Clone, Debug)]
pub struct Directories {
    /// The programs.
    pub hooks: PathBuf,
    /// A queue for each of them.
    pub queues: PathBuf,
}

/// A file in the directory of hooks.
#[derive(Clone, Debug)]
pub struct Hook {
    /// Its name.
    pub name: String,
    /// Its path.
    pub path: PathBuf,
    /// Why it is not run.
    pub objection: Option<&'static str>,
    /// Its events.
    pub queue: Queue,
}

/// The mount that an event comes from.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The name of the host.
    pub host: String,
    /// The mount point.
    pub mountpoint: String,
    /// The image or device.
    pub source: String,
}

/// What a hook reads from its standard input.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Notice {
    /// The same in each repetition. Sorts by time.
    pub id: String,
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// `takeover`, `space`, `path`, `damage`, `ha` or `test`.
    pub event: String,
    /// The outcome or new state.
    pub state: String,
    /// The dead host, the mount point, the device of the path, or the damaged file.
    pub subject: String,
    /// A sentence for people.
    pub message: String,
    /// The mount.
    #[serde(flatten)]
    pub origin: Origin,
    /// The fields of the event, as in the log.
    pub fields: Map<String, Value>,
}

impl Notice {
    /// A notice of this moment.
    pub fn new(event: &str, state: &str, subject: &str) -> Notice {
        let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        Notice {
            id: format!("{nanos:020}-{}", hex(&lunfs_sys::random_bytes::<4>())),
            time_ms: now_ms(),
            event: event.into(),
            state: state.into(),
            subject: subject.into(),
            ..Notice::default()
        }
    }
}

impl Directories {
    /// The defaults, or those that the environment names.
    pub fn from_environment() -> Directories {
        let directory = |variable, default: &str| {
            let named = std::env::var_os(variable).and_then(|path| std::path::absolute(path).ok());
            named.unwrap_or_else(|| default.into())
        };
        let (hooks, queues) =
            (directory(HOOKS_VARIABLE, HOOKS), directory(QUEUES_VARIABLE, QUEUES));
        Directories { hooks, queues }
    }

    /// The files that look like hooks, by name.
    pub fn list(&self) -> Vec<Hook> {
        let entries = fs::read_dir(&self.hooks).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|name| !is_leftover(name)).collect();
        names.sort();
        let hook = |(index, name): (usize, String)| {
            let (path, queue) = (self.hooks.join(&name), Queue(self.queues.join(&name)));
            let excess = (index >= HOOKS_MAX).then_some("there are more than 64 hooks");
            Hook { objection: excess.or_else(|| objection(&self.hooks, &path)), name, path, queue }
        };
        names.into_iter().enumerate().map(hook).collect()
    }

    /// The hooks that are run.
    pub fn enabled(&self) -> Vec<Hook> {
        self.list().into_iter().filter(|hook| hook.objection.is_none()).collect()
    }
}

fn is_leftover(name: &str) -> bool {
    let is_suffix = |part: &&str| match part.ends_with('-') || *part == ".rpm" {
        true => name.contains(part),
        false => name.ends_with(part),
    };
    name.starts_with('.') || name.ends_with('~') || LEFTOVERS.iter().any(is_suffix)
}

/// Hooks run as root, so only root may be able to change them.
fn objection(directory: &Path, path: &Path) -> Option<&'static str> {
    let is_roots = |metadata: &fs::Metadata| metadata.uid() == 0 && metadata.mode() & 0o022 == 0;
    match fs::metadata(path) {
        Ok(file) if !file.is_file() => Some("it is not a file"),
        Ok(file) if file.mode() & 0o100 == 0 => Some("it is not executable"),
        Ok(file) if !is_roots(&file) => Some("others than root can change it"),
        Ok(_) if !fs::metadata(directory).is_ok_and(|directory| is_roots(&directory)) => {
            Some("others than root can change its directory")
        }
        Ok(_) if !is_protected(path, LINKS_MAX) => {
            Some("others than root can change a directory or link on its path")
        }
        Ok(_) => None,
        Err(_) => Some("it cannot be read"),
    }
}

/// Whether only root can make an absolute path lead to another file. In a sticky directory, others
/// cannot replace root's entries.
fn is_protected(path: &Path, links: u32) -> bool {
    path.ancestors().all(|part| match fs::symlink_metadata(part) {
        Ok(found) if found.uid() != 0 => false,
        Ok(found) if found.is_symlink() => match (part.parent(), fs::read_link(part)) {
            (Some(parent), Ok(target)) if links > 0 => {
                is_protected(&parent.join(target), links - 1)
            }
            _ => false,
        },
        Ok(found) => found.mode() & 0o022 == 0 || (found.is_dir() && found.mode() & 0o1000 != 0),
        Err(_) => false,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn leftovers_are_no_hooks_but_other_suffixes_are() {
        for name in [".mail.swp", "mail~", "mail.dpkg-old", "mail.rpmnew", "mail.disabled"] {
            assert!(super::is_leftover(name), "{name}");
        }
        for name in ["mail", "10-mail.sh", "to.bakery.py"] {
            assert!(!super::is_leftover(name), "{name}");
        }
    }
}

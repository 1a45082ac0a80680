//! Holds a guest still for a snapshot, and lets it go on however this process ends.
//!
//! ```text
//! lock -> describe -> note -> freeze -> note -> suspend -> work -> resume -> thaw -> unlock
//! ```
//!
//! Invariants:
//! - No pause begins without the VM's lock, which lasts until the pause has ended.
//! - A shell of its own begins and ends each pause, so the end never overtakes the beginning. It
//!   shares the lock, and outlives this process and its cgroup.
//! - A note names each guest that may be held. One whose shell is gone shows in `status`, and the
//!   next hold of that VM ends its pause first.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use lunfs_api::backup::{Code, Finding};
use lunfs_client::failure::{refusal, refuse};
use lunfs_client::local_files::{names_in, read_note};
use lunfs_client::process::Process;
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::digest;
use lunfs_rules::quoted;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::timeout::with_timeout;
use serde::{Deserialize, Serialize};

use crate::command;
use crate::manager::{Commands, Pause};
use crate::managers::manager_of;
use crate::records::Lock;
use crate::vm::Vm;

/// Not in `/run/lunfs`, which only root can read.
const NOTES: &str = "/run/lunfs-held";
/// How long `status` waits for a manager to say whether a guest is still held.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `$2` when it reads a line, and `$3` when its input ends. Then it removes the note `$1`.
/// Its input is a socket, on which it also answers; its outputs are the locks.
///
/// The first limit is longer than the hour that Proxmox VE waits for a freeze. A manager may refuse
/// the end while it restarts. `qm` prints the error of a guest agent, and exits with 0.
const SCRIPT: &str = r#"trap '' HUP INT TERM PIPE; set -f; exec 3>&1 >&0
run() {
    said=$(eval "timeout -s KILL $1" 2>&1 </dev/null) || return 1
    case $said in *'"error"'*) return 2 ;; esac
}
read -r line || exit 0
run "65m $2"; echo $? $said
read -r line; code=0
for attempt in 1 2 3 4 5 6 7 8 9 10 11 12; do
    run "5m $3"
    case $? in 0) rm -f "$1"; exit $code ;; 2) code=2 ;; esac
    sleep 2
done
echo $said; exit 1"#;
/// The exit code of [`SCRIPT`] if the agent has reported an error first. Windows does so if it has
/// ended the freeze by itself, after ten seconds.
const LAPSED: i32 = 2;

/// Says that a guest may be in a pause.
#[derive(Clone, Serialize, Deserialize)]
struct Note {
    name: String,
    pause: Pause,
    /// The process that ends the pause.
    shell: u32,
}

/// A pause that has been asked for.
struct Paused {
    note: Note,
    shell: Child,
    socket: BufReader<UnixStream>,
    /// Why it may not have begun.
    failure: Option<Error>,
}

/// A VM whose lock has been asked for.
pub struct Hold<'a> {
    /// The VM as it is under the lock.
    pub vm: &'a Vm,
    /// The lock, or why it was not taken.
    pub lock: &'a Result<Lock>,
}

/// How a guest was held.
#[derive(Default)]
pub struct Held {
    /// Its file systems were frozen during the whole work.
    pub was_frozen: bool,
    /// Why it may still be frozen or paused. The run must fail for that, but its work is sound.
    pub stuck: Option<Error>,
}

fn line_of(words: &[String]) -> String {
    Vec::from_iter(words.iter().map(|word| quoted(word))).join(" ")
}

impl Note {
    fn path(&self) -> PathBuf {
        Path::new(NOTES).join(digest(&format!("{:?} {}", self.pause, self.name)) + ".json")
    }

    /// The services for metrics and the page read it too.
    fn write(&self) -> Result<()> {
        fs::create_dir_all(NOTES)?;
        fs::set_permissions(NOTES, fs::Permissions::from_mode(0o755))?;
        replace(&self.path(), &serde_json::to_vec(self)?, Outlives::Process)?;
        Ok(())
    }

    /// The notes whose shells are gone, in the order in which their pauses must end.
    fn abandoned() -> Result<Vec<Note>> {
        let mut all = Vec::new();
        for name in names_in(NOTES, ".json")? {
            let path = Path::new(NOTES).join(name + ".json");
            let Some(text) = read_note(&path)? else { continue };
            let note: Note =
                serde_json::from_str(&text).with_context(|| path.display().to_string())?;
            let shell = Process::with_argument(note.shell, &path.to_string_lossy())?;
            // A shell removes its note just before it exits.
            all.extend((shell.is_none() && read_note(&path)? == Some(text)).then_some(note));
        }
        all.sort_by_key(|note| note.pause);
        Ok(all)
    }

    /// Removes it if its guest is known to be in that pause no longer, and returns that.
    fn expires(&self) -> bool {
        let Note { name, pause, .. } = self.clone();
        let ask = move || manager_of(&name).is_held(&name, pause).ok();
        let is_over = with_timeout(QUESTION_TIMEOUT, ask) == Some(false);
        // A new hold may have replaced it meanwhile.
        let is_own = |text: String| serde_json::to_string(self).is_ok_and(|own| own == text);
        if is_over && read_note(&self.path()).is_ok_and(|text| text.is_some_and(is_own)) {
            drop(fs::remove_file(self.path()));
        }
        is_over
    }

    fn finding(&self) -> Finding {
        let name = self.name.clone();
        let end = line_of(&manager_of(&name).commands(&name, self.pause).end);
        let state = if self.pause == Pause::Freeze { "frozen" } else { "paused" };
        Finding {
            code: Code::GuestHeld,
            what: format!("a backup or a replication may have left the guest {name} {state}"),
            advice: format!(
                "run `{end}` on its machine, or stop and start the VM. If it has left this \
                 machine, then remove {}",
                self.path().display()
            ),
            name,
            ..Finding::default()
        }
    }
}

/// A finding for each guest that this machine may have left frozen or paused.
pub fn stuck_guests() -> Result<Vec<Finding>> {
    let may_ask = rustix::process::geteuid().is_root();
    let notes = Note::abandoned()?.into_iter().filter(|note| !(may_ask && note.expires()));
    Ok(notes.map(|note| note.finding()).collect())
}

/// Takes a process out of this one's cgroup, which a service manager or the guard may kill as a
/// whole. Where that is forbidden, the process still outlasts each signal that it can ignore.
fn move_to_root_cgroup(pid: u32) {
    let mut mounts = lunfs_sys::mounts().unwrap_or_default().into_iter();
    if let Some(root) = mounts.find(|mount| mount.kind == "cgroup2") {
        drop(fs::write(root.point.join("cgroup.procs"), pid.to_string()));
    }
}

impl Paused {
    /// Starts the shell, and has it run the first command. After an error it has run neither.
    fn start(name: &str, pause: Pause, commands: &Commands, lock: &Lock) -> Result<Paused> {
        let mut note = Note { name: name.into(), pause, shell: 0 };
        let (mut socket, of_shell) = UnixStream::pair()?;
        let [own, older] = lock.for_child()?;
        let shell = command::new("sh")
            .args(["-c", SCRIPT, "sh"])
            .arg(note.path())
            .args([line_of(&commands.begin), line_of(&commands.end)])
            .process_group(0)
            .stdin(OwnedFd::from(of_shell))
            .stdout(own)
            .stderr(older)
            .spawn()?;
        note.shell = shell.id();
        move_to_root_cgroup(note.shell);
        // Before the pause: a kill of the shell in between would leave a guest that nothing names.
        note.write().with_context(|| format!("cannot write to {NOTES}"))?;
        socket.write_all(b"\n")?;
        let mut socket = BufReader::new(socket);
        let mut answer = String::new();
        // Without an answer the shell was killed, and the pause counts as failed.
        drop(socket.read_line(&mut answer));
        let (code, said) = answer.trim_end().split_once(' ').unwrap_or((answer.trim_end(), ""));
        let begin = line_of(&commands.begin);
        let failure = (code != "0").then(|| refusal!(Failed, "`{begin}` has failed: {said}"));
        Ok(Paused { note, shell, socket, failure })
    }

    /// Lets the guest go on. Returns whether it has been held still until now.
    fn end(mut self) -> Result<bool> {
        let mut said = String::new();
        // A shell that was killed has closed its end.
        drop(self.socket.get_ref().shutdown(Shutdown::Write));
        drop(self.socket.read_to_string(&mut said));
        match self.shell.wait()?.code() {
            Some(0) => Ok(self.failure.is_none()),
            Some(LAPSED) => Ok(false),
            // An agent that cannot freeze refuses the thaw too.
            _ if self.failure.is_some() && self.note.expires() => Ok(false),
            _ => {
                let Finding { what, advice, .. } = self.note.finding();
                refuse!(Failed, "{what} ({}): {advice}", said.trim())
            }
        }
    }
}

impl Hold<'_> {
    /// Does `work` while the guest is frozen, if it can be. With `suspends`, the guest also stands
    /// still, or the work is not done. A guest that another has paused or frozen stays so.
    pub fn during(self, suspends: bool, work: impl FnOnce() -> Result<()>) -> Result<Held> {
        let mut stuck = self.end_earlier_pauses().err();
        let name = &self.vm.name;
        let is_running = !self.vm.is_absent && manager_of(name).is_running(name)?;
        let mut frozen = None;
        if is_running && self.vm.has_agent && stuck.is_none() {
            frozen = self.begin(Pause::Freeze).inspect_err(say_unfrozen).ok();
        }
        let has_frozen = frozen.as_ref().is_some_and(|frozen| frozen.failure.is_none());
        frozen.iter().flat_map(|frozen| &frozen.failure).for_each(say_unfrozen);
        let done = match is_running && suspends {
            true => self.suspended(work, &mut stuck),
            false => work(),
        };
        let thawed = frozen.map_or(Ok(false), Paused::end);
        if has_frozen && matches!(thawed, Ok(false)) {
            say_unfrozen(&refusal!(Failed, "the guest may have ended its freeze too early"));
        }
        let was_frozen = matches!(thawed, Ok(true));
        match (done, stuck.or(thawed.err())) {
            (Err(error), Some(stuck)) => Err(error.context(stuck)),
            (done, stuck) => done.map(|()| Held { was_frozen, stuck }),
        }
    }

    fn suspended(
        &self,
        work: impl FnOnce() -> Result<()>,
        stuck: &mut Option<Error>,
    ) -> Result<()> {
        let why = "its disks on several volumes have no common instant, since it cannot be paused";
        let paused = self.begin(Pause::Suspend).context(why)?;
        let done = match &paused.failure {
            Some(failure) => Err(refusal!(Failed, "{why}: {failure}")),
            None => work(),
        };
        *stuck = paused.end().err().or(stuck.take());
        done
    }

    fn lock(&self) -> Result<&Lock> {
        self.lock.as_ref().map_err(|why| refusal!(Failed, "{why:#}"))
    }

    fn begin(&self, pause: Pause) -> Result<Paused> {
        let name = &self.vm.name;
        let lock = self.lock()?;
        manager_of(name).ensure_undisturbed(self.vm, pause)?;
        Paused::start(name, pause, &manager_of(name).commands(name, pause), lock)
    }

    /// Ends the pauses that an earlier run has left.
    fn end_earlier_pauses(&self) -> Result<()> {
        let name = &self.vm.name;
        for note in Note::abandoned()?.iter().filter(|note| note.name == *name && !note.expires()) {
            let end = manager_of(name).commands(name, note.pause).end;
            let commands = Commands { begin: vec!["true".into()], end };
            let lock = self.lock().with_context(|| note.finding().what)?;
            Paused::start(name, note.pause, &commands, lock)?.end()?;
        }
        Ok(())
    }
}

fn say_unfrozen(why: &Error) {
    errln!("the snapshot is as after a power loss: {why:#}");
}

//! The other site, as the sender reaches it: one process `lunfs replicate --serve` for each
//! request.
//!
//! A request is a line of JSON on its standard input, which a stream may follow. So no name passes
//! through a shell. The last line of its output is the reply.

use std::io::{BufWriter, ErrorKind, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_cli::replicate::Destination;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{io_kind_of, refusal};
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::ORIGINAL_XATTR;
use lunfs_mover::pairs;
use lunfs_mover::points::VmName;
use lunfs_rules::pairing::Pairing;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::saved_vm::SavedVm;

/// Without these, ssh asks for a password, and waits for hours for a dead peer.
const SSH_OPTIONS: [&str; 3] = ["BatchMode=yes", "ServerAliveInterval=15", "ServerAliveCountMax=4"];
/// The exit code of ssh for its own failures.
const UNREACHABLE: i32 = 255;
/// Each end gives a request up if the other one is silent for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// The same for a question, for which a start or a failover waits. It outlasts that for a lock.
const QUESTION_MAX: Duration = Duration::from_secs(30);
/// What either end says of one before 0.7.0.
pub const TOO_OLD: &str = "runs a lunfs before 0.7.0: upgrade it, and repeat the command";
/// Small changes share one write.
const BUFFER: usize = 64 << 10;

/// What the sender asks for. Sites may run different versions, so keys are only ever added.
#[derive(Serialize, Deserialize)]
pub struct Request {
    /// The directory of the replicas.
    pub dir: String,
    /// The replicas.
    pub replicas: Vec<Replica>,
    /// What to do with them.
    pub action: Action,
    /// The snapshots that each replica keeps.
    pub kept: usize,
    /// The disks are those of a VM, whose definition names their replicas.
    pub is_vm: bool,
    /// They have replaced the disks that the replicas follow.
    pub has_new_source: bool,
    /// Disks that a failover has replaced by the sender's become replicas.
    pub demotes_outdated: bool,
    /// With [`Action::State`]: their VM, if that has a record. 0.7.0 ignores it.
    #[serde(default)]
    pub news: Option<News>,
}

/// What a site says of a VM.
#[derive(Clone, Serialize, Deserialize)]
pub struct News {
    /// The VM.
    pub vm: VmName,
    /// What has become of it.
    pub event: Event,
    /// Its epoch there.
    pub epoch: u64,
    /// That site, as for `--to`.
    pub site: String,
}

/// What has become of a VM at the sender.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// It lives there, unless the receiver knows better.
    Lives,
    /// It is about to fail over to there, unless the receiver uses it.
    Arrives,
    /// It was deleted there.
    Deleted,
}

/// The replica of a disk of the sender.
#[derive(Clone, Serialize, Deserialize)]
pub struct Replica {
    /// Its path below the directory of the replicas.
    pub name: String,
    /// The path of that disk at the sender.
    pub disk: String,
    /// The lineage of that disk.
    pub lineage: String,
    /// If that disk was a replica once: the path of its original.
    pub original: Option<String>,
    /// The identity of that disk, which a site on the same machine has too.
    pub id: String,
    /// The pairing of that disk.
    pub claim: Option<Pairing>,
}

/// What to do with the replicas.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Delete the snapshots beyond [`Request::kept`], and reply with the state of each.
    State,
    /// Apply the stream that follows to the only one.
    Receive {
        /// The age above which it is overdue.
        age_max_ms: Option<u64>,
        /// Accept a stream of another disk.
        has_new_source: bool,
    },
    /// All have received this snapshot: make it a recovery point, and delete old snapshots.
    Conclude {
        /// Its name.
        snapshot: String,
        /// The snapshots that stay.
        kept: usize,
        /// Their VM.
        vm: Option<Box<SavedVm>>,
    },
    /// Take their VM over.
    Promote {
        /// The snapshot of its recovery point.
        snapshot: String,
        /// Only fail if that could not be done.
        is_dry_run: bool,
        /// Then start it.
        starts: bool,
    },
}

/// The reply to any request.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    /// The answer to [`Action::State`].
    pub states: Vec<String>,
    /// The [`Replica::name`] of each replica in later requests.
    pub names: Vec<String>,
    /// The path of each.
    pub paths: Vec<String>,
    /// The answer to [`Action::Conclude`]: the number of the recovery point.
    pub point: Option<u64>,
    /// The answer to [`Action::Promote`]: the pairing of each promoted disk, if that is known.
    pub claims: Vec<Option<Pairing>>,
    /// The answer to [`Event::Lives`] instead of the states: the epoch since which it does not.
    pub successor: Option<u64>,
    /// The answer to [`Event::Arrives`].
    pub is_in_use: bool,
    /// The receiver knows [`News`], unlike 0.7.0.
    pub has_heard: bool,
    /// Identifies the directory of the replicas, whichever machine has answered.
    pub place: String,
}

/// The input of a request's process.
struct Watched {
    pipe: ChildStdin,
    has_progressed: SyncSender<()>,
}

impl Replica {
    /// At first, the path of a replica below its directory is that of the disk on its volume.
    pub fn of(disk: &Disk) -> Result<Replica> {
        let original = disk.xattr(ORIGINAL_XATTR)?;
        Ok(Replica {
            name: disk.path(),
            disk: disk.shown(),
            lineage: disk.ensure_lineage()?,
            original: original.map(|path| String::from_utf8_lossy(&path).into()),
            id: disk.history()?.id,
            claim: pairs::claim(disk)?,
        })
    }
}

impl Write for Watched {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        // One sign that has not been read yet is enough.
        let _ = self.has_progressed.try_send(());
        self.pipe.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.pipe.flush()
    }
}

/// Returns when the signs of progress have ended.
fn kill_when_silent(process: Pid, signs: &Receiver<()>, patience: Duration) {
    let mut sign = Ok(());
    while sign.is_ok() {
        sign = signs.recv_timeout(patience);
    }
    if sign == Err(RecvTimeoutError::Timeout) {
        errln!("the other site has been silent for {} s", patience.as_secs());
        let _ = kill_process(process, Signal::KILL);
    }
}

/// The machines of the other site.
pub struct Site<'a> {
    destination: &'a Destination,
    ssh: &'a str,
    /// The index of the machine that has answered last.
    current: usize,
    /// Why each machine could not be reached, if so. It is not tried again in this run.
    unreachable: Vec<Option<String>>,
    /// How long a machine may be silent.
    patience: Duration,
}

impl<'a> Site<'a> {
    /// Nothing is asked yet.
    pub fn new(destination: &'a Destination, ssh: &'a str) -> Site<'a> {
        Site {
            destination,
            ssh,
            current: 0,
            unreachable: vec![None; destination.hosts.len().max(1)],
            patience: SILENCE_MAX,
        }
    }

    /// The same for questions that no stream follows.
    pub fn for_questions(destination: &'a Destination, ssh: &'a str) -> Site<'a> {
        Site { patience: QUESTION_MAX, ..Site::new(destination, ssh) }
    }

    /// Whether none of its machines could be reached.
    pub fn is_unreachable(&self) -> bool {
        self.unreachable.iter().all(Option::is_some)
    }

    fn name(&self) -> &'a str {
        self.destination.hosts.get(self.current).map_or("the receiver", |host| host)
    }

    fn command(&self) -> Result<Command> {
        let Some(host) = self.destination.hosts.get(self.current) else {
            let mut command = Command::new("/proc/self/exe");
            command.args(["replicate", "--serve"]);
            return Ok(command);
        };
        let words = shlex::split(self.ssh).context("a quote of --ssh is not closed")?;
        let mut command = Command::new(words.first().context("--ssh is empty")?);
        command.args(&words[1..]).args(SSH_OPTIONS.iter().flat_map(|option| ["-o", option]));
        let seconds = if self.patience == QUESTION_MAX { 5 } else { 20 };
        command.args(["-o", &format!("ConnectTimeout={seconds}")]);
        command.args(["-T", "--", host, "lunfs replicate --serve"]);
        Ok(command)
    }

    /// Asks for the states of replicas. Later requests go to the first machine that has them.
    pub fn states(&mut self, request: &Request) -> Result<Reply> {
        let is_only_news = request.news.as_ref().is_some_and(|news| news.event != Event::Lives);
        let mut failures = Vec::new();
        for _ in 0..self.unreachable.len() {
            let reply = match self.unreachable[self.current].clone() {
                Some(why) => Err(refusal!(Failed, "{why}")),
                None => self.ask(request, &mut |_| Ok(())),
            };
            match reply {
                Ok(reply) if !reply.has_heard && is_only_news => {
                    failures.push(format!("{} runs lunfs 0.7.0, which cannot tell", self.name()));
                }
                Ok(reply) if reply.successor.is_some() => return Ok(reply),
                Ok(reply) if reply.paths.len() < reply.states.len() => {
                    failures.push(format!("{} {TOO_OLD}", self.name()));
                }
                Ok(reply) if reply.states.len() == request.replicas.len() => return Ok(reply),
                Ok(_) => failures.push("the other site has not answered for each disk".into()),
                Err(why) => failures.push(format!("{why:#}")),
            }
            self.current = (self.current + 1) % self.unreachable.len();
        }
        Err(refusal!(Failed, "{}", failures.join("; ")))
    }

    /// Sends a request, and then what `stream` writes.
    pub fn ask(
        &mut self,
        request: &Request,
        stream: &mut dyn FnMut(&mut dyn Write) -> Result<()>,
    ) -> Result<Reply> {
        let mut command = self.command()?;
        let child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child =
            child.with_context(|| format!("cannot run {}", command.get_program().display()))?;
        let ((has_progressed, signs), pid) = (sync_channel(1), Pid::from_child(&child));
        let pipe = Watched { pipe: child.stdin.take().context("it is piped")?, has_progressed };
        let is_running = pipe.has_progressed.clone();
        let mut input = BufWriter::with_capacity(BUFFER, pipe);
        let patience = self.patience;
        let (sent, output) = std::thread::scope(|scope| {
            scope.spawn(move || kill_when_silent(pid, &signs, patience));
            let output = scope.spawn(move || (child.wait_with_output(), drop(is_running)));
            let mut send = || {
                writeln!(input, "{}", serde_json::to_string(request)?)?;
                stream(&mut input)?;
                anyhow::Ok(input.flush()?)
            };
            let sent = send();
            drop(input);
            let (output, ()) = output.join().expect("it does not panic");
            (sent, output)
        });
        let output = output?;
        let host = self.name();
        let said = String::from_utf8_lossy(&output.stderr);
        let said =
            Vec::from_iter(said.lines().map(|line| line.trim().trim_start_matches("lunfs: ")))
                .join(". ");
        match sent {
            // The receiver has only seen its stream end.
            Err(why) if io_kind_of(&why) != Some(ErrorKind::BrokenPipe) => return Err(why),
            _ if !output.status.success() => {
                let why = format!(
                    "{host}: {}",
                    if said.is_empty() { output.status.to_string() } else { said }
                );
                if output.status.code().is_none_or(|code| code == UNREACHABLE) {
                    self.unreachable[self.current] = Some(why.clone());
                }
                return Err(refusal!(Failed, "{why}"));
            }
            sent => sent?,
        }
        if !said.is_empty() {
            errln!("{host}: {said}");
        }
        // A login script may have printed something before it.
        let reply = output.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
        serde_json::from_slice(reply.unwrap_or_default())
            .with_context(|| format!("{host} has not run `lunfs replicate --serve`"))
    }
}

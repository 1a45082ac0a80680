//! A child process that issues locking system calls on request.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use anyhow::{Context, Result, bail};
use xtask::shell;

/// Reads one request per line and replies `ok` or an errno name; `get` may also reply `free`. Files
/// are opened on first use.
const SCRIPT: &str = r#"
import errno, fcntl, os, struct, sys
path, files = sys.argv[1], {}
MODES = {"r": fcntl.F_RDLCK, "w": fcntl.F_WRLCK, "u": fcntl.F_UNLCK}
FLOCK = {"r": fcntl.LOCK_SH, "w": fcntl.LOCK_EX, "u": fcntl.LOCK_UN}
CALLS = {"set": fcntl.F_SETLK, "wait": fcntl.F_SETLKW, "get": fcntl.F_GETLK, "ofd": 37}

def act(what, number, mode="u", first=0, length=0):
    if what == "close":
        if number in files:
            os.close(files.pop(number))
        return "ok"
    if number not in files:
        files[number] = os.open(path, os.O_RDWR)
    if what == "open":
        return "ok"
    if what == "flock":
        fcntl.flock(files[number], FLOCK[mode] | fcntl.LOCK_NB)
        return "ok"
    if what == "get" and mode == "u":
        mode = "w"
    lock = struct.pack("hhqqi4x", MODES[mode], os.SEEK_SET, int(first), int(length), 0)
    found = fcntl.fcntl(files[number], CALLS[what], lock)
    if what == "get" and struct.unpack("hhqqi4x", found)[0] == fcntl.F_UNLCK:
        return "free"
    return "ok"

for line in sys.stdin:
    try:
        reply = act(*line.split())
    except OSError as e:
        reply = errno.errorcode[e.errno]
    print(reply, flush=True)
"#;

/// The running process; killed on drop.
pub struct LockProcess {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
}

impl LockProcess {
    /// Starts a process that operates on `path`.
    pub fn start(path: &Path) -> Result<LockProcess> {
        let mut command = shell::command("python3", ["-c", SCRIPT]);
        let command = command.arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().context("cannot start python3")?;
        let requests = child.stdin.take().context("stdin is piped")?;
        let replies = BufReader::new(child.stdout.take().context("stdout is piped")?);
        Ok(LockProcess { child, requests, replies })
    }

    /// Sends a request without waiting for the reply.
    pub fn send(&mut self, request: &str) -> Result<()> {
        writeln!(self.requests, "{request}").context("the locking process has exited")
    }

    /// Waits for the next reply.
    pub fn receive(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.replies.read_line(&mut line)? == 0 {
            bail!("the locking process has exited");
        }
        Ok(line.trim().to_owned())
    }

    /// Sends a request and waits for its reply.
    pub fn call(&mut self, request: &str) -> Result<String> {
        self.send(request)?;
        self.receive()
    }
}

impl Drop for LockProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

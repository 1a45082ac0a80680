//! Stops a command between two of its requests to the daemons.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

/// Stands between commands and the daemons, and stops a command at its next request.
pub struct Gate {
    listeners: Vec<(UnixListener, PathBuf)>,
    /// The process that the daemon takes for the command.
    pub stand_in: Option<Child>,
    /// All requests so far.
    pub requests: Vec<String>,
}

impl Gate {
    /// The tests of mounts have a `/run` of their own.
    pub fn new() -> Gate {
        let sockets = std::fs::read_dir("/run/lunfs").unwrap().map(|it| it.unwrap().path());
        let is_roots = |path: &PathBuf| {
            let stem =
                path.to_str().and_then(|it| it.strip_prefix("/run/lunfs/")?.strip_suffix(".sock"));
            stem.is_some_and(|stem| stem.split('-').all(|part| part.parse::<u32>().is_ok()))
        };
        let intercept = |path: PathBuf| {
            std::fs::rename(&path, path.with_extension("real")).unwrap();
            let listener = UnixListener::bind(&path).unwrap();
            listener.set_nonblocking(true).unwrap();
            (listener, path)
        };
        Gate {
            stand_in: None,
            requests: Vec::new(),
            listeners: sockets
                .filter(is_roots)
                .collect::<Vec<_>>()
                .into_iter()
                .map(intercept)
                .collect(),
        }
    }

    /// Forwards requests up to a change that `is_last`. `false`: the command has ended first.
    pub fn run_until(
        &mut self,
        command: &mut Child,
        mut is_last: impl FnMut(&str) -> bool,
    ) -> bool {
        while command.try_wait().unwrap().is_none() {
            for (listener, path) in &self.listeners {
                let Ok((client, _)) = listener.accept() else { continue };
                let mut line = String::new();
                BufReader::new(&client).read_line(&mut line).unwrap();
                self.requests.push(line.clone());
                let is_change = [
                    "create", "set_role", "fill", "suspend", "offer", "adopt", "delete", "discard",
                    "export\"",
                ]
                .iter()
                .any(|op| line.contains(&format!("\"op\":\"{op}")));
                if is_change && is_last(&line) {
                    return true;
                }
                match line.contains("start_transfer") {
                    true => {
                        self.stand_in = Some(stand_in(&line, client, &path.with_extension("real")));
                    }
                    false if line.contains("\"op\":\"hold") => {
                        relay(&line, client, &path.with_extension("real"));
                    }
                    false => forward(&line, client, &path.with_extension("real")),
                }
            }
            std::thread::sleep(std::time::Duration::from_micros(200));
        }
        false
    }
}

fn forward(line: &str, mut client: UnixStream, daemon: &Path) {
    // The test may have killed it.
    let Ok(mut daemon) = UnixStream::connect(daemon) else { return };
    drop(daemon.write_all(line.as_bytes()).and_then(|()| std::io::copy(&mut daemon, &mut client)));
}

/// Forwards a connection in both directions, as long as it lasts.
fn relay(line: &str, client: UnixStream, daemon: &Path) {
    let mut daemon = UnixStream::connect(daemon).unwrap();
    daemon.write_all(line.as_bytes()).unwrap();
    let back = (daemon.try_clone().unwrap(), client.try_clone().unwrap());
    for (mut from, mut to) in [(client, daemon), back] {
        std::thread::spawn(move || {
            drop(std::io::copy(&mut from, &mut to));
            drop(to.shutdown(std::net::Shutdown::Write));
        });
    }
}

/// Forwards from a process that lives until its input ends.
fn stand_in(line: &str, client: UnixStream, daemon: &Path) -> Child {
    let script = "import os, socket, sys; s = socket.socket(socket.AF_UNIX); \
        s.connect(sys.argv[1]); s.sendall(sys.argv[2].encode()); \
        os.write(1, s.makefile('rb').read()); sys.stdin.read()";
    let mut python = std::process::Command::new("python3");
    python.args(["-c", script]).arg(daemon).arg(line).stdin(Stdio::piped());
    python.stdout(std::os::fd::OwnedFd::from(client)).spawn().unwrap()
}

impl Drop for Gate {
    fn drop(&mut self) {
        drop(self.stand_in.as_mut().map(Child::wait));
        for (_, path) in &self.listeners {
            drop(std::fs::rename(path.with_extension("real"), path));
        }
    }
}

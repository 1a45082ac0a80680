//! The processes of a host: a process group whose leader is `lunfs mount --foreground`.

use std::fs;
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal};

/// Starts `command` as the leader of a new group, and discards its output.
pub fn start_group(command: &mut Command) -> io::Result<Child> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).spawn()
}

/// Like [`start_group`], for a leader whose [`first_line`] is read.
pub fn start_announcing(command: &mut Command) -> io::Result<Child> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()
}

/// Waits for the first line of a leader, which starts with `mounted` if the mount works.
pub fn first_line(leader: &mut Child) -> io::Result<String> {
    let mut reader = BufReader::new(leader.stdout.take().expect("stdout is piped"));
    let mut line = String::new();
    reader.read_line(&mut line)?;
    // Drain the rest, or a full pipe would block the host.
    std::thread::spawn(move || io::copy(&mut reader, &mut io::sink()));
    Ok(line.trim().to_owned())
}

/// Sends a signal to every process of a group.
pub fn signal_group(leader: &Child, signal: Signal) {
    let _ = rustix::process::kill_process_group(Pid::from_child(leader), signal);
}

/// Kills all processes of a group at once, and reaps the leader.
pub fn kill_group(leader: &mut Child) {
    signal_group(leader, Signal::KILL);
    let _ = leader.wait();
}

/// The processes of a group that are still running, zombies not counted.
pub fn members(group: u32) -> Vec<u32> {
    let is_member = |stat: Stat| stat.group == group && !stat.is_zombie;
    let members = all().filter(|pid| stat(pid).is_some_and(is_member));
    members.map(|pid| pid.as_raw_pid().unsigned_abs()).collect()
}

/// The descendants of a process, parents first and zombies included, without the processes in
/// `except` and theirs.
pub fn descendants_of(ancestor: Pid, except: &[Pid]) -> Vec<Pid> {
    let pids = all().filter(|pid| !except.contains(pid));
    let mut others: Vec<_> = pids.filter_map(|pid| Some((pid, stat(pid)?.parent))).collect();
    let (mut found, mut next) = (vec![ancestor], 0);
    while let Some(current) = found.get(next).map(|pid| pid.as_raw_pid()) {
        found.extend(others.extract_if(.., |(_, parent)| *parent == current).map(|(pid, _)| pid));
        next += 1;
    }
    found.split_off(1)
}

pub(crate) fn all() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

/// A file of the process in `/proc`; empty if the process is gone.
pub fn read(pid: Pid, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into()
}

pub fn parent_of(process: Pid) -> Pid {
    Pid::from_raw(stat(process).expect("it runs").parent).expect("it has a parent")
}

pub fn is_running(process: Pid) -> bool {
    stat(process).is_some_and(|stat| !stat.is_zombie)
}

/// Whether a signal has stopped all threads of the process.
pub fn is_stopped(process: Pid) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{process}/task")).expect("it runs").flatten();
    threads.all(|thread| {
        fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T "))
    })
}

/// Whether the process is blocked in a FUSE request.
pub fn is_blocked_in_fuse(process: &Child) -> bool {
    let function = wait_channel(process);
    function.contains("request_wait_answer") || function.contains("fuse")
}

/// Whether the process is blocked on a Unix socket.
pub fn is_blocked_on_socket(process: &Child) -> bool {
    wait_channel(process).contains("unix_stream")
}

fn wait_channel(process: &Child) -> String {
    read(Pid::from_child(process), "wchan")
}

struct Stat {
    is_zombie: bool,
    parent: i32,
    group: u32,
}

fn stat(pid: impl std::fmt::Display) -> Option<Stat> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let is_zombie = fields.next()? == "Z";
    let (parent, group) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    // The state is that of the first thread. Another may still keep the files open.
    let is_last_thread = fields.nth(14)?.parse::<u32>().ok()? <= 1;
    Some(Stat { is_zombie: is_zombie && is_last_thread, parent, group })
}

//! Processes, as `/proc` shows them.

use std::fs;

/// The pids of all visible processes.
pub fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// A line of `/proc/ID/status`, by its name with the colon. Unlike `stat`, this file can be read
/// while its process is stuck in `exec`.
pub fn status_field(id: impl std::fmt::Display, name: &str) -> Option<String> {
    let status = fs::read(format!("/proc/{id}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    Some(status.lines().find_map(|line| line.strip_prefix(name))?.trim().to_owned())
}

/// The process of a thread.
pub fn process_of(thread: u32) -> Option<u32> {
    status_field(thread, "Tgid:")?.parse().ok()
}

/// The parent of a process.
pub fn parent_of(pid: u32) -> Option<u32> {
    status_field(pid, "PPid:")?.parse().ok()
}

/// Whether root or this process's user has started a process. The name, arguments and locks of any
/// other prove nothing. The real user counts, since a setuid program has those from its caller.
pub fn is_trusted_process(pid: u32) -> bool {
    let real = status_field(pid, "Uid:").and_then(|ids| ids.split('\t').next()?.parse().ok());
    real.is_some_and(|user: u32| user == 0 || user == rustix::process::getuid().as_raw())
}

/// Whether a process is gone, has given up its memory, or was killed.
pub fn is_exiting(pid: i32) -> bool {
    let is_killed = |name| {
        let pending = status_field(pid, name).and_then(|mask| u128::from_str_radix(&mask, 16).ok());
        pending.is_some_and(|signals| signals & 1 << (libc::SIGKILL - 1) != 0)
    };
    status_field(pid, "VmSize:").is_none() || is_killed("ShdPnd:") || is_killed("SigPnd:")
}

/// The name of a process; `None` if it has exited.
pub fn process_name(pid: u64) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim_end().to_owned()).filter(|name| !name.is_empty())
}

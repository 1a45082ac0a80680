//! Processes, as `/proc` shows them.

use std::{fs, io};

/// The pids of all visible processes.
pub fn processes() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// A line of `/proc/ID/status`, by its name with the colon. Unlike `stat`, this file can be read
/// while its process is stuck in `exec`.
pub fn status_field(id: impl std::fmt::Display, name: &str) -> Option<String> {
    try_status_field(id, name).ok()?
}

fn try_status_field(id: impl std::fmt::Display, name: &str) -> io::Result<Option<String>> {
    let status = fs::read(format!("/proc/{id}/status"))?;
    let status = String::from_utf8_lossy(&status);
    Ok(status.lines().find_map(|line| line.strip_prefix(name)).map(|value| value.trim().to_owned()))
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
    try_is_trusted_process(pid).unwrap_or(false)
}

/// Like [`is_trusted_process`], for a caller that must not overlook a trusted process.
pub fn try_is_trusted_process(pid: u32) -> io::Result<bool> {
    let real = try_status_field(pid, "Uid:")?.and_then(|ids| ids.split('\t').next()?.parse().ok());
    Ok(real.is_some_and(|user: u32| user == 0 || user == rustix::process::getuid().as_raw()))
}

/// Whether a process is gone, has given up its memory, or was killed.
pub fn is_exiting(pid: i32) -> bool {
    status_field(pid, "VmSize:").is_none() || is_killed(pid)
}

/// Whether a process or one of its threads has got SIGKILL, and is not gone yet.
pub fn is_killed(pid: i32) -> bool {
    ["ShdPnd:", "SigPnd:"].into_iter().any(|name| {
        let pending = status_field(pid, name).and_then(|mask| u128::from_str_radix(&mask, 16).ok());
        pending.is_some_and(|signals| signals & 1 << (libc::SIGKILL - 1) != 0)
    })
}

/// Whether a process is known to be exiting, and is not gone yet. A thread that waits for its
/// storage keeps it so, with all its files open.
pub fn is_dying(pid: i32) -> bool {
    /// `PF_EXITING` and `PF_SIGNALED`.
    const DYING: u32 = 0x4 | 0x400;
    let flags = stat_fields(&pid.to_string()).and_then(|fields| fields.get(6)?.parse::<u32>().ok());
    flags.is_some_and(|flags| flags & DYING != 0) || is_killed(pid)
}

/// The ID of the process with this identity, if it still exists.
pub fn process_with(identity: &str) -> Option<i32> {
    let pid = identity.split(' ').nth(2)?;
    let (_, start) = state_and_start(pid)?;
    let (boot, namespace) = boot_and_namespace();
    pid.parse().ok().filter(|_| identity == format!("{boot} {namespace} {pid} {start}"))
}

/// The name of a process; `None` if it has exited.
pub fn process_name(pid: u64) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim_end().to_owned()).filter(|name| !name.is_empty())
}

/// The state and the start time of a process.
fn state_and_start(pid: &str) -> Option<(String, String)> {
    let mut fields = stat_fields(pid)?.into_iter();
    Some((fields.next()?, fields.nth(18)?))
}

/// The fields of `/proc/ID/stat` from the state on.
fn stat_fields(pid: &str) -> Option<Vec<String>> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    Some(stat.rsplit_once(") ")?.1.split(' ').map(String::from).collect())
}

/// This boot of the machine, and the PID namespace of this process.
fn boot_and_namespace() -> (String, String) {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let namespace = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    (boot.trim().into(), namespace.to_string_lossy().into())
}

/// A name of this process that no other has, on any machine.
pub fn own_identity() -> String {
    let (boot, namespace) = boot_and_namespace();
    let (_, start) = state_and_start("self").unwrap_or_default();
    format!("{boot} {namespace} {} {start}", std::process::id())
}

/// Whether the process of this machine with this identity is known to have ended. May block.
pub fn has_ended(identity: &str) -> bool {
    let [boot, namespace, pid, start] = Vec::from_iter(identity.split(' '))[..] else {
        return true;
    };
    let (own_boot, own_namespace) = boot_and_namespace();
    if boot != own_boot || namespace != own_namespace {
        return boot != own_boot;
    }
    // `/proc` may hide the processes of other users.
    let is_free = || {
        let pid = pid.parse().ok().and_then(rustix::process::Pid::from_raw);
        pid.is_none_or(|pid| {
            rustix::process::test_kill_process(pid) == Err(rustix::io::Errno::SRCH)
        })
    };
    state_and_start(pid).map_or_else(is_free, |(state, found)| state == "Z" || found != start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_ended_after_a_reboot_or_if_another_has_its_id() {
        let own = own_identity();
        let foreign = own.replace("pid:", "other:");
        let all = [own.clone(), format!("{own}0"), format!("0{own}"), format!("{foreign}0")];
        assert_eq!(all.map(|identity| has_ended(&identity)), [false, true, true, false]);
    }

    #[test]
    fn a_process_is_dying_only_between_its_end_and_its_removal() {
        let own = std::process::id().cast_signed();
        assert_eq!(process_with(&own_identity()), Some(own));
        assert_eq!(process_with(&format!("{}0", own_identity())), None);
        assert!(!is_dying(own));
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let pid = child.id().cast_signed();
        lunfs_harness::wait_until("its end", || is_dying(pid));
        child.wait().unwrap();
        assert!(!is_dying(pid));
    }
}

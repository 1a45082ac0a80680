//! The identity of a daemon, by which other processes on this machine find, verify and kill it.
//!
//! A machine is identified by its machine id and hardware id together: clones of one template share
//! the former, and some boards the latter. Without a hardware id each boot counts as another
//! machine, since nothing then proves that an earlier boot is over.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

use lunfs_core::Identity;
use lunfs_sys::{HostError, Result, random_bytes};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use siphasher::sip128::SipHasher24;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const MACHINE_ID: &str = "/etc/machine-id";
/// Sources of the hardware id: DMI, device tree, Xen.
const HARDWARE: [&str; 3] = [
    "/sys/class/dmi/id/product_uuid",
    "/sys/firmware/devicetree/base/serial-number",
    "/sys/hypervisor/uuid",
];
/// Placeholder UUIDs that vendors leave in the firmware.
const PLACEHOLDER_IDS: [&str; 3] = [
    "03000200-0400-0500-0006-000700080009",
    "00020003-0004-0005-0006-000700080009",
    "12345678-1234-5678-90ab-cddeefaabbcc",
];

/// The identity of this process; `run` is new at each call.
pub fn identity(has_parent: bool) -> Result<Identity> {
    let pid = std::process::id();
    let path = format!("/proc/{pid}/stat");
    let start = process_start(pid).map_err(|e| HostError::io(format!("cannot read {path}"), e))?;
    let boot = boot_id()?;
    let id = fs::read_to_string(MACHINE_ID).unwrap_or_default();
    Ok(Identity {
        run: lunfs_format::Heartbeat::new_run(random_bytes()),
        boot,
        machine: machine(&id, &hardware(), boot),
        pid,
        pid_start: start.ok_or_else(|| HostError::new(format!("{path} has no start time")))?,
        pid_namespace: pid_namespace()?,
        has_parent,
    })
}

/// Start time of a process in clock ticks since boot; `None` if it cannot be parsed.
pub(crate) fn process_start(pid: u32) -> std::io::Result<Option<u64>> {
    Ok(parse_start_time(&read_proc(pid, "stat")?))
}

/// A pidfd of the process with this ID and start time. `None`: it has exited, even if it is not
/// reaped yet, or if another process or a thread has its ID now. An error proves nothing.
///
/// The start time is read after the pidfd is opened. If the ID was reused before that, the time
/// differs; if later, the pidfd still refers to the old process.
pub(crate) fn open_process(pid: u32, start: u64) -> std::io::Result<Option<OwnedFd>> {
    let Some(id) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return Ok(None) };
    let process = match pidfd_open(id, PidfdFlags::empty()) {
        // The ID of a thread gives ENOENT, or EINVAL on older kernels.
        Err(Errno::SRCH | Errno::NOENT | Errno::INVAL) => return Ok(None),
        process => process?,
    };
    let found = match process_start(pid) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => return Ok(None),
        found => found?,
    };
    // A pidfd becomes readable when the last thread of its process has exited.
    let mut polled = [PollFd::new(&process, PollFlags::IN)];
    let has_exited = poll(&mut polled, Some(&Timespec::default())) == Ok(1);
    Ok((found == Some(start) && !has_exited).then_some(process))
}

/// The process of a thread; `None` if it cannot be parsed.
pub(crate) fn thread_group(thread: u32) -> std::io::Result<Option<u32>> {
    let status = read_proc(thread, "status")?;
    Ok(status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok()))
}

/// The kernel cuts the name of a process after 15 bytes, even within a character.
fn read_proc(id: u32, file: &str) -> std::io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/{id}/{file}"))?).into_owned())
}

/// Field 22. The name in field 2 may contain spaces and parentheses, so count from its end.
fn parse_start_time(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_ascii_whitespace().nth(19)?.parse().ok()
}

/// Random, and new at each boot. It is read once, so it cannot fail in a daemon that has joined.
pub(crate) fn boot_id() -> Result<[u8; 16]> {
    static KNOWN: OnceLock<[u8; 16]> = OnceLock::new();
    if let Some(id) = KNOWN.get() {
        return Ok(*id);
    }
    let text = fs::read_to_string(BOOT_ID)
        .map_err(|e| HostError::io(format!("cannot read {BOOT_ID}"), e))?;
    let id =
        hex16(&text).ok_or_else(|| HostError::new(format!("{BOOT_ID} is not an id: {text:?}")))?;
    Ok(*KNOWN.get_or_init(|| id))
}

/// The hardware id; empty if there is no unique one.
fn hardware() -> String {
    let names = HARDWARE.iter().filter_map(|path| fs::read_to_string(path).ok());
    let names = names.map(|name| name.trim_matches(['\0', '\n', ' ']).to_lowercase());
    // Reject ids that repeat a single digit.
    let is_unique = |name: &String| {
        let mut digits = name.bytes().filter(|digit| *digit != b'-');
        let first = digits.next();
        digits.any(|digit| Some(digit) != first) && !PLACEHOLDER_IDS.contains(&name.as_str())
    };
    names.into_iter().find(is_unique).unwrap_or_default()
}

/// Derives the machine identity. Falls back to the boot id if either id is missing.
fn machine(id: &str, hardware: &str, boot: [u8; 16]) -> [u8; 16] {
    match machine_id(id).filter(|_| !hardware.is_empty()) {
        Some(id) => SipHasher24::new_with_key(&id).hash(hardware.as_bytes()).as_bytes(),
        None => boot,
    }
}

fn machine_id(text: &str) -> Option<[u8; 16]> {
    hex16(text).filter(|id| *id != [0; 16])
}

/// 32 hexadecimal digits, hyphens ignored.
fn hex16(text: &str) -> Option<[u8; 16]> {
    let digits: Vec<u8> = text.trim().bytes().filter(|byte| *byte != b'-').collect();
    let digits = std::str::from_utf8(&digits).ok().filter(|d| d.len() == 32)?;
    u128::from_str_radix(digits, 16).ok().map(u128::to_be_bytes)
}

fn pid_namespace() -> Result<u64> {
    let path = "/proc/self/ns/pid";
    fs::metadata(path).map(|m| m.ino()).map_err(|e| HostError::io(format!("cannot stat {path}"), e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_an_identity() {
        let (one, two) = (identity(false).unwrap(), identity(true).unwrap());
        assert_ne!(one.run, two.run, "each mount is a new run");
        assert_eq!((one.boot, one.machine, one.pid), (two.boot, two.machine, two.pid));
        assert!(one.pid_start > 0 && one.pid_namespace > 0 && one.boot != [0; 16]);
        assert!(two.has_parent && !one.has_parent);
    }

    #[test]
    fn a_process_name_may_look_like_fields() {
        let fields: Vec<String> = (4..=52).map(|n| n.to_string()).collect();
        let stat = format!("77 (a) S (b c) S {}", fields.join(" "));
        assert_eq!(parse_start_time(&stat), Some(22));
        assert_eq!(parse_start_time("77 (cut off"), None);
    }

    /// A VM with such a name was an anonymous client, whose redo log no daemon replayed.
    #[test]
    fn a_process_name_may_end_within_a_character() {
        let renamed = || {
            fs::write("/proc/thread-self/comm", b"gesch\xc3").unwrap();
            let link = fs::read_link("/proc/thread-self").unwrap();
            let thread = link.file_name().unwrap().to_str().unwrap().parse().unwrap();
            assert!(process_start(thread).unwrap().is_some());
            assert_eq!(thread_group(thread).unwrap(), Some(std::process::id()));
        };
        std::thread::spawn(renamed).join().unwrap();
    }

    /// Without it a guest had no identity, and was admitted after another had used its disk.
    #[test]
    fn the_boot_id_stays_known_without_descriptors() {
        let id = boot_id().unwrap();
        assert_eq!(crate::scratch::without_descriptors(boot_id).unwrap(), id);
    }

    #[test]
    fn ids_are_read_with_and_without_hyphens() {
        let id = hex16("00112233-4455-6677-8899-aabbccddeeff\n").unwrap();
        assert_eq!(id[..3], [0x00, 0x11, 0x22]);
        assert_eq!(hex16("00112233445566778899aabbccddeeff"), Some(id));
        assert_eq!(hex16("0011"), None);
        assert_eq!(machine("", "board", id), id, "no machine id: each boot is another machine");
        assert_eq!(machine("uninitialized\n", "board", id), id);
    }

    /// Of two machines cloned from one template, one mistook the other for its own earlier boot.
    #[test]
    fn clones_with_one_machine_id_are_two_machines() {
        let (id, boot) = ("00112233445566778899aabbccddeeff", [9; 16]);
        let (one, other) = (machine(id, "board-1", boot), machine(id, "board-2", boot));
        assert_ne!(one, other);
        assert_eq!(one, machine(id, "board-1", [8; 16]), "a reboot changes nothing");
        assert_eq!(machine(id, "", boot), boot, "no hardware id: use the boot id");
        // The value on the LUN reveals no machine id, and cannot be correlated across volumes.
        let on = |volume| {
            let host = Identity { machine: one, ..Identity::default() };
            host.machine_on(lunfs_format::VolumeId([volume; 16]))
        };
        assert_ne!(on(1), on(2));
        assert!(on(1) != one && Some(on(1)) != hex16(id));
    }
}

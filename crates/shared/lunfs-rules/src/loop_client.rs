//! A loop device as the client of an export. It has no process, so locks, tokens and redo logs give
//! it a number above those of all processes, by which every host can name it.

/// That of `/dev/loop0`. Linux has at most 2^22 process IDs, and 2^20 loop devices.
const FIRST_PID: u32 = 1 << 30;
const DEVICES_MAX: u32 = 1 << 20;

/// What stands for the process ID of the loop device with this number.
pub fn pid_of(device: u32) -> Option<u32> {
    (device < DEVICES_MAX).then(|| FIRST_PID + device)
}

/// The number of the loop device that has this ID; `None` for a process.
pub fn device_of(pid: u64) -> Option<u32> {
    let device = u32::try_from(pid).ok()?.checked_sub(FIRST_PID)?;
    (device < DEVICES_MAX).then_some(device)
}

/// Names a process or a loop device in a message.
pub fn label(pid: u64) -> String {
    match device_of(pid) {
        Some(device) => format!("the loop device /dev/loop{device}"),
        None => format!("process {pid}"),
    }
}

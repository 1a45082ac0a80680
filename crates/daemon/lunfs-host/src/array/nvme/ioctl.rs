//! Sends one command to a namespace with NVMe's passthrough ioctls.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use super::command::{Entry, IDENTIFY};
use super::status::outcome;
use crate::array::node::Node;
use crate::array::outcome::Outcome;
use crate::array::protocol::{Command, Transfer, Transport};

const NVME_IOCTL_ADMIN_CMD: libc::Ioctl = libc::_IOWR::<Passthrough>(b'N' as u32, 0x41);
const NVME_IOCTL_IO_CMD: libc::Ioctl = libc::_IOWR::<Passthrough>(b'N' as u32, 0x43);

/// `struct nvme_passthru_cmd` of `<linux/nvme_ioctl.h>`.
#[repr(C)]
#[derive(Default)]
struct Passthrough {
    opcode: u8,
    flags: u8,
    reserved: u16,
    nsid: u32,
    cdw2_and_3: [u32; 2],
    metadata: u64,
    addr: u64,
    metadata_len: u32,
    data_len: u32,
    cdw10_to_12: [u32; 3],
    cdw13_to_15: [u32; 3],
    timeout_ms: u32,
    result: u32,
}

/// A namespace, such as /dev/nvme0n1.
pub struct Namespace(Node);

impl Namespace {
    pub fn new(node: PathBuf) -> Namespace {
        Namespace(Node::new(node))
    }
}

impl Transport for Namespace {
    fn execute(&self, command: &Command) -> Outcome {
        let Some(Entry { opcode, nsid, dwords }) = Entry::of(command) else {
            return Outcome::Unsupported("not an NVMe command".into());
        };
        let file = match self.0.file() {
            Ok(file) => file,
            Err(e) => return Outcome::Rejected(format!("cannot open it: {e}")),
        };
        let mut data = match &command.transfer {
            Transfer::None => Vec::new(),
            Transfer::In(len) => vec![0; *len],
            Transfer::Out(data) => data.clone(),
        };
        let mut passthrough = Passthrough {
            opcode,
            nsid,
            addr: if data.is_empty() { 0 } else { data.as_mut_ptr() as u64 },
            data_len: u32::try_from(data.len()).expect("a few MiB at most"),
            cdw10_to_12: dwords,
            timeout_ms: u32::try_from(command.timeout.as_millis()).expect("less than a minute"),
            ..Passthrough::default()
        };
        let request = if opcode == IDENTIFY { NVME_IOCTL_ADMIN_CMD } else { NVME_IOCTL_IO_CMD };
        // SAFETY: the command names one live buffer with its length. The kernel accesses it only
        // until the call returns, which no signal can hasten.
        match u32::try_from(unsafe { libc::ioctl(file.as_raw_fd(), request, &raw mut passthrough) })
        {
            Ok(status) => outcome(status, data),
            Err(_) => ioctl_failed(&io::Error::last_os_error()),
        }
    }
}

fn ioctl_failed(error: &io::Error) -> Outcome {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            Outcome::Unsupported("this process may not send NVMe commands (CAP_SYS_ADMIN)".into())
        }
        Some(libc::EWOULDBLOCK) => Outcome::Rejected("no controller serves the namespace".into()),
        // No request was allocated.
        Some(libc::ENODEV | libc::ENXIO | libc::ENOMEM) => Outcome::Rejected(error.to_string()),
        Some(libc::EINTR) => Outcome::InDoubt("its controller was lost".into()),
        _ => Outcome::InDoubt(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_has_the_layout_of_the_kernel() {
        assert_eq!(size_of::<Passthrough>(), 72);
        assert_eq!(std::mem::offset_of!(Passthrough, cdw10_to_12), 40);
    }
}

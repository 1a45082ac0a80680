//! Sends one command to one path device with the `SG_IO` ioctl.

use std::ffi::{c_int, c_uint, c_void};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use super::sense::Response;
use crate::array::node::Node;
use crate::array::outcome::Outcome;
use crate::array::protocol::{Command, Transfer, Transport};

const SG_IO: libc::Ioctl = 0x2285;
const SG_DXFER_NONE: c_int = -1;
const SG_DXFER_TO_DEV: c_int = -2;
const SG_DXFER_FROM_DEV: c_int = -3;
/// The bits of `driver_status` that report an error rather than the presence of sense data.
const DRIVER_ERRORS: u16 = 0x07;

/// `struct sg_io_hdr` of `<scsi/sg.h>`.
#[repr(C)]
struct SgIoHeader {
    interface_id: c_int,
    dxfer_direction: c_int,
    cmd_len: u8,
    mx_sb_len: u8,
    iovec_count: u16,
    dxfer_len: c_uint,
    dxferp: *mut c_void,
    cmdp: *const u8,
    sbp: *mut u8,
    timeout: c_uint,
    flags: c_uint,
    pack_id: c_int,
    usr_ptr: *mut c_void,
    status: u8,
    masked_status: u8,
    msg_status: u8,
    sb_len_wr: u8,
    host_status: u16,
    driver_status: u16,
    resid: c_int,
    duration: c_uint,
    info: c_uint,
}

/// A SCSI disk, such as /dev/sda.
pub struct SgDevice(Node);

impl SgDevice {
    pub fn new(node: PathBuf) -> SgDevice {
        SgDevice(Node::new(node))
    }
}

impl Transport for SgDevice {
    fn execute(&self, command: &Command) -> Outcome {
        let file = match self.0.file() {
            Ok(file) => file,
            Err(e) => return Outcome::Rejected(format!("cannot open it: {e}")),
        };
        let (direction, mut data) = match &command.transfer {
            Transfer::None => (SG_DXFER_NONE, Vec::new()),
            Transfer::In(len) => (SG_DXFER_FROM_DEV, vec![0; *len]),
            Transfer::Out(data) => (SG_DXFER_TO_DEV, data.clone()),
        };
        let mut sense = vec![0; 64];
        let mut header = SgIoHeader {
            interface_id: c_int::from(b'S'),
            dxfer_direction: direction,
            cmd_len: u8::try_from(command.bytes.len()).expect("at most 16 bytes"),
            mx_sb_len: u8::try_from(sense.len()).expect("64 bytes"),
            dxfer_len: c_uint::try_from(data.len()).expect("at most 64 KiB"),
            dxferp: data.as_mut_ptr().cast(),
            cmdp: command.bytes.as_ptr(),
            sbp: sense.as_mut_ptr(),
            timeout: c_uint::try_from(command.timeout.as_millis()).expect("less than a minute"),
            // SAFETY: zero is a valid value of integers and raw pointers.
            ..unsafe { std::mem::zeroed() }
        };
        // SAFETY: the header names three live buffers with their lengths. The kernel accesses them
        // only until the call returns, which no signal can hasten.
        if unsafe { libc::ioctl(file.as_raw_fd(), SG_IO, &raw mut header) } < 0 {
            return ioctl_failed(&io::Error::last_os_error());
        }
        sense.truncate(header.sb_len_wr.into());
        data.truncate(data.len().saturating_sub(usize::try_from(header.resid).unwrap_or(0)));
        let host_status = header.host_status | (header.driver_status & DRIVER_ERRORS) << 8;
        Outcome::of(Response { status: header.status, host_status, sense, data })
    }
}

fn ioctl_failed(error: &io::Error) -> Outcome {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            Outcome::Unsupported("this process may not send SCSI commands (CAP_SYS_RAWIO)".into())
        }
        // The device is offline, removed or in error recovery, or no request was allocated.
        Some(libc::ENODEV | libc::ENXIO | libc::ENOMEM) => Outcome::Rejected(error.to_string()),
        _ => Outcome::InDoubt(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_pointer_width = "64")]
    fn the_header_has_the_layout_of_the_kernel() {
        assert_eq!(size_of::<SgIoHeader>(), 88);
        assert_eq!(std::mem::offset_of!(SgIoHeader, status), 64);
    }
}

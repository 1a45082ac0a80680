//! Sorts SCSI's status and sense data into outcomes. No I/O.

use crate::array::outcome::Outcome;

const GOOD: u8 = 0x00;
const CHECK_CONDITION: u8 = 0x02;
const BUSY: u8 = 0x08;
const RESERVATION_CONFLICT: u8 = 0x18;
const TASK_SET_FULL: u8 = 0x28;

const RECOVERED_ERROR: u8 = 0x1;
const NOT_READY: u8 = 0x2;
const MEDIUM_ERROR: u8 = 0x3;
const HARDWARE_ERROR: u8 = 0x4;
const ILLEGAL_REQUEST: u8 = 0x5;
const UNIT_ATTENTION: u8 = 0x6;
const DATA_PROTECT: u8 = 0x7;
const COPY_ABORTED: u8 = 0xa;
const MISCOMPARE: u8 = 0xe;

/// Additional sense codes.
const UNIT_NOT_READY: u8 = 0x04;
const NO_SUCH_UNIT: u8 = 0x25;
/// The same with their qualifiers.
const POOL_FULL: [u8; 2] = [0x27, 0x07];
const NO_ROOM_TO_REGISTER: [u8; 2] = [0x55, 0x04];

/// What the kernel reports for a command that it has accepted.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// The array's status byte.
    pub status: u8,
    /// Not zero: the kernel or the adapter ended the command.
    pub host_status: u16,
    pub sense: Vec<u8>,
    pub data: Vec<u8>,
}

impl Outcome {
    /// Classifies a SCSI response.
    pub(crate) fn of(response: Response) -> Outcome {
        let Response { status, host_status, sense, data } = response;
        let sense = sense_code(&sense);
        let text = |what: &str| match sense {
            Some([key, asc, ascq]) => format!("{what} (sense {key:x}/{asc:02x}/{ascq:02x})"),
            None => format!("{what} (status {status:#04x}, host status {host_status:#04x})"),
        };
        let code @ [asc, _] = sense.map_or([0, 0], |[_, asc, ascq]| [asc, ascq]);
        // Before Linux 6.1, a conflict and some sense keys also set the host status.
        match (status, sense.map(|[key, ..]| key)) {
            (GOOD, None) if host_status == 0 => Outcome::Good(data),
            (CHECK_CONDITION, Some(RECOVERED_ERROR)) if host_status == 0 => Outcome::Good(data),
            (RESERVATION_CONFLICT, _) => Outcome::Conflict,
            (BUSY | TASK_SET_FULL, _) => Outcome::Again(text("the array is busy")),
            (CHECK_CONDITION, Some(MISCOMPARE)) => Outcome::Miscompare,
            (CHECK_CONDITION, Some(UNIT_ATTENTION)) => Outcome::Attention(code),
            (CHECK_CONDITION, Some(ILLEGAL_REQUEST)) if asc == NO_SUCH_UNIT => {
                Outcome::Gone(text("the LUN is not mapped to this port"))
            }
            (CHECK_CONDITION, Some(ILLEGAL_REQUEST)) if code == NO_ROOM_TO_REGISTER => {
                let full = text("the array's table of registrations is full");
                Outcome::Unsupported(format!(
                    "{full}; use fewer paths, as with `multipathd del path` for this one"
                ))
            }
            (CHECK_CONDITION, Some(DATA_PROTECT)) if code == POOL_FULL => {
                Outcome::PoolFull(text("no space for a thin LUN"))
            }
            (CHECK_CONDITION, Some(ILLEGAL_REQUEST)) => Outcome::Unsupported(text("not supported")),
            (CHECK_CONDITION, Some(NOT_READY)) if asc == UNIT_NOT_READY => {
                Outcome::Rejected(text("not ready"))
            }
            // LIO reports errors of its own storage as "not ready".
            (CHECK_CONDITION, Some(NOT_READY | MEDIUM_ERROR | HARDWARE_ERROR)) => {
                Outcome::StorageError(text("storage error"))
            }
            (CHECK_CONDITION, Some(DATA_PROTECT)) => Outcome::Rejected(text("write-protected")),
            // Parts of it may be done, but it has ended, and its caller writes the range.
            (CHECK_CONDITION, Some(COPY_ABORTED)) => Outcome::Unsupported(text("copy aborted")),
            _ if host_status != 0 => Outcome::InDoubt(text("timeout or transport error")),
            _ => Outcome::InDoubt(text("failed")),
        }
    }
}

/// Sense key, code and qualifier of a current error. A deferred error is about an earlier command.
fn sense_code(sense: &[u8]) -> Option<[u8; 3]> {
    let byte = |at: usize| sense.get(at).copied().unwrap_or(0);
    match sense.first()? & 0x7f {
        0x70 => Some([byte(2) & 0xf, byte(12), byte(13)]),
        0x72 => Some([byte(1) & 0xf, byte(2), byte(3)]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(status: u8, host_status: u16, sense: &[u8]) -> &'static str {
        let response = Response { status, host_status, sense: sense.to_vec(), data: Vec::new() };
        match Outcome::of(response) {
            Outcome::Good(_) => "done",
            Outcome::Miscompare => "miscompare",
            Outcome::StorageError(_) | Outcome::InDoubt(_) => "in doubt",
            Outcome::Conflict => "refused",
            Outcome::Again(_) | Outcome::Attention(_) => "again",
            Outcome::Unsupported(_) | Outcome::Rejected(_) => "never done",
            Outcome::Gone(_) => "gone",
            Outcome::PoolFull(_) => "pool full",
        }
    }

    #[test]
    fn only_a_rejection_by_the_array_is_never_done() {
        for (status, host_status, expected) in [
            (GOOD, 0, "done"),
            (GOOD, 0x03, "in doubt"),
            (GOOD, 0x0e, "in doubt"),
            (RESERVATION_CONFLICT, 0, "refused"),
            (RESERVATION_CONFLICT, 0x11, "refused"),
            (BUSY, 0, "again"),
            (TASK_SET_FULL, 0, "again"),
            (CHECK_CONDITION, 0, "in doubt"),
            (0x40, 0, "in doubt"),
        ] {
            assert_eq!(class(status, host_status, &[]), expected, "{status:#x}, {host_status:#x}");
        }
    }

    #[test]
    fn both_sense_formats_are_sorted_alike_and_deferred_errors_are_in_doubt() {
        for (key, expected) in [
            (RECOVERED_ERROR, "done"),
            (NOT_READY, "in doubt"),
            (MEDIUM_ERROR, "in doubt"),
            (HARDWARE_ERROR, "in doubt"),
            (ILLEGAL_REQUEST, "never done"),
            (UNIT_ATTENTION, "again"),
            (DATA_PROTECT, "never done"),
            (0xb, "in doubt"),
            (MISCOMPARE, "miscompare"),
        ] {
            assert_eq!(class(CHECK_CONDITION, 0, &[0xf0, 0, key]), expected, "fixed {key}");
            assert_eq!(class(CHECK_CONDITION, 0, &[0x72, key]), expected, "descriptor {key}");
            assert_eq!(class(CHECK_CONDITION, 0, &[0x71, 0, key]), "in doubt", "deferred {key}");
        }
        assert_eq!(class(CHECK_CONDITION, 0, &[0x72, NOT_READY, UNIT_NOT_READY]), "never done");
        assert_eq!(class(CHECK_CONDITION, 0, &[0x72, ILLEGAL_REQUEST, NO_SUCH_UNIT]), "gone");
        assert_eq!(class(CHECK_CONDITION, 0, &[0x72, DATA_PROTECT, 0x27, 7]), "pool full");
    }
}

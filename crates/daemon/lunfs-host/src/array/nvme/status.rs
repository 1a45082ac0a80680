//! Sorts NVMe's status codes into outcomes. No I/O.

use crate::array::outcome::Outcome;

/// The type and the code, without the flags for retries.
const CODE: u32 = 0x7ff;

/// Classifies the status of a completion.
pub fn outcome(status: u32, data: Vec<u8>) -> Outcome {
    let text = |what: &str| format!("{what} (status {:#05x})", status & CODE);
    match status & CODE {
        0x000 => Outcome::Good(data),
        0x083 => Outcome::Conflict,
        0x021 => Outcome::Again(text("the array is busy")),
        0x001 | 0x002 => Outcome::Unsupported(text("not supported")),
        0x018 => Outcome::Unsupported(text("the array does not accept the form of the host ID")),
        0x00b => Outcome::Gone(text("the namespace does not exist")),
        0x020 | 0x182 => Outcome::Rejected(text("write-protected")),
        0x080 => Outcome::Rejected(text("beyond the end of the namespace")),
        0x082 => Outcome::Rejected(text("not ready")),
        0x301..=0x303 => Outcome::Rejected(text("the controller does not serve the namespace")),
        0x006 => Outcome::InDoubt(text("internal error of the array")),
        0x081 => Outcome::PoolFull(text("capacity exceeded")),
        0x200..=0x2ff => Outcome::StorageError(text("storage error")),
        0x300..=0x3ff => Outcome::InDoubt(text("timeout or transport error")),
        _ => Outcome::InDoubt(text("failed")),
    }
}

#[cfg(test)]
mod tests {
    use lunfs_core::env::IoError;

    use super::*;

    #[test]
    fn only_a_rejection_by_the_array_is_never_done() {
        for (status, expected) in [
            (0x0000, "done"),
            (0x4083, "refused"),
            (0x4081, "pool full"),
            (0x400b, "never done"),
            (0x0303, "never done"),
            (0x0006, "in doubt"),
            (0x0007, "in doubt"),
            (0x4280, "in doubt"),
            (0x0370, "in doubt"),
            (0x0371, "in doubt"),
        ] {
            let class = match outcome(status, Vec::new()).data("") {
                Ok(_) => "done",
                Err(IoError::Refused(_)) => "refused",
                Err(IoError::PoolFull(_)) => "pool full",
                Err(IoError::Failed(_)) => "never done",
                Err(_) => "in doubt",
            };
            assert_eq!(class, expected, "{status:#x}");
        }
    }
}

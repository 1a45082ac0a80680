//! Decodes FUSE requests for extended attributes. Pure.

use rustix::io::Errno;

use super::codec::Decoder;
use super::request::{Operation, op};
use super::translate::xattr_mode;

const KILL_SGID: u32 = 1 << 0;

/// Returns `None` if the arguments are truncated.
pub fn xattr(opcode: u32, d: &mut Decoder<'_>) -> Option<Result<Operation, Errno>> {
    Some(Ok(match opcode {
        op::REMOVEXATTR => Operation::Removexattr { name: d.c_string()? },
        op::LISTXATTR => Operation::Listxattr { size: d.u32()? },
        op::GETXATTR => {
            let (size, _) = (d.u32()?, d.u32()?);
            Operation::Getxattr { name: d.c_string()?, size }
        }
        _ => {
            let (size, flags) = (usize::try_from(d.u32()?).ok()?, d.u32()?);
            // Kernels since 5.13 put eight more bytes in front of the name.
            let mut longer = *d;
            let mut keeps_set_gid = true;
            let (name, value) = match named_value(d, size) {
                Some(found) => found,
                None => {
                    keeps_set_gid = longer.u32()? & KILL_SGID == 0;
                    longer.u32()?;
                    named_value(&mut longer, size)?
                }
            };
            let set = |mode| Operation::Setxattr { name, value, mode, keeps_set_gid };
            return Some(xattr_mode(flags).map(set));
        }
    }))
}

/// Decodes the trailing name and value. Returns `None` unless they fill the request exactly.
fn named_value(d: &mut Decoder<'_>, size: usize) -> Option<(Vec<u8>, Vec<u8>)> {
    let (name, value) = (d.c_string()?, d.bytes(size)?.to_vec());
    (d.0.is_empty() && !name.is_empty()).then_some((name, value))
}

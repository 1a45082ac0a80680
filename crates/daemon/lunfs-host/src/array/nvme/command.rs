//! The NVMe commands that lunfs sends, as submission queue entries. No I/O.

use lunfs_core::env::ReservationType;
use lunfs_format::ReservationKey;

use crate::array::protocol::{Blocks, Command, PREEMPT_TIMEOUT, Preemption, Transfer};

/// The only admin command. No I/O command has its opcode.
pub const IDENTIFY: u8 = 0x06;
const FLUSH: u8 = 0x00;
const WRITE: u8 = 0x01;
const READ: u8 = 0x02;
const RESERVATION_REGISTER: u8 = 0x0d;
const RESERVATION_REPORT: u8 = 0x0e;
const RESERVATION_ACQUIRE: u8 = 0x11;

const FUA: u32 = 1 << 30;
const IGNORE_EXISTING_KEY: u32 = 1 << 3;
const PERSIST_THROUGH_POWER_LOSS: u32 = 0b11 << 30;
const PREEMPT: u32 = 1;
const PREEMPT_AND_ABORT: u32 = 2;
/// With host IDs of 128 bits, as every fabric has.
const EXTENDED_REPORT: u32 = 1;

/// The data structure that Identify returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Identify {
    Namespace = 0,
    Controller = 1,
    Descriptors = 3,
}

/// An action of Reservation Register.
#[derive(Clone, Copy, Debug)]
pub enum Register {
    New,
    Remove,
    /// Whatever the key is now.
    Replace,
    /// Replaces the key by itself.
    Same,
}

/// NVMe's code of a reservation type that lunfs uses.
pub fn type_code(kind: ReservationType) -> u8 {
    match kind {
        ReservationType::RegistrantsOnly => 3,
        ReservationType::AllRegistrants => 5,
        // Reserved, so the array rejects the command.
        ReservationType::Other(_) => 0,
    }
}

/// The fields of a submission queue entry that lunfs sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub opcode: u8,
    pub nsid: u32,
    /// Command dwords 10 to 12.
    pub dwords: [u32; 3],
}

impl Entry {
    fn command(self, name: &'static str, transfer: Transfer) -> Command {
        let mut bytes = [0; 64];
        bytes[0] = self.opcode;
        bytes[4..8].copy_from_slice(&self.nsid.to_le_bytes());
        bytes[40..52].copy_from_slice(self.dwords.map(u32::to_le_bytes).as_flattened());
        Command::new(name, &bytes, transfer)
    }

    /// `None`: it is not an NVMe command.
    pub fn of(command: &Command) -> Option<Entry> {
        let bytes: &[u8; 64] = command.bytes[..].try_into().ok()?;
        let dword = |index: usize| u32::from_le_bytes(bytes.as_chunks().0[index]);
        Some(Entry { opcode: bytes[0], nsid: dword(1), dwords: [10, 11, 12].map(dword) })
    }
}

/// The commands of one namespace.
#[derive(Clone, Copy)]
pub struct Commands {
    pub nsid: u32,
}

impl Commands {
    fn entry(self, opcode: u8, dwords: [u32; 3]) -> Entry {
        Entry { opcode, nsid: self.nsid, dwords }
    }

    pub fn identify(self, what: Identify) -> Command {
        let nsid = if what == Identify::Controller { 0 } else { self.nsid };
        let entry = Entry { opcode: IDENTIFY, nsid, dwords: [what as u32, 0, 0] };
        entry.command("Identify", Transfer::In(4096))
    }

    pub fn read(self, blocks: Blocks) -> Command {
        self.entry(READ, range(blocks, 0)).command("Read", Transfer::In(blocks.len)).on_medium()
    }

    pub fn write(self, blocks: Blocks, data: Vec<u8>, fua: bool) -> Command {
        let dwords = range(blocks, if fua { FUA } else { 0 });
        self.entry(WRITE, dwords).command("Write", Transfer::Out(data)).on_medium()
    }

    pub fn flush(self) -> Command {
        self.entry(FLUSH, [0; 3]).command("Flush", Transfer::None)
    }

    /// With room for `len` bytes.
    pub fn report(self, len: usize) -> Command {
        let entry = self.entry(RESERVATION_REPORT, [(len / 4 - 1) as u32, EXTENDED_REPORT, 0]);
        entry.command("Reservation Report", Transfer::In(len))
    }

    /// `persist`: the array is to keep all keys through a power loss.
    pub fn register(self, action: Register, key: ReservationKey, persist: bool) -> Command {
        let (action, current_and_new) = match action {
            Register::New => (0, [None, Some(key)]),
            Register::Remove => (1, [Some(key), None]),
            Register::Replace => (2 | IGNORE_EXISTING_KEY, [None, Some(key)]),
            Register::Same => (2, [Some(key); 2]),
        };
        let flags = if persist { PERSIST_THROUGH_POWER_LOSS } else { 0 };
        let entry = self.entry(RESERVATION_REGISTER, [action | flags, 0, 0]);
        entry.command("Reservation Register", keys(current_and_new))
    }

    pub fn acquire(self, key: ReservationKey, kind: ReservationType) -> Command {
        let entry = self.entry(RESERVATION_ACQUIRE, [u32::from(type_code(kind)) << 8, 0, 0]);
        entry.command("Reservation Acquire", keys([Some(key), None]))
    }

    pub fn preempt(self, Preemption { key, victim, kind }: Preemption, aborts: bool) -> Command {
        let (action, name) =
            if aborts { (PREEMPT_AND_ABORT, "Preempt and Abort") } else { (PREEMPT, "Preempt") };
        let entry =
            self.entry(RESERVATION_ACQUIRE, [action | u32::from(type_code(kind)) << 8, 0, 0]);
        let command = entry.command(name, keys([Some(key), victim]));
        Command { timeout: PREEMPT_TIMEOUT, may_end_halfway: true, ..command }
    }
}

/// The count starts at zero for one block.
fn range(blocks: Blocks, flags: u32) -> [u32; 3] {
    [blocks.lba as u32, (blocks.lba >> 32) as u32, u32::from(blocks.count - 1) | flags]
}

fn keys(keys: [Option<ReservationKey>; 2]) -> Transfer {
    Transfer::Out(keys.map(|key| ReservationKey::number(key).to_le_bytes()).concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_the_fields_of_the_specification() {
        let (commands, key) = (Commands { nsid: 7 }, ReservationKey::new(0x0102).unwrap());
        let (blocks, kind) =
            (Blocks::of((3 << 41) + 1024, 4096, 512), ReservationType::AllRegistrants);
        let preempt = commands.preempt(Preemption { key, victim: None, kind }, true);
        assert_eq!(preempt.transfer, Transfer::Out([&[2, 1][..], &[0; 14]].concat()));
        for (command, opcode, nsid, dwords) in [
            (commands.identify(Identify::Controller), 0x06, 0, [1, 0, 0]),
            (commands.identify(Identify::Descriptors), 0x06, 7, [3, 0, 0]),
            (commands.read(blocks), 0x02, 7, [2, 3, 7]),
            (commands.write(blocks, vec![0; 4096], true), 0x01, 7, [2, 3, 0x4000_0007]),
            (commands.report(4096), 0x0e, 7, [1023, 1, 0]),
            (commands.register(Register::New, key, true), 0x0d, 7, [0xc000_0000, 0, 0]),
            (commands.register(Register::Replace, key, false), 0x0d, 7, [0x0a, 0, 0]),
            (commands.acquire(key, ReservationType::RegistrantsOnly), 0x11, 7, [0x300, 0, 0]),
            (preempt, 0x11, 7, [0x502, 0, 0]),
        ] {
            assert_eq!(Entry::of(&command), Some(Entry { opcode, nsid, dwords }), "{command:?}");
        }
    }
}

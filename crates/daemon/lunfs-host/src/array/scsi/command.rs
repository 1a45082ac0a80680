//! The SCSI commands that lunfs sends (SPC-4, SBC-3). No I/O.

use lunfs_core::env::ReservationType;
use lunfs_format::ReservationKey;

use crate::array::protocol::{Blocks, Command, PREEMPT_TIMEOUT, Preemption, Transfer};

const FUA: u8 = 0x08;

/// A page of vital product data.
#[derive(Clone, Copy, Debug)]
pub enum VpdPage {
    DeviceIdentification = 0x83,
    BlockLimits = 0xb0,
}

/// A service action of PERSISTENT RESERVE IN.
#[derive(Clone, Copy, Debug)]
pub enum Query {
    Keys = 0,
    Reservation = 1,
    Capabilities = 2,
    FullStatus = 3,
}

/// The code of a reservation type.
pub fn type_code(kind: ReservationType) -> u8 {
    match kind {
        ReservationType::RegistrantsOnly => 5,
        ReservationType::AllRegistrants => 7,
        ReservationType::Other(code) => code,
    }
}

/// Vendor and product.
pub fn inquiry() -> Command {
    Command::new("INQUIRY", &[0x12, 0, 0, 0, 36, 0], Transfer::In(36))
}

pub fn vpd(page: VpdPage) -> Command {
    let len: u16 = match page {
        VpdPage::DeviceIdentification => 1024,
        VpdPage::BlockLimits => 64,
    };
    let [high, low] = len.to_be_bytes();
    Command::new("INQUIRY", &[0x12, 1, page as u8, high, low, 0], Transfer::In(len.into()))
}

/// The caching page without block descriptors.
pub fn mode_sense() -> Command {
    Command::new("MODE SENSE", &[0x5a, 0x08, 0x08, 0, 0, 0, 0, 0, 64, 0], Transfer::In(64))
}

pub fn test_unit_ready() -> Command {
    Command::new("TEST UNIT READY", &[0; 6], Transfer::None).on_medium()
}

pub fn read(blocks: Blocks) -> Command {
    block_command("READ", [0x88, 0], blocks.lba, blocks.count, Transfer::In(blocks.len))
}

pub fn write(blocks: Blocks, data: Vec<u8>, fua: bool) -> Command {
    let start = [0x8a, if fua { FUA } else { 0 }];
    block_command("WRITE", start, blocks.lba, blocks.count, Transfer::Out(data))
}

/// A write of no blocks. It changes nothing, but gets a pending unit attention.
pub fn empty_write(lba: u64) -> Command {
    block_command("WRITE", [0x8a, 0], lba, 0, Transfer::None)
}

/// Replaces one block.
pub fn compare_and_write(lba: u64, expect: &[u8], new: &[u8], fua: bool) -> Command {
    let start = [0x89, if fua { FUA } else { 0 }];
    block_command("COMPARE AND WRITE", start, lba, 1, Transfer::Out([expect, new].concat()))
}

/// Flushes the whole cache: some arrays reject a range.
pub fn synchronize_cache() -> Command {
    Command::new("SYNCHRONIZE CACHE", &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], Transfer::None)
}

/// PERSISTENT RESERVE IN, with room for `len` bytes.
pub fn query(query: Query, len: u16) -> Command {
    let [high, low] = len.to_be_bytes();
    let cdb = [0x5e, query as u8, 0, 0, 0, 0, 0, high, low, 0];
    Command::new("PERSISTENT RESERVE IN", &cdb, Transfer::In(len.into()))
}

/// Changes the key of the path from the first to the second; a conflict if it has another one.
/// `persist`: the array is to keep all keys through a power loss.
pub fn register(keys: [Option<ReservationKey>; 2], persist: bool) -> Command {
    reserve_out("REGISTER", [0, 0], keys, persist)
}

/// Sets the key of the path, whatever it had.
pub fn register_and_ignore(key: ReservationKey, persist: bool) -> Command {
    reserve_out("REGISTER AND IGNORE EXISTING KEY", [6, 0], [None, Some(key)], persist)
}

pub fn reserve(key: ReservationKey, kind: ReservationType) -> Command {
    reserve_out("RESERVE", [1, type_code(kind)], [Some(key), None], false)
}

pub fn preempt(Preemption { key, victim, kind }: Preemption) -> Command {
    reserve_out("PREEMPT", [4, type_code(kind)], [Some(key), victim], false)
}

pub fn preempt_and_abort(Preemption { key, victim, kind }: Preemption) -> Command {
    let command =
        reserve_out("PREEMPT AND ABORT", [5, type_code(kind)], [Some(key), victim], false);
    Command { timeout: PREEMPT_TIMEOUT, ..command }
}

fn block_command(
    name: &'static str,
    opcode_and_flags: [u8; 2],
    lba: u64,
    count: u16,
    transfer: Transfer,
) -> Command {
    let mut cdb = [0; 16];
    cdb[..2].copy_from_slice(&opcode_and_flags);
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[12..14].copy_from_slice(&count.to_be_bytes());
    Command::new(name, &cdb, transfer).on_medium()
}

/// PERSISTENT RESERVE OUT, with the reservation key and the service action key.
fn reserve_out(
    name: &'static str,
    [action, kind]: [u8; 2],
    keys: [Option<ReservationKey>; 2],
    persist: bool,
) -> Command {
    let mut parameters = keys.map(|key| ReservationKey::number(key).to_be_bytes()).concat();
    parameters.extend([0, 0, 0, 0, u8::from(persist), 0, 0, 0]);
    Command::new(name, &[0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0], Transfer::Out(parameters))
}

//! The SCSI commands that lunfs sends (SPC-4, SBC-3). No I/O.

use std::time::Duration;

use lunfs_core::env::ReservationType;
use lunfs_format::ReservationKey;

/// When the kernel aborts a command. It raises shorter timeouts to this value.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(7);
/// The same for PREEMPT AND ABORT, which waits for the victim's commands.
pub const PREEMPT_TIMEOUT: Duration = Duration::from_secs(45);

/// The data transfer of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    None,
    /// From the array, at most this many bytes.
    In(usize),
    /// To the array.
    Out(Vec<u8>),
}

/// A command descriptor block with its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The name in the standard, for messages.
    pub name: &'static str,
    pub cdb: Vec<u8>,
    pub transfer: Transfer,
    pub timeout: Duration,
}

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

impl Command {
    fn new(name: &'static str, cdb: &[u8], transfer: Transfer) -> Command {
        Command { name, cdb: cdb.to_vec(), transfer, timeout: KERNEL_TIMEOUT }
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

    /// The caching page without block descriptors. Only its header is used.
    pub fn mode_sense() -> Command {
        Command::new("MODE SENSE", &[0x5a, 0x08, 0x08, 0, 0, 0, 0, 0, 64, 0], Transfer::In(64))
    }

    /// Reads one block of `len` bytes.
    pub fn read(lba: u64, len: usize) -> Command {
        Command::new("READ", &block_cdb(0x88, 0, lba, 1), Transfer::In(len))
    }

    /// A write of no blocks. It changes nothing, but the array refuses it as it would a real one.
    pub fn empty_write(lba: u64) -> Command {
        Command::new("WRITE", &block_cdb(0x8a, 0, lba, 0), Transfer::None)
    }

    /// Replaces one block.
    pub fn compare_and_write(lba: u64, (expect, new): (&[u8], &[u8]), fua: bool) -> Command {
        let cdb = block_cdb(0x89, if fua { 0x08 } else { 0 }, lba, 1);
        Command::new("COMPARE AND WRITE", &cdb, Transfer::Out([expect, new].concat()))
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

    /// Changes the key of the path from `from` to `to`; a conflict if it has another one.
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

    pub fn preempt_and_abort(
        key: ReservationKey,
        victim: Option<ReservationKey>,
        kind: ReservationType,
    ) -> Command {
        let command =
            reserve_out("PREEMPT AND ABORT", [5, type_code(kind)], [Some(key), victim], false);
        Command { timeout: PREEMPT_TIMEOUT, ..command }
    }
}

fn block_cdb(opcode: u8, flags: u8, lba: u64, blocks: u8) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1], cdb[13]) = (opcode, flags, blocks);
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb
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

//! Builds commands.

pub const REGISTER: u8 = 0;
pub const RESERVE: u8 = 1;
pub const RELEASE: u8 = 2;
pub const CLEAR: u8 = 3;
pub const PREEMPT: u8 = 4;
pub const PREEMPT_AND_ABORT: u8 = 5;
pub const REGISTER_AND_IGNORE: u8 = 6;

pub const READ_KEYS: u8 = 0;
pub const READ_RESERVATION: u8 = 1;
pub const REPORT_CAPABILITIES: u8 = 2;
pub const READ_FULL_STATUS: u8 = 3;

/// A CDB and its data-out buffer.
#[derive(Clone)]
pub struct Command {
    pub cdb: Vec<u8>,
    pub data: Vec<u8>,
}

impl Command {
    pub fn fua(mut self) -> Self {
        self.cdb[1] |= 0x08;
        self
    }

    pub fn aptpl(self) -> Self {
        self.parameter_flags(0x01)
    }

    pub fn parameter_flags(mut self, flags: u8) -> Self {
        self.data[20] = flags;
        self
    }
}

pub fn plain(cdb: &[u8]) -> Command {
    Command { cdb: cdb.into(), data: Vec::new() }
}

pub fn test_unit_ready() -> Command {
    plain(&[0; 6])
}

pub fn inquiry(page: Option<u8>) -> Command {
    plain(&[0x12, page.is_some().into(), page.unwrap_or(0), 0, 255, 0])
}

pub fn with_extent(opcode: u8, lba: u64, blocks: usize) -> Command {
    plain(&[&[opcode, 0][..], &lba.to_be_bytes(), &(blocks as u32).to_be_bytes(), &[0, 0]].concat())
}

pub fn read(lba: u64, blocks: usize) -> Command {
    with_extent(0x88, lba, blocks)
}

pub fn write(lba: u64, data: &[u8]) -> Command {
    Command { data: data.into(), ..with_extent(0x8a, lba, data.len() / 512) }
}

/// Writes one block of `byte`.
pub fn write_block(lba: u64, byte: u8) -> Command {
    write(lba, &[byte; 512])
}

pub fn synchronize_cache(lba: u64, blocks: usize) -> Command {
    with_extent(0x91, lba, blocks)
}

pub fn compare_and_write(lba: u64, expected: &[u8], new: &[u8]) -> Command {
    Command { data: [expected, new].concat(), ..with_extent(0x89, lba, new.len() / 512) }
}

pub fn unmap(lba: u64, blocks: u32) -> Command {
    let header = [0, 22, 0, 16, 0, 0, 0, 0];
    let data = [&header[..], &lba.to_be_bytes(), &blocks.to_be_bytes(), &[0; 4]].concat();
    Command { data, ..plain(&[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0]) }
}

pub fn reserve_in(action: u8) -> Command {
    plain(&[0x5e, action, 0, 0, 0, 0, 0, 0x10, 0, 0])
}

pub fn reserve_out(action: u8, kind: u8, key: u64, service_action_key: u64) -> Command {
    let data = [key.to_be_bytes(), service_action_key.to_be_bytes(), [0; 8]].concat();
    Command { data, ..plain(&[0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0]) }
}

pub fn register(key: u64) -> Command {
    reserve_out(REGISTER_AND_IGNORE, 0, 0, key)
}

pub fn reserve(kind: u8, key: u64) -> Command {
    reserve_out(RESERVE, kind, key, 0)
}

//! The commands that address the medium (SBC-3): READ, WRITE, COMPARE AND WRITE and SYNCHRONIZE
//! CACHE. A refused command changes nothing.

use std::ops::Range;

use super::{DeviceServer, Outcome, TRANSFER_BYTES_MAX};
use crate::scsi::{Command, Completion, Sense, Status};

const PROTECT: u8 = 0xe0;
const DPO_AND_FUA: u8 = 0x18;

impl DeviceServer {
    pub(super) fn read(&mut self, command: &Command) -> Outcome {
        let lbas = self.transfer_range(command)?;
        if command.fua() {
            self.medium.write_back(lbas.clone()).map_err(|_| Sense::WRITE_ERROR)?;
        }
        Ok(self.medium.read(lbas).map_err(|_| Sense::UNRECOVERED_READ_ERROR)?)
    }

    pub(super) fn write(&mut self, command: &Command, data_out: &[u8]) -> Outcome {
        let lbas = self.transfer_range(command)?;
        let len = command.data_out_len(self.config.block_size) as usize;
        let data = data_out.get(..len).ok_or(Sense::INVALID_FIELD_IN_COMMAND_INFORMATION_UNIT)?;
        self.medium.write(lbas.start, data, command.fua()).map_err(|_| Sense::WRITE_ERROR)?;
        Ok(Vec::new())
    }

    /// Atomic because the device server executes one command at a time.
    pub(super) fn compare_and_write(&mut self, command: &Command, data_out: &[u8]) -> Outcome {
        if command.cdb[13] > self.config.compare_and_write_blocks
            || data_out.len() as u64 != command.data_out_len(self.config.block_size)
        {
            return Err(Sense::INVALID_FIELD_IN_CDB.into());
        }
        let lbas = self.transfer_range(command)?;
        let (expected, new) = data_out.split_at(data_out.len() / 2);
        let found = self.medium.read(lbas.clone()).map_err(|_| Sense::UNRECOVERED_READ_ERROR)?;
        if let Some(offset) = found.iter().zip(expected).position(|(a, b)| a != b) {
            let sense = Sense::MISCOMPARE_DURING_VERIFY.fixed_format(Some(offset as u32));
            return Err(Completion { sense, ..Status::CheckCondition.into() });
        }
        self.medium.write(lbas.start, new, command.fua()).map_err(|_| Sense::WRITE_ERROR)?;
        Ok(Vec::new())
    }

    pub(super) fn synchronize_cache(&mut self, command: &Command) -> Outcome {
        let mut lbas = self.range(command)?;
        if lbas.is_empty() {
            lbas.end = self.medium.blocks();
        }
        self.medium.write_back(lbas).map_err(|_| Sense::WRITE_ERROR)?;
        Ok(Vec::new())
    }

    fn transfer_range(&self, command: &Command) -> Result<Range<u64>, Sense> {
        let unsupported = if self.config.fua { PROTECT } else { PROTECT | DPO_AND_FUA };
        if command.cdb[1] & unsupported != 0 {
            return Err(Sense::INVALID_FIELD_IN_CDB);
        }
        let lbas = self.range(command)?;
        let bytes = (lbas.end - lbas.start) * u64::from(self.config.block_size);
        if bytes > u64::from(TRANSFER_BYTES_MAX) {
            return Err(Sense::INVALID_FIELD_IN_CDB);
        }
        Ok(lbas)
    }

    fn range(&self, command: &Command) -> Result<Range<u64>, Sense> {
        let (lba, blocks) = command.extent().expect("the command addresses the medium");
        let capacity = self.medium.blocks();
        if lba >= capacity || blocks > capacity - lba {
            return Err(Sense::LBA_OUT_OF_RANGE);
        }
        Ok(lba..lba + blocks)
    }
}

//! The commands that address the medium (SBC-3): READ, WRITE, COMPARE AND WRITE, UNMAP and
//! SYNCHRONIZE CACHE. A refused command changes nothing.

use std::ops::Range;

use super::{DeviceServer, Outcome, TRANSFER_BYTES_MAX};
use crate::Lie;
use crate::scsi::{Command, Completion, Sense, Status, big_endian};

const PROTECT: u8 = 0xe0;
const DPO_AND_FUA: u8 = 0x18;
/// The real limit of [`Lie::LimitsNotKept`].
const SHORT_TRANSFER_BYTES: u32 = 32 << 10;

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
        self.store(&lbas, data, command.fua())
    }

    /// Whether other commands run between the two halves of a COMPARE AND WRITE.
    pub fn compare_and_write_races(&self) -> bool {
        self.config.tells(Lie::CompareAndWriteRaces)
            || (self.config.tells(Lie::CompareAndWriteRacesAfterRefusal) && self.has_refused)
    }

    /// The first half of COMPARE AND WRITE.
    pub fn compare(&self, command: &Command, data_out: &[u8]) -> Result<(), Completion> {
        let announced = self.config.compare_and_write_blocks;
        let blocks_max = if self.config.tells(Lie::LimitsNotKept) { 1 } else { announced };
        if command.cdb[13] > blocks_max
            || data_out.len() as u64 != command.data_out_len(self.config.block_size)
        {
            return Err(Sense::INVALID_FIELD_IN_CDB.into());
        }
        let lbas = self.transfer_range(command)?;
        let found = self.medium.read(lbas).map_err(|_| Sense::UNRECOVERED_READ_ERROR)?;
        match found.iter().zip(data_out).position(|(a, b)| a != b) {
            Some(offset) if !self.config.tells(Lie::CompareAndWriteBlind) => {
                let sense = Sense::MISCOMPARE_DURING_VERIFY.fixed_format(Some(offset as u32));
                Err(Completion { sense, ..Status::CheckCondition.into() })
            }
            _ => Ok(()),
        }
    }

    /// The second half.
    pub(super) fn write_compared(&mut self, command: &Command, data_out: &[u8]) -> Outcome {
        let lbas = self.transfer_range(command)?;
        self.store(&lbas, &data_out[data_out.len() / 2..], command.fua())
    }

    fn store(&mut self, lbas: &Range<u64>, data: &[u8], fua: bool) -> Outcome {
        let bytes = self.bytes(lbas);
        if self.pool.as_mut().is_some_and(|pool| !pool.allocate(&bytes)) {
            self.statistics.pool_refusals += 1;
            return Err(Sense::SPACE_ALLOCATION_FAILED.into());
        }
        self.medium.write(lbas.start, data, fua).map_err(|_| Sense::WRITE_ERROR)?;
        Ok(Vec::new())
    }

    /// Takes at most one block descriptor, as the block limits page says.
    pub(super) fn unmap(&mut self, command: &Command, data_out: &[u8]) -> Outcome {
        let descriptor = match (command.field(7..9), data_out.get(8..24)) {
            (0 | 8, _) => return Ok(Vec::new()),
            (24, Some(descriptor)) => descriptor,
            _ => return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST.into()),
        };
        let lbas = self.within(big_endian(&descriptor[..8]), big_endian(&descriptor[8..12]))?;
        if self.config.tells(Lie::UnmapKeepsData) {
            return Ok(Vec::new());
        }
        let bytes = self.bytes(&lbas);
        for part in self.pool.as_mut().expect("only a thin unit knows UNMAP").free(&bytes) {
            let lba = part.start / u64::from(self.config.block_size);
            let zeros = vec![0; (part.end - part.start) as usize];
            self.medium.write(lba, &zeros, true).map_err(|_| Sense::WRITE_ERROR)?;
        }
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
        let has_fua = self.config.fua && !self.config.tells(Lie::FuaRejected);
        let unsupported = if has_fua { PROTECT } else { PROTECT | DPO_AND_FUA };
        if command.cdb[1] & unsupported != 0 {
            return Err(Sense::INVALID_FIELD_IN_CDB);
        }
        let lbas = self.range(command)?;
        let bytes = (lbas.end - lbas.start) * u64::from(self.config.block_size);
        let is_short = self.config.tells(Lie::LimitsNotKept);
        if bytes > u64::from(if is_short { SHORT_TRANSFER_BYTES } else { TRANSFER_BYTES_MAX }) {
            return Err(Sense::INVALID_FIELD_IN_CDB);
        }
        Ok(lbas)
    }

    fn range(&self, command: &Command) -> Result<Range<u64>, Sense> {
        let (lba, blocks) = command.extent().expect("the command addresses the medium");
        self.within(lba, blocks)
    }

    fn bytes(&self, lbas: &Range<u64>) -> Range<u64> {
        let block_size = u64::from(self.config.block_size);
        lbas.start * block_size..lbas.end * block_size
    }

    fn within(&self, lba: u64, blocks: u64) -> Result<Range<u64>, Sense> {
        let capacity = self.medium.blocks();
        if lba >= capacity || blocks > capacity - lba {
            return Err(Sense::LBA_OUT_OF_RANGE);
        }
        Ok(lba..lba + blocks)
    }
}

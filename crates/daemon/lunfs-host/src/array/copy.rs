//! EXTENDED COPY between two LUNs of one array (SPC-4, with one segment and no list identifier).

use lunfs_core::env::{Instant, IoError};
use lunfs_sys::boottime;

use super::Array;
use super::outcome::Outcome;
use super::path::{ATTEMPTS, Path};
use super::paths::Needs;
use super::protocol::{Command, Firmware, KERNEL_TIMEOUT, Transfer};

/// A LUN, as a copy manager knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Unit {
    naa: Vec<u8>,
    block: u32,
}

impl Unit {
    /// From `naa.DIGITS/BLOCK`.
    fn parse(name: &str) -> Option<Unit> {
        let (digits, block) = name.strip_prefix("naa.")?.split_once('/')?;
        let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
        let naa = (0..digits.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?;
        let block = block.parse().ok().filter(|block| matches!(block, 512 | 4096))?;
        matches!(naa.len(), 8 | 16).then_some(Unit { naa, block })
    }

    fn descriptor(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&[0xe4, 0, 0, 0, 1, 3, 0, self.naa.len() as u8]);
        bytes[8..8 + self.naa.len()].copy_from_slice(&self.naa);
        bytes[28..].copy_from_slice(&self.block.to_be_bytes());
        bytes
    }
}

/// `None` unless both have one block size, and the range consists of few enough of those blocks.
fn command(units: [Unit; 2], offsets: [u64; 2], len: u64) -> Option<Command> {
    let block = u64::from(units[0].block);
    let is_aligned = offsets.iter().chain([&len]).all(|it| it.is_multiple_of(block));
    let count = u16::try_from(len / block)
        .ok()
        .filter(|_| is_aligned && units[0].block == units[1].block)?;
    let mut list = vec![0, 0x18, 0, 64, 0, 0, 0, 0, 0, 0, 0, 28, 0, 0, 0, 0];
    list.extend(units.iter().flat_map(Unit::descriptor));
    list.extend([2, 0, 0, 0x18, 0, 0, 0, 1, 0, 0].into_iter().chain(count.to_be_bytes()));
    list.extend(offsets.iter().flat_map(|offset| (offset / block).to_be_bytes()));
    let cdb = [0x83, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, list.len() as u8, 0, 0];
    Some(Command::new("EXTENDED COPY", &cdb, Transfer::Out(list)))
}

fn send(path: &Path, command: &Command, until: Instant) -> Result<(), IoError> {
    let mut outcome = Outcome::Again(String::new());
    for _ in 0..ATTEMPTS {
        // R1: immediately before each submission.
        if outcome.is_transient() && boottime() >= until {
            return Err(IoError::LeaseExpired);
        }
        if outcome.is_transient() {
            outcome = path.send_once(command);
        }
    }
    path.result(command, outcome).map(drop)
}

impl Array {
    /// Names this LUN as the source of a copy, if it can be one.
    pub fn copy_name(&self) -> Option<String> {
        let name = format!("{}/{}", self.properties.identity, self.block_size());
        Unit::parse(&name).filter(|_| self.firmware() != Firmware::Nvme).map(|_| name)
    }

    /// Copies from an offset of the named LUN to a range of this one, over a registered path.
    pub(super) async fn copy(
        &self,
        source: &str,
        from: u64,
        at: u64,
        len: u64,
        until: Instant,
    ) -> Result<(), IoError> {
        let units = Unit::parse(source).zip(self.copy_name().and_then(|own| Unit::parse(&own)));
        let command = units.and_then(|units| command(units.into(), [from, at], len));
        let unfit = || IoError::Failed("a copy needs two SCSI LUNs with one block size".into());
        let command = command.ok_or_else(unfit)?;
        let is_eligible = |path: &Path| path.key().is_some();
        let needs = Needs { is_eligible, is_urgent: false, timeout: KERNEL_TIMEOUT };
        let copied = self.run(needs, move |path| send(path, &command, until)).await;
        copied.unwrap_or(Err(Array::unregistered()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_names_both_units_and_counts_in_their_blocks() {
        let unit = |name| Unit::parse(name).expect("a unit");
        let units = || [unit("naa.6001405000000001/512"), unit("naa.6001405000000002/512")];
        let copy = command(units(), [1024, 4096], 1 << 20).expect("a command");
        let Transfer::Out(list) = copy.transfer else { panic!("{copy:?}") };
        assert_eq!((list.len(), copy.bytes[13], list[31], list[63], list[78]), (108, 108, 1, 2, 2));
        assert_eq!(list[90..], [8, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 8]);
        assert_eq!(
            (command(units(), [1, 0], 512), command(units(), [0, 0], 32 << 20)),
            (None, None)
        );
        assert_eq!(
            ["eui.6001405000000001/512", "naa.60/512", "naa.6/0"].map(Unit::parse),
            [None, None, None]
        );
    }
}

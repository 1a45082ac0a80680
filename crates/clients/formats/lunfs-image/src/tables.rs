//! Traversal of the allocation tables of image formats.

use std::collections::HashSet;

use anyhow::Result;

use crate::blob::Blob as _;
use crate::file::ImageFile;

/// Bytes of a table that are read at once.
const PIECE: u64 = 64 << 10;

/// Width and byte order of an integer.
#[derive(Clone, Copy)]
pub enum Number {
    Le16,
    Be32,
    Le32,
    Be64,
    Le64,
}

impl Number {
    pub fn len(self) -> usize {
        match self {
            Number::Le16 => 2,
            Number::Be32 | Number::Le32 => 4,
            Number::Be64 | Number::Le64 => 8,
        }
    }

    /// The number at `at`; 0 beyond the end of `bytes`.
    pub fn at(self, bytes: &[u8], at: usize) -> u64 {
        let Some(field) = bytes.get(at..at + self.len()) else { return 0 };
        let add = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
        match self {
            Number::Be32 | Number::Be64 => field.iter().fold(0, add),
            Number::Le16 | Number::Le32 | Number::Le64 => field.iter().rev().fold(0, add),
        }
    }
}

/// A table of numbers in a file.
pub struct Table {
    pub name: &'static str,
    pub at: u64,
    pub entries: u64,
    pub number: Number,
}

impl Table {
    /// Calls `check` with each index and entry. The whole table must be in the file.
    pub fn each(
        &self,
        file: &ImageFile,
        mut check: impl FnMut(u64, u64) -> Result<()>,
    ) -> Result<()> {
        let width = self.number.len() as u64;
        let len = self.entries.saturating_mul(width);
        file.ensure_len(self.at.saturating_add(len), self.name)?;
        for start in (0..len).step_by(PIECE as usize) {
            let piece = usize::try_from(PIECE.min(len - start))?;
            let bytes = file.bytes(self.at + start, piece, self.name)?;
            for (index, field) in (start / width..).zip(bytes.chunks_exact(self.number.len())) {
                check(index, self.number.at(field, 0))?;
            }
        }
        Ok(())
    }
}

/// A table of tables.
pub struct Tree {
    /// The upper table.
    pub top: Table,
    /// Entries of each lower table.
    pub entries: u64,
}

impl Tree {
    /// Calls `check` for each entry of the lower tables. `table_offset` decodes an upper entry; 0
    /// means unallocated.
    pub fn each(
        &self,
        file: &ImageFile,
        table_offset: impl Fn(u64) -> u64,
        mut check: impl FnMut(u64, u64) -> Result<()>,
    ) -> Result<()> {
        // Visiting each table once bounds the time by the file's length, whatever it contains.
        let mut seen = HashSet::new();
        let Table { name, number, .. } = self.top;
        self.top.each(file, |upper, value| {
            let at = table_offset(value);
            if at == 0 || !seen.insert(at) {
                return Ok(());
            }
            let lower = Table { name, at, entries: self.entries, number };
            let first = upper.saturating_mul(self.entries);
            lower.each(file, |index, value| check(first.saturating_add(index), value))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Number;

    #[test]
    fn both_byte_orders_are_decoded() {
        let bytes = [1, 2, 3, 4, 5, 6, 7, 8];
        assert_eq!(Number::Be32.at(&bytes, 1), 0x0203_0405);
        assert_eq!(Number::Le16.at(&bytes, 1), 0x0302);
        assert_eq!(Number::Le32.at(&bytes, 1), 0x0504_0302);
        assert_eq!(Number::Be64.at(&bytes, 0), 0x0102_0304_0506_0708);
        assert_eq!(Number::Le64.at(&bytes, 1), 0);
    }
}

//! The parser of the streams of `lunfs send`.

use anyhow::Result;
use lunfs_mover::pipeline::Piece;
use lunfs_mover::stream::{Begin, Change, Reader, Writer};

/// Bytes of the signature and of a header.
const SIGNATURE: usize = 8;
const HEADER: usize = 36;

/// Reads an input as it is, and with its checksums repaired. What is accepted lies in order and
/// inside its disk.
pub fn stream(input: &[u8]) {
    for input in [input, &sealed(input.to_vec())] {
        drop(read(input));
    }
}

fn read(input: &[u8]) -> Result<()> {
    let mut reader = Reader::new(input)?;
    while let Some(begin) = reader.begin()? {
        let mut end = begin.offset;
        while let Some(change) = reader.change()? {
            assert!(change.piece.at >= end && change.piece.end() <= begin.version.size);
            assert_eq!(change.checked()?.len() as u64, change.piece.data());
            end = change.piece.end();
        }
    }
    Ok(())
}

fn sealed(mut bytes: Vec<u8>) -> Vec<u8> {
    let (mut at, mut number, mut previous) = (SIGNATURE, 0u32, 0u32);
    while let Some((header, rest)) =
        bytes.get_mut(at..).and_then(|it| it.split_at_mut_checked(HEADER))
    {
        let len = usize::from(u16::from_le_bytes([header[24], header[25]]));
        let payload = &rest[..if matches!(header[8], 1 | 2) { len.min(rest.len()) } else { 0 }];
        for (at, word) in [(0, number), (4, previous), (12, crc32c::crc32c(payload))] {
            header[at..at + 4].copy_from_slice(&word.to_le_bytes());
        }
        (number, previous) = (number + 1, crc32c::crc32c(&header[..32]));
        header[32..].copy_from_slice(&previous.to_le_bytes());
        at += HEADER + payload.len();
    }
    bytes
}

/// A stream with one version.
pub fn seeds() -> Vec<Vec<u8>> {
    let (mut bytes, mut begin) = (Vec::new(), Begin::default());
    begin.version.size = 9000;
    let write = |mut writer: Writer<_>| {
        writer.begin(&begin)?;
        writer.change(&Change::new(Piece { at: 0, len: 8, has_data: true }, vec![7; 8]))?;
        writer.change(&Change::new(Piece { at: 512, len: 4096, has_data: false }, Vec::new()))?;
        writer.commit().and_then(|()| writer.end())
    };
    Writer::new(&mut bytes).and_then(write).expect("memory takes it");
    assert!(read(&bytes).is_ok() && sealed(bytes.clone()) == bytes);
    vec![bytes]
}

//! Corruption tests shared by all structures.

use fastrand::Rng;

use crate::checksum::seal;
use crate::schema::Layout;

/// Size of the header, which random corruption skips.
pub(crate) const HEADER: usize = 64;

/// A random byte, biased towards the small values of counts and kinds.
pub(crate) fn biased_byte(random: &mut Rng) -> u8 {
    match random.u8(..3) {
        0 => 0,
        1 => random.u8(..9),
        _ => random.u8(..),
    }
}

/// A copy of `bytes` with `field` set to `value` and a valid checksum.
pub(crate) fn with(bytes: &[u8], layout: &Layout, field: &str, value: u64) -> Vec<u8> {
    let has_name = |f: &&crate::schema::Field| f.name.trim_start_matches("r#") == field;
    let field = layout.fields.iter().find(has_name).expect("the structure has the field");
    let len = field.size.min(8);
    with_bytes(bytes, field.offset, &value.to_le_bytes()[..len])
}

/// A copy of `bytes` with `other` at `offset` and a valid checksum.
pub(crate) fn with_bytes(bytes: &[u8], offset: usize, other: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[offset..offset + other.len()].copy_from_slice(other);
    seal(&mut bytes);
    bytes
}

/// A copy of `sample` with its whole payload or a few bytes randomised. The checksum is valid, so
/// decoding reaches the field checks.
pub(crate) fn damaged(sample: &[u8], layout: &Layout, random: &mut Rng) -> Vec<u8> {
    let mut bytes = sample.to_vec();
    if random.usize(..4) == 0 {
        for byte in &mut bytes[HEADER..] {
            *byte = biased_byte(random);
        }
        for field in layout.fields.iter().filter(|field| field.reserved) {
            bytes[field.offset..field.offset + field.size].fill(0);
        }
    } else {
        // Most fields are near the start.
        let end = [HEADER + 64, HEADER + 256, bytes.len()][random.usize(..3)];
        for _ in 0..=random.usize(..4) {
            let at = HEADER + random.usize(..end - HEADER);
            bytes[at] = biased_byte(random);
        }
    }
    seal(&mut bytes);
    bytes
}

/// Generates the tests for a structure with a header. `at` stands for the address; samples belong
/// at 7.
macro_rules! codec_tests {
    (
        $layout:ident,
        $($sample:expr),+;
        encode: $encode:expr,
        decode: $decode:expr $(,)?
    ) => {
        const AT: u64 = 7;

        fn encoded() -> Vec<Vec<u8>> {
            vec![$($encode(&$sample, crate::samples::VOLUME, AT).to_vec()),+]
        }

        #[test]
        fn round_trips() {
            $(
                let bytes = $encode(&$sample, crate::samples::VOLUME, AT);
                assert_eq!($decode(bytes.as_slice(), crate::samples::VOLUME, AT), Ok($sample));
            )+
        }

        #[test]
        fn every_flipped_bit_is_detected() {
            for mut bytes in encoded() {
                for bit in 0..bytes.len() * 8 {
                    bytes[bit / 8] ^= 1 << (bit % 8);
                    assert!($decode(&bytes, crate::samples::VOLUME, AT).is_err(), "bit {bit}");
                    bytes[bit / 8] ^= 1 << (bit % 8);
                }
            }
        }

        #[test]
        fn a_misdirected_write_is_refused() {
            for bytes in encoded() {
                let error = $decode(&bytes, crate::samples::VOLUME, AT + 1).unwrap_err();
                assert!(matches!(error, crate::DecodeError::Misdirected { .. }), "{error}");
            }
        }

        #[test]
        fn a_wrong_header_is_refused() {
            use crate::DecodeError::*;
            for bytes in encoded() {
                let decode = |bytes: &[u8]| {
                    $decode(bytes, crate::samples::VOLUME, AT).map(|_| ()).unwrap_err()
                };
                let with = |field, value| {
                    crate::testing::with(&bytes, &crate::header::LAYOUT, field, value)
                };
                assert_eq!(decode(&with("magic", 0)), BadMagic);
                assert_eq!(decode(&with("kind", 77)), WrongKind { found: 77 });
                assert_eq!(decode(&with("format", 1)), WrongFormat { found: 1 });
                assert_eq!(decode(&with("reserved0", 1 << 24)), Reserved { offset: 15 });
                assert_eq!(decode(&vec![0; bytes.len()]), BadMagic);
                for len in [0, 1, 63, 64, 511, 513, 4095, 4097] {
                    assert_eq!(decode(&vec![0; len]), BadLength, "{len} bytes");
                }
            }
        }

        #[test]
        fn a_reserved_byte_is_refused() {
            for bytes in encoded() {
                for field in $layout.fields.iter().filter(|field| field.reserved) {
                    for offset in field.offset..field.offset + field.size {
                        let bytes = crate::testing::with_bytes(&bytes, offset, &[1]);
                        let error = $decode(&bytes, crate::samples::VOLUME, AT).unwrap_err();
                        assert_eq!(error, crate::DecodeError::Reserved { offset });
                    }
                }
            }
        }

        #[test]
        fn accepted_input_encodes_to_the_same_bytes() {
            let mut random = fastrand::Rng::with_seed(1);
            let mut accepted = 0;
            for _ in 0..4000 {
                for bytes in encoded() {
                    let bytes = crate::testing::damaged(&bytes, &$layout, &mut random);
                    if let Ok(value) = $decode(&bytes, crate::samples::VOLUME, AT) {
                        let again = $encode(&value, crate::samples::VOLUME, AT);
                        assert!(again.as_slice() == bytes, "{value:?}");
                        accepted += 1;
                    }
                }
            }
            assert!(accepted > 0, "no corrupted input was accepted");
        }
    };
}

pub(crate) use codec_tests;

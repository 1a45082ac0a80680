//! The SHA-256 of a blob or file, which is its name.

use std::fmt;

use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A hash. As text it has 64 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Id(pub [u8; 32]);

impl Id {
    /// The hash of these bytes.
    pub fn of(bytes: &[u8]) -> Id {
        Id(digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// From its text.
    pub fn parse(text: &str) -> Option<Id> {
        let (mut id, digits) = ([0; 32], <&[u8; 64]>::try_from(text.as_bytes()).ok()?);
        let (pairs, _) = digits.as_chunks();
        for (byte, [high, low]) in id.iter_mut().zip(pairs) {
            let value = |digit: &u8| char::from(*digit).to_digit(16);
            *byte = (value(high)? << 4 | value(low)?) as u8;
        }
        Some(Id(id))
    }

    /// The first digits, as restic shows them.
    pub fn short(&self) -> String {
        self.to_string()[..8].into()
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self
            .0
            .map(|byte| [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[digit as usize]));
        f.write_str(str::from_utf8(digits.as_flattened()).map_err(|_| fmt::Error)?)
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Id, D::Error> {
        Id::parse(&String::deserialize(from)?).ok_or_else(|| de::Error::custom("not an ID"))
    }
}

/// Bytes from the system's generator.
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("Linux has random numbers");
    bytes
}

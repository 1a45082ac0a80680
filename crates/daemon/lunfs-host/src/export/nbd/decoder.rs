//! Decodes the big-endian fields of NBD messages.

/// The undecoded rest of a message.
#[derive(Clone, Copy)]
pub struct Decoder<'a>(pub &'a [u8]);

impl<'a> Decoder<'a> {
    pub fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// A length-prefixed string.
    pub fn string(&mut self) -> Option<&'a [u8]> {
        let len = self.u32()?;
        self.bytes(usize::try_from(len).ok()?)
    }

    /// `None` if there are trailing bytes.
    pub fn end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_stops_at_the_end_of_the_input() {
        let mut decoder = Decoder(&[0, 1, 0, 0, 0, 2, 7, 8, 9]);
        assert_eq!(decoder.u16(), Some(1));
        assert_eq!(decoder.string(), Some(&[7, 8][..]));
        assert_eq!((decoder.end(), decoder.u64(), decoder.u32()), (None, None, None));
        assert_eq!((decoder.bytes(1), decoder.end()), (Some(&[9][..]), Some(())));
        assert_eq!(Decoder(&[0xff, 0xff, 0xff, 0xff, 1]).string(), None);
    }
}

//! Native-endian encoding and decoding of FUSE messages.

#![expect(clippy::host_endian_bytes, reason = "the other side is the kernel of this machine")]

/// A cursor over the remaining bytes of a request.
#[derive(Clone, Copy)]
pub struct Decoder<'a>(pub &'a [u8]);

impl<'a> Decoder<'a> {
    pub fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_ne_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.bytes(8)?.try_into().ok().map(u64::from_ne_bytes)
    }

    /// Consumes a NUL-terminated string.
    pub fn c_string(&mut self) -> Option<Vec<u8>> {
        let len = self.0.iter().position(|byte| *byte == 0)?;
        let c_string = self.bytes(len)?.to_vec();
        self.bytes(1)?;
        Some(c_string)
    }
}

/// What precedes a reply of `len` bytes. A notification has its code in place of the error.
pub fn out_header(len: usize, error: i32, unique: u64) -> [u8; 16] {
    let mut head = [0; 16];
    let len = u32::try_from(head.len() + len).expect("a reply is smaller than 4 GiB");
    head[..4].copy_from_slice(&len.to_ne_bytes());
    head[4..8].copy_from_slice(&error.to_ne_bytes());
    head[8..].copy_from_slice(&unique.to_ne_bytes());
    head
}

/// Builds a message.
pub struct Encoder(pub Vec<u8>);

impl Default for Encoder {
    /// Has room for the most frequent replies.
    fn default() -> Encoder {
        Encoder(Vec::with_capacity(160))
    }
}

impl Encoder {
    pub fn u16(mut self, number: u16) -> Encoder {
        self.0.extend(number.to_ne_bytes());
        self
    }

    pub fn u32(mut self, number: u32) -> Encoder {
        self.0.extend(number.to_ne_bytes());
        self
    }

    pub fn u64(mut self, number: u64) -> Encoder {
        self.0.extend(number.to_ne_bytes());
        self
    }

    pub fn bytes(mut self, bytes: &[u8]) -> Encoder {
        self.0.extend(bytes);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_past_the_end_returns_none() {
        let bytes = Encoder::default().u32(7).bytes(b"name\0").u64(8).u16(9).0;
        let mut decoder = Decoder(&bytes);
        assert_eq!((decoder.u32(), decoder.c_string()), (Some(7), Some(b"name".to_vec())));
        assert_eq!((decoder.u64(), decoder.u32(), decoder.u64()), (Some(8), None, None));
        assert_eq!(decoder.bytes(2).map(<[u8]>::len), Some(2));
        assert_eq!((decoder.c_string(), Decoder(b"no end").c_string()), (None, None));
    }
}

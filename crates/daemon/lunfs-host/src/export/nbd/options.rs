//! The handshake: option decoding and replies. Pure.

use super::contexts::Contexts;
use super::decoder::Decoder;

/// The two magic numbers of the greeting.
const HELLO: [u64; 2] = [0x4e42_444d_4147_4943, OPTION];
const OPTION: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;

/// Handshake flags of server and client.
const FIXED_NEWSTYLE: u16 = 1 << 0;
const NO_ZEROES: u16 = 1 << 1;

/// Maximum option data: a name of 4 KiB plus queries.
pub const OPTION_DATA_MAX: u32 = 16 << 10;
/// Size of an option header.
pub const OPTION_HEADER: usize = 16;

/// The smallest write that needs no read-modify-write.
const BLOCK_PREFERRED: u32 = 4096;
/// The largest read or write, which is also the default that clients assume.
pub const PAYLOAD_MAX: u32 = 32 << 20;

/// The properties of the export, fixed for a connection.
#[derive(Clone, Copy, Debug)]
pub struct Offer<'a> {
    pub name: &'a str,
    pub size: u64,
    pub read_only: bool,
    /// The unit to which a client must align its requests.
    pub least_write: u32,
    /// The base snapshot for changed-block queries.
    pub since: Option<&'a str>,
}

/// The result of the negotiation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Negotiated {
    /// The client wants no padding after the reply to `EXPORT_NAME`.
    pub no_zeroes: bool,
    pub structured: bool,
    /// The selected metadata contexts.
    pub contexts: Contexts,
}

/// The bytes to send, and the next phase.
#[derive(Debug, PartialEq, Eq)]
pub enum OptionReply {
    /// Read the next option.
    Continue(Vec<u8>),
    /// Enter the transmission phase.
    Transmit(Vec<u8>),
    /// Close the connection.
    Close(Vec<u8>),
}

/// The server's greeting.
pub fn hello() -> Vec<u8> {
    let mut bytes: Vec<u8> = HELLO.iter().flat_map(|word| word.to_be_bytes()).collect();
    bytes.extend((FIXED_NEWSTYLE | NO_ZEROES).to_be_bytes());
    bytes
}

/// Decodes the client's flags. `None` if they are unsupported.
pub fn client_flags(bytes: [u8; 4]) -> Option<Negotiated> {
    let flags = u32::from_be_bytes(bytes);
    let no_zeroes = flags & u32::from(NO_ZEROES) != 0;
    let known = u32::from(FIXED_NEWSTYLE | NO_ZEROES);
    let is_known = flags & u32::from(FIXED_NEWSTYLE) != 0 && flags & !known == 0;
    is_known.then_some(Negotiated { no_zeroes, ..Negotiated::default() })
}

/// Decodes option number and data length. `None` for a wrong magic or excessive length.
pub fn option_header(bytes: [u8; OPTION_HEADER]) -> Option<(u32, u32)> {
    let mut decoder = Decoder(&bytes);
    let is_option = decoder.u64()? == OPTION;
    let (option, len) = (decoder.u32()?, decoder.u32()?);
    (is_option && len <= OPTION_DATA_MAX).then_some((option, len))
}

/// A decoded option.
#[derive(Debug, PartialEq, Eq)]
enum ClientOption<'a> {
    ExportName(&'a [u8]),
    Abort,
    List,
    Structured,
    Describe { name: &'a [u8], wants_name: bool, is_go: bool },
    Contexts { name: &'a [u8], queries: Vec<&'a [u8]>, sets: bool },
    Unknown,
}

/// `None` if the data is malformed.
fn decode_option(option: u32, data: &[u8]) -> Option<ClientOption<'_>> {
    const INFO_NAME: u16 = 1;
    let mut decoder = Decoder(data);
    let decoded = match option {
        1 => return Some(ClientOption::ExportName(data)),
        // Accepted even with data, since the client is disconnecting.
        2 => return Some(ClientOption::Abort),
        3 => ClientOption::List,
        6 | 7 => {
            let name = decoder.string()?;
            let count = decoder.u16()?;
            let mut wants_name = false;
            for _ in 0..count {
                wants_name |= decoder.u16()? == INFO_NAME;
            }
            ClientOption::Describe { name, wants_name, is_go: option == 7 }
        }
        8 => ClientOption::Structured,
        9 | 10 => {
            let name = decoder.string()?;
            let count = decoder.u32()?;
            // Bounded by the data length, because each query takes at least four bytes.
            let mut queries = Vec::new();
            for _ in 0..count {
                queries.push(decoder.string()?);
            }
            ClientOption::Contexts { name, queries, sets: option == 10 }
        }
        // TLS, extended headers, and future options.
        _ => return Some(ClientOption::Unknown),
    };
    decoder.end()?;
    Some(decoded)
}

/// Option reply types.
mod reply_type {
    pub const ACK: u32 = 1;
    pub const SERVER: u32 = 2;
    pub const INFO: u32 = 3;
    pub const META_CONTEXT: u32 = 4;
    pub const UNSUPPORTED: u32 = 1 << 31 | 1;
    pub const INVALID: u32 = 1 << 31 | 3;
    pub const UNKNOWN: u32 = 1 << 31 | 6;
}

/// Handles one option.
pub fn respond(
    option: u32,
    data: &[u8],
    offer: &Offer<'_>,
    negotiated: &mut Negotiated,
) -> OptionReply {
    let mut replies = Replies { option, bytes: Vec::new() };
    let Some(decoded) = decode_option(option, data) else {
        return replies.last(reply_type::INVALID, b"malformed option");
    };
    match decoded {
        ClientOption::ExportName(name) if offer.has_name(name) => {
            OptionReply::Transmit(offer.export_name_reply(negotiated))
        }
        // This option has no error reply.
        ClientOption::ExportName(_) => OptionReply::Close(Vec::new()),
        ClientOption::Abort => match replies.last(reply_type::ACK, b"") {
            OptionReply::Continue(bytes)
            | OptionReply::Transmit(bytes)
            | OptionReply::Close(bytes) => OptionReply::Close(bytes),
        },
        ClientOption::List => {
            let name = offer.name.as_bytes();
            replies.add(reply_type::SERVER, &[&len_of(name).to_be_bytes(), name]);
            replies.last(reply_type::ACK, b"")
        }
        ClientOption::Structured => {
            negotiated.structured = true;
            replies.last(reply_type::ACK, b"")
        }
        ClientOption::Describe { name, .. } | ClientOption::Contexts { name, .. }
            if !offer.has_name(name) =>
        {
            replies.last(reply_type::UNKNOWN, b"another file is exported here")
        }
        ClientOption::Describe { name, wants_name, is_go } => {
            replies.export(offer, negotiated, wants_name.then_some(name));
            match replies.last(reply_type::ACK, b"") {
                OptionReply::Continue(bytes) if is_go => OptionReply::Transmit(bytes),
                step => step,
            }
        }
        ClientOption::Contexts { .. } if !negotiated.structured => {
            replies.last(reply_type::INVALID, b"negotiate structured replies first")
        }
        ClientOption::Contexts { queries, sets, .. } => {
            let matching = Contexts::matching(&queries, sets, offer.since);
            if sets {
                negotiated.contexts = matching;
            }
            for context in matching.list() {
                let name = context.name(offer.since.unwrap_or_default());
                replies
                    .add(reply_type::META_CONTEXT, &[&context.id().to_be_bytes(), name.as_bytes()]);
            }
            replies.last(reply_type::ACK, b"")
        }
        ClientOption::Unknown => replies.last(reply_type::UNSUPPORTED, b"unsupported option"),
    }
}

/// The replies to one option.
struct Replies {
    option: u32,
    bytes: Vec<u8>,
}

impl Replies {
    fn add(&mut self, kind: u32, data: &[&[u8]]) {
        let data = data.concat();
        self.bytes.extend(OPTION_REPLY.to_be_bytes());
        for word in [self.option, kind, len_of(&data)] {
            self.bytes.extend(word.to_be_bytes());
        }
        self.bytes.extend(data);
    }

    fn last(mut self, kind: u32, data: &[u8]) -> OptionReply {
        self.add(kind, &[data]);
        OptionReply::Continue(self.bytes)
    }

    fn export(&mut self, offer: &Offer<'_>, negotiated: &Negotiated, name: Option<&[u8]>) {
        const EXPORT: u16 = 0;
        const NAME: u16 = 1;
        const BLOCK_SIZE: u16 = 3;
        let (size, flags) = (offer.size.to_be_bytes(), offer.flags(negotiated).to_be_bytes());
        self.add(reply_type::INFO, &[&EXPORT.to_be_bytes(), &size, &flags]);
        let sizes =
            [offer.least_write, BLOCK_PREFERRED, PAYLOAD_MAX].map(u32::to_be_bytes).concat();
        self.add(reply_type::INFO, &[&BLOCK_SIZE.to_be_bytes(), &sizes]);
        if let Some(name) = name {
            self.add(reply_type::INFO, &[&NAME.to_be_bytes(), name]);
        }
    }
}

fn len_of(data: &[u8]) -> u32 {
    u32::try_from(data.len()).expect("replies are short")
}

impl Offer<'_> {
    /// The empty name selects the only export, as does its file name.
    fn has_name(&self, name: &[u8]) -> bool {
        name.is_empty() || name == self.name.as_bytes()
    }

    fn flags(&self, negotiated: &Negotiated) -> u16 {
        const HAS_FLAGS: u16 = 1 << 0;
        const READ_ONLY: u16 = 1 << 1;
        const FLUSH: u16 = 1 << 2;
        const FUA: u16 = 1 << 3;
        const TRIM: u16 = 1 << 5;
        const WRITE_ZEROES: u16 = 1 << 6;
        const DF: u16 = 1 << 7;
        const CAN_MULTI_CONN: u16 = 1 << 8;
        const FAST_ZERO: u16 = 1 << 11;
        let writes = FUA | TRIM | WRITE_ZEROES | FAST_ZERO;
        let kind = if self.read_only { READ_ONLY } else { writes };
        let whole = if negotiated.structured { DF } else { 0 };
        HAS_FLAGS | FLUSH | CAN_MULTI_CONN | kind | whole
    }

    /// The reply to `EXPORT_NAME`.
    fn export_name_reply(&self, negotiated: &Negotiated) -> Vec<u8> {
        let mut bytes = self.size.to_be_bytes().to_vec();
        bytes.extend(self.flags(negotiated).to_be_bytes());
        if !negotiated.no_zeroes {
            bytes.extend([0; 124]);
        }
        bytes
    }
}

#[cfg(test)]
#[path = "options_tests.rs"]
mod tests;

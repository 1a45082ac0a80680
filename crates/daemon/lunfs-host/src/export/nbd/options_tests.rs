//! Handshake options and their replies.

use super::*;

const OFFER: Offer<'_> =
    Offer { name: "vm.raw", size: 1 << 30, read_only: false, least_write: 1, since: None };
const GO: u32 = 7;
const SET_CONTEXT: u32 = 10;

fn bytes_of(step: OptionReply) -> Vec<u8> {
    match step {
        OptionReply::Continue(bytes) | OptionReply::Transmit(bytes) | OptionReply::Close(bytes) => {
            bytes
        }
    }
}

/// Decodes option replies into type and data.
fn replies(mut bytes: &[u8]) -> Vec<(u32, Vec<u8>)> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let mut decoder = Decoder(bytes);
        assert_eq!(decoder.u64(), Some(OPTION_REPLY));
        decoder.u32().unwrap();
        let kind = decoder.u32().unwrap();
        let len = decoder.u32().unwrap();
        found.push((kind, decoder.bytes(len as usize).unwrap().to_vec()));
        bytes = decoder.0;
    }
    found
}

fn kinds(step: OptionReply) -> Vec<u32> {
    replies(&bytes_of(step)).into_iter().map(|(kind, _)| kind).collect()
}

fn named(name: &[u8], rest: &[u8]) -> Vec<u8> {
    [&len_of(name).to_be_bytes(), name, rest].concat()
}

#[test]
fn greeting_and_client_flags_follow_the_protocol() {
    assert_eq!(hello(), b"NBDMAGICIHAVEOPT\0\x03");
    let with_zeroes = client_flags([0, 0, 0, 1]).unwrap();
    assert!(!with_zeroes.no_zeroes && client_flags([0, 0, 0, 3]).unwrap().no_zeroes);
    for bad in [0, 2, 5, u32::MAX] {
        assert_eq!(client_flags(bad.to_be_bytes()), None, "{bad}");
    }
}

#[test]
fn option_header_needs_its_magic_and_a_bounded_length() {
    let header = |magic: &[u8; 8], len: u32| {
        let bytes = [&magic[..], &3_u32.to_be_bytes(), &len.to_be_bytes()].concat();
        option_header(bytes.try_into().unwrap())
    };
    assert_eq!(header(b"IHAVEOPT", OPTION_DATA_MAX), Some((3, OPTION_DATA_MAX)));
    assert_eq!(header(b"IHAVEOPT", OPTION_DATA_MAX + 1), None);
    assert_eq!(header(b"GETHTTP/", 0), None);
}

#[test]
fn go_describes_the_export_and_starts_transmission() {
    let mut negotiated = Negotiated { structured: true, ..Negotiated::default() };
    for name in [&b""[..], b"vm.raw"] {
        let step = respond(GO, &named(name, &[0, 1, 0, 1]), &OFFER, &mut negotiated);
        assert!(matches!(step, OptionReply::Transmit(_)));
        let replies = replies(&bytes_of(step));
        let export = [&[0, 0][..], &(1_u64 << 30).to_be_bytes(), &[0x09, 0xed]].concat();
        assert_eq!(replies[0], (reply_type::INFO, export));
        let sizes = [&[0, 3][..], &[0, 0, 0, 1], &[0, 0, 0x10, 0], &[2, 0, 0, 0]].concat();
        assert_eq!(replies[1], (reply_type::INFO, sizes));
        assert_eq!(replies[2], (reply_type::INFO, [&[0, 1], name].concat()));
        assert_eq!(replies[3], (reply_type::ACK, vec![]));
    }
    let step = respond(6, &named(b"", &[0, 0]), &OFFER, &mut negotiated);
    assert!(matches!(step, OptionReply::Continue(_)), "INFO continues the handshake");
    let step = respond(GO, &named(b"other", &[0, 0]), &OFFER, &mut negotiated);
    assert_eq!(kinds(step), [reply_type::UNKNOWN]);
}

#[test]
fn read_only_export_offers_no_write_commands() {
    let offer = Offer { read_only: true, ..OFFER };
    assert_eq!(offer.flags(&Negotiated::default()), 0b1_0000_0111);
}

#[test]
fn export_name_reply_is_padded_unless_declined() {
    let mut negotiated = Negotiated::default();
    assert_eq!(bytes_of(respond(1, b"vm.raw", &OFFER, &mut negotiated)).len(), 134);
    negotiated.no_zeroes = true;
    let step = respond(1, b"", &OFFER, &mut negotiated);
    assert_eq!(
        step,
        OptionReply::Transmit([&(1_u64 << 30).to_be_bytes()[..], &[0x09, 0x6d]].concat())
    );
    assert_eq!(respond(1, b"other", &OFFER, &mut negotiated), OptionReply::Close(vec![]));
}

#[test]
fn contexts_need_structured_replies_and_the_last_selection_wins() {
    let mut negotiated = Negotiated::default();
    let one = |query: &[u8]| named(b"", &[&[0, 0, 0, 1], &named(query, b"")[..]].concat());
    let wanted = one(b"base:allocation");
    assert_eq!(
        kinds(respond(SET_CONTEXT, &wanted, &OFFER, &mut negotiated)),
        [reply_type::INVALID]
    );
    assert_eq!(kinds(respond(8, b"", &OFFER, &mut negotiated)), [reply_type::ACK]);
    let step = respond(SET_CONTEXT, &wanted, &OFFER, &mut negotiated);
    let replies = replies(&bytes_of(step));
    assert_eq!(replies[0], (reply_type::META_CONTEXT, b"\0\0\0\x01base:allocation".to_vec()));
    assert!(negotiated.contexts.allocation);
    assert_eq!(
        kinds(respond(SET_CONTEXT, &one(b"base:"), &OFFER, &mut negotiated)),
        [reply_type::ACK]
    );
    assert!(negotiated.contexts.is_empty());
    for query in [one(b"base:"), named(b"vm.raw", &[0; 4])] {
        let listed = kinds(respond(9, &query, &OFFER, &mut negotiated));
        assert_eq!(listed, [reply_type::META_CONTEXT, reply_type::ACK]);
    }
    assert!(negotiated.contexts.is_empty(), "listing selects nothing");
}

#[test]
fn changes_since_a_snapshot_are_a_dirty_bitmap_context() {
    let offer = Offer { since: Some("monday"), ..OFFER };
    let mut negotiated = Negotiated { structured: true, ..Negotiated::default() };
    let query = named(b"qemu:dirty-bitmap:monday", b"");
    let wanted = named(b"", &[&[0, 0, 0, 1], &query[..]].concat());
    let replies = replies(&bytes_of(respond(SET_CONTEXT, &wanted, &offer, &mut negotiated)));
    assert_eq!(
        replies[0],
        (reply_type::META_CONTEXT, b"\0\0\0\x02qemu:dirty-bitmap:monday".to_vec())
    );
    assert!(negotiated.contexts.changes && !negotiated.contexts.allocation);
}

#[test]
fn list_abort_and_unknown_options_get_their_replies() {
    let mut negotiated = Negotiated::default();
    let listed = replies(&bytes_of(respond(3, b"", &OFFER, &mut negotiated)));
    assert_eq!(listed[0], (reply_type::SERVER, b"\0\0\0\x06vm.raw".to_vec()));
    assert_eq!(kinds(respond(3, b"x", &OFFER, &mut negotiated)), [reply_type::INVALID]);
    assert!(matches!(respond(2, b"x", &OFFER, &mut negotiated), OptionReply::Close(_)));
    for option in [0, 4, 5, 11, u32::MAX] {
        assert_eq!(
            kinds(respond(option, b"x", &OFFER, &mut negotiated)),
            [reply_type::UNSUPPORTED]
        );
    }
}

/// Counts that exceed the data, and trailing bytes.
#[test]
fn malformed_options_are_invalid() {
    let mut negotiated = Negotiated { structured: true, ..Negotiated::default() };
    let full = named(b"vm.raw", &[0, 2, 0, 3, 0, 1]);
    for len in 0..full.len() {
        assert_eq!(
            kinds(respond(GO, &full[..len], &OFFER, &mut negotiated)),
            [reply_type::INVALID],
            "{len}"
        );
    }
    let many = named(b"", &[0xff; 4]);
    assert_eq!(kinds(respond(SET_CONTEXT, &many, &OFFER, &mut negotiated)), [reply_type::INVALID]);
    let more = [&full[..], &[0]].concat();
    assert_eq!(kinds(respond(GO, &more, &OFFER, &mut negotiated)), [reply_type::INVALID]);
}

/// Any input gets complete replies, and transmission starts only on request.
#[test]
fn random_options_get_well_formed_replies() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..100_000 {
        let option = rng.u32(..13);
        let len = rng.usize(..40);
        // Small numbers, so that counts and lengths are often nearly right.
        let data: Vec<u8> = (0..len).map(|_| rng.u8(..9)).collect();
        let mut negotiated = Negotiated { structured: rng.bool(), ..Negotiated::default() };
        let step = respond(option, &data, &OFFER, &mut negotiated);
        let begins = matches!(step, OptionReply::Transmit(_));
        // `EXPORT_NAME` has no option replies.
        if option != 1 {
            let last = replies(&bytes_of(step)).pop().map(|(kind, _)| kind);
            assert_eq!(begins, option == 7 && last == Some(reply_type::ACK), "{data:?}");
        }
        assert!(negotiated.structured || negotiated.contexts.is_empty());
    }
}

//! Tests of `request.rs`.

use super::super::codec::Encoder;
use super::*;

/// A request as the kernel sends it.
fn encoded(opcode: u32, arguments: &[u8]) -> Vec<u8> {
    let len = u32::try_from(40 + arguments.len()).unwrap();
    let head = Encoder::default().u32(len).u32(opcode).u64(9).u64(7000).u32(1).u32(2).u64(0);
    head.bytes(arguments).0
}

fn decoded(opcode: u32, arguments: Encoder) -> Result<Operation, Errno> {
    let request = Request::decode(&encoded(opcode, &arguments.0)).unwrap();
    assert_eq!((request.unique, request.node, request.uid, request.gid), (9, 7000, 1, 2));
    request.operation
}

fn out() -> Encoder {
    Encoder::default()
}

#[test]
fn flock_and_fcntl_are_distinguished() {
    let lock = |kind: i32, flags: u32| {
        let out = out().u64(3).u64(77).u64(100).u64(199).u32(kind.cast_unsigned());
        out.u32(4711).u32(flags).u32(0)
    };
    let expected = Lock {
        handle: 3,
        lock_owner: 77,
        first: 100,
        last: 199,
        mode: Some(RangeMode::Write),
        pid: 4711,
        call: LockCall::Fcntl,
    };
    assert_eq!(decoded(31, lock(libc::F_WRLCK, 0)), Ok(Operation::Getlk(expected)));
    let flock = Lock { call: LockCall::Flock, mode: None, ..expected };
    let unlock = decoded(32, lock(libc::F_UNLCK, 1));
    assert_eq!(unlock, Ok(Operation::Setlk { lock: flock, waits: false }));
    let read = Lock { mode: Some(RangeMode::Read), ..expected };
    let waits = decoded(33, lock(libc::F_RDLCK, 0));
    assert_eq!(waits, Ok(Operation::Setlk { lock: read, waits: true }));
    assert_eq!(decoded(32, lock(9, 0)), Err(Errno::INVAL));
}

#[test]
fn a_truncated_write_is_rejected() {
    let flags = bits(libc::O_APPEND | libc::O_DSYNC);
    let write = out().u64(3).u64(1 << 40).u32(5).u32(4).u64(0).u32(flags).u32(0);
    let short = decoded(16, Encoder(write.0.clone()).bytes(b"four"));
    assert_eq!(short, Err(Errno::INVAL));
    let writer = Some(Writer { keeps_set_ids: false, gid: 2 });
    let kind = WriteKind { is_direct: false, append: true, writer, durable: true };
    let (data, at) = (b"bytes".to_vec(), 1 << 40);
    let expected = Operation::Write { handle: 3, at, data: data.into(), kind };
    assert_eq!(decoded(16, write.bytes(b"bytes")), Ok(expected));
}

#[test]
fn times_before_1970_keep_their_nanoseconds() {
    let which = valid::ATIME | valid::MTIME_NOW | valid::MTIME | valid::MODE;
    let before = (-2i64).cast_unsigned();
    let times = out().u32(which).u32(0).u64(0).u64(5).u64(0).u64(before).u64(0).u64(0);
    let rest = times.u32(800_000_000).u32(0).u32(0).u32(0o100_640).u32(0).u32(8).u32(9).u32(0);
    let atime = Some(SetTime::At(Timestamp { seconds: -2, nanos: 800_000_000 }));
    let set = SetAttr { mode: Some(0o640), ..SetAttr::default() };
    let mtime = Some(SetTime::Now);
    assert_eq!(decoded(4, rest), Ok(Operation::Setattr { handle: None, set, atime, mtime }));
}

#[test]
fn variable_length_arguments_are_decoded() {
    let rename = out().u64(8000).u32(libc::RENAME_EXCHANGE).u32(0).bytes(b"old\0new\0");
    let (name, to_name) = (b"old".to_vec(), b"new".to_vec());
    let mode = RenameMode::Exchange;
    assert_eq!(decoded(45, rename), Ok(Operation::Rename { name, to: 8000, to_name, mode }));
    let (name, value) = (b"user.a".to_vec(), b"\0\x01".to_vec());
    let set = out().u32(2).u32(0).bytes(b"user.a\0\0\x01");
    let mode = XattrMode::Any;
    let expected = Operation::Setxattr { name, value, mode, keeps_set_gid: true };
    assert_eq!(decoded(21, set), Ok(expected.clone()));
    let longer = |kills: u32| out().u32(2).u32(0).u32(kills).u32(0).bytes(b"user.a\0\0\x01");
    assert_eq!(decoded(21, longer(0)), Ok(expected));
    let Ok(Operation::Setxattr { keeps_set_gid, .. }) = decoded(21, longer(1)) else {
        panic!("it is a request");
    };
    assert!(!keeps_set_gid);
    let forget = out().u32(2).u32(0).u64(1).u64(2).u64(3).u64(4);
    assert_eq!(decoded(42, forget), Ok(Operation::Forget { nodes: vec![(1, 2), (3, 4)] }));
}

#[test]
fn decoding_arbitrary_bytes_never_panics() {
    let mut rng = fastrand::Rng::with_seed(1);
    for opcode in 0..64 {
        assert_eq!(Request::decode(&encoded(opcode, &[])[..39]), None);
        for len in 0..130 {
            let arguments: Vec<u8> = (0..len).map(|_| rng.u8(..) & rng.u8(..)).collect();
            Request::decode(&encoded(opcode, &arguments)).unwrap();
        }
    }
    assert_eq!(decoded(63, out()), Err(Errno::NOSYS));
}

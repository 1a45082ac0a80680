//! State transitions of a request, without real I/O.

use lunfs_core::env::Instant;

use super::*;

fn request(op: Op, len: usize) -> Request {
    Request::new(op, 8192, Buffer::unfilled(len), oneshot::channel().0)
}

fn image() -> Storage {
    Storage { is_device: false, has_plain_fua: false }
}

fn read(len: usize) -> Request {
    request(Op::Read, len)
}

fn write(len: usize, until: Instant) -> Request {
    request(Op::Write { fua: false, until }, len)
}

fn durable_write(len: usize, until: Instant) -> Request {
    request(Op::Write { fua: true, until }, len)
}

#[test]
fn a_short_write_resumes_at_a_block_boundary() {
    let mut request = write(4096, Instant::FAR);
    assert_eq!(request.advance(1000, 512, image), None);
    assert_eq!(request.done, 512, "the torn block is written again");
    assert_eq!(request.advance(3584, 512, image), Some(Ok(())));
}

#[test]
fn no_progress_is_an_error() {
    assert!(matches!(read(4096).advance(0, 512, image), Some(Err(IoError::Failed(_)))));
    assert!(matches!(
        write(4096, Instant::FAR).advance(511, 512, image),
        Some(Err(IoError::InDoubt(_)))
    ));
}

#[test]
fn a_device_error_leaves_writes_in_doubt_reads_failed_and_flushes_unflushed() {
    assert!(matches!(read(512).advance(-libc::EIO, 512, image), Some(Err(IoError::Failed(_)))));
    let mut doubtful = write(512, Instant::FAR);
    assert!(matches!(doubtful.advance(-libc::EIO, 512, image), Some(Err(IoError::InDoubt(_)))));
    let mut flush = request(Op::Flush, 0);
    assert!(matches!(flush.advance(-libc::EIO, 512, image), Some(Err(IoError::Unflushed(_)))));
    let mut durable = durable_write(512, Instant::FAR);
    assert!(matches!(durable.advance(-libc::EIO, 512, image), Some(Err(IoError::Unflushed(_)))));
}

#[test]
fn an_expired_fua_write_is_not_a_flush_failure() {
    let mut begun = durable_write(4096, Instant(1));
    assert_eq!(begun.advance(512, 512, image), None);
    assert!(matches!(begun.deadline_error(), Some(IoError::InDoubt(_))));
}

#[test]
fn retries_after_eagain_are_bounded() {
    let mut request = read(512);
    let again = (0..).take_while(|_| request.advance(-libc::EAGAIN, 512, image).is_none()).count();
    assert_eq!(again, ATTEMPTS_MAX as usize);
}

#[test]
fn a_late_write_was_never_submitted_but_its_late_rest_is_in_doubt() {
    let late = write(4096, Instant(1));
    assert_eq!(late.deadline_error(), Some(IoError::LeaseExpired));
    let mut begun = write(4096, Instant(1));
    assert_eq!(begun.advance(512, 512, image), None);
    assert!(matches!(begun.deadline_error(), Some(IoError::InDoubt(_))));
    let mut tried = write(4096, Instant(1));
    assert_eq!(tried.advance(-libc::EINTR, 512, image), None);
    assert!(matches!(tried.deadline_error(), Some(IoError::InDoubt(_))));
    assert_eq!(read(4096).deadline_error(), None, "reads need no lease");
}

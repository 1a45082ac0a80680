//! A thread pool for blocking I/O where io_uring is unavailable: `kernel.io_uring_disabled`,
//! seccomp filters of containers, or Linux before 5.6.
//!
//! It gives the same guarantees as the io_uring driver: the deadline is checked right before each
//! submission, and a system call in flight holds the open file description and its locks.

use std::io::{self, IoSlice};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use lunfs_core::env::IoError;
use rustix::io::ReadWriteFlags;

use super::driver::AbortOnPanic;
use super::errno::{Op, Storage};
use super::request::Request;
use super::source::Source;

/// The number of threads, and so the queue depth.
const THREADS: usize = 32;

/// Starts the threads. They exit once the channel is closed and drained.
pub fn start(source: &Arc<Source>) -> io::Result<Sender<Request>> {
    let (commands, queue) = channel();
    let queue = Arc::new(Mutex::new(queue));
    for _ in 0..THREADS {
        let (source, queue) = (Arc::clone(source), Arc::clone(&queue));
        spawn("lunfs-disk", move || serve(&source, &queue))?;
    }
    Ok(commands)
}

fn serve(source: &Source, queue: &Mutex<Receiver<Request>>) {
    let _abort = AbortOnPanic;
    // One thread waits for a command, the others for the mutex.
    let next = || queue.lock().expect("a panic ends the process").recv();
    while let Ok(mut request) = next() {
        let outcome = execute(source, &mut request);
        request.complete(source, outcome);
    }
}

fn execute(source: &Source, request: &mut Request) -> Result<(), IoError> {
    let unit = source.capabilities().logical_block as usize;
    // Terminates: each round completes a block or uses up a retry.
    loop {
        if let Some(late) = request.deadline_error() {
            return Err(late);
        }
        let result = submit(source, request);
        // The kernel flushes after every synchronous write with `RWF_DSYNC` (R11).
        let storage = || Storage { has_plain_fua: false, ..Storage::of(source) };
        if let Some(outcome) = request.advance(result, unit, storage) {
            return outcome;
        }
    }
}

/// Returns the result in io_uring's convention: a byte count or a negative errno.
fn submit(source: &Source, request: &mut Request) -> i32 {
    let (op, at, rest) = request.rest();
    let done = match op {
        Op::Read => rustix::io::pread(source, request.unfilled(), at),
        Op::Write { fua, .. } => {
            let flags = if fua { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
            rustix::io::pwritev2(source, &[IoSlice::new(rest)], at, flags)
        }
        Op::Flush => rustix::fs::fdatasync(source).map(|()| 0),
    };
    match done {
        Ok(count) => i32::try_from(count).expect("the kernel moves less than 2 GiB at once"),
        Err(e) => -e.raw_os_error(),
    }
}

pub(super) fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name(name.to_owned()).spawn(body).map(drop)
}

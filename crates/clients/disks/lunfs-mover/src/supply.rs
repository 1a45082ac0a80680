//! Serves a source to the daemon that has started this process. `lunfs-api` has the protocol.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use lunfs_api::source::{Answer, Ask, Description};
use lunfs_client::control;
use lunfs_client::failure::require;
use lunfs_format::is_blank;
use lunfs_rules::limits::PIECE;
use lunfs_sys::locked;

use crate::job::Pace;

/// As many as the daemon has requests in flight, so that a miss never queues.
const WORKERS: usize = 34;

/// The contents of a disk.
pub trait Image: Sync {
    /// Its size in bytes.
    fn size(&self) -> u64;
    /// A value that changes with its contents, and is the same on all machines.
    fn identity(&self) -> Result<u64>;
    /// An offset up to which all from `at` on is certain to be zeroes.
    fn zeroes_end(&self, at: u64) -> Result<u64>;
    /// Fills a buffer.
    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()>;
}

/// The socket to the daemon.
pub struct Daemon {
    socket: File,
    writing: Mutex<()>,
    name: String,
}

impl Daemon {
    /// The daemon that wants this source.
    pub fn of(source: &Description) -> Result<Daemon> {
        // A busy mount names its users, and this one was started as `exe`.
        drop(std::fs::write("/proc/self/comm", "lunfs-supply"));
        let socket = io::stdin().as_fd().try_clone_to_owned()?.into();
        Ok(Daemon { socket, writing: Mutex::default(), name: source.name.clone() })
    }

    fn next(&self) -> Option<Ask> {
        let mut bytes = [0; 16];
        (&self.socket).read_exact(&mut bytes).ok().map(|()| Ask::decode(bytes))
    }

    fn answer(&self, tag: u64, outcome: Result<(Answer, &[u8]), &anyhow::Error>) {
        let why = outcome.err().map(|why| format!("cannot read {}: {why:#}", self.name));
        let failure = (
            Answer { has_failed: true, ..Answer::default() },
            why.as_deref().unwrap_or_default().as_bytes(),
        );
        let (head, bytes) = outcome.unwrap_or(failure);
        let head = Answer { tag, len: bytes.len() as u64, ..head }.encode();
        let _writing = locked(&self.writing);
        // If the daemon has gone, so has the next request.
        drop([&head, bytes].iter().try_for_each(|part| (&self.socket).write_all(part)));
    }

    /// Gives every request this result: that of a release, or the failure to open the source.
    pub fn conclude(&self, result: &Result<()>) {
        while let Some(Ask { tag, .. }) = self.next() {
            self.answer(tag, result.as_ref().map(|()| (Answer::default(), &[][..])));
        }
    }

    /// Serves an image, in the background at the pace that the guests of a mount leave. The
    /// process ends with the socket.
    pub fn serve(&self, image: &dyn Image, point: &Path, rate: Option<u64>) -> Result<()> {
        let pace = Arc::new(Pace::new(rate));
        let _follower = pace.follow(Vec::from_iter(control::mount_at(point)?), |_| true);
        let (queue, asks) = channel();
        let asks = Mutex::new(asks);
        let next = || locked(&asks).recv();
        let work = || {
            let mut buffer = Vec::new();
            while let Ok(Ask { tag, at }) = next() {
                let head = match at {
                    Some(at) => piece(image, at, &mut buffer),
                    None => pace.admit(PIECE).map(|()| Answer::default()),
                };
                let len = head.as_ref().map_or(0, |head| head.len);
                pace.advance(len, len);
                self.answer(tag, head.as_ref().map(|head| (*head, &buffer[..len as usize])));
            }
        };
        std::thread::scope(|threads| {
            (0..WORKERS).for_each(|_| drop(threads.spawn(work)));
            while self.next().is_some_and(|ask| queue.send(ask).is_ok()) {}
            // A worker may wait for a server.
            std::process::exit(0)
        })
    }
}

fn piece(image: &dyn Image, at: u64, buffer: &mut Vec<u8>) -> Result<Answer> {
    let size = image.size();
    require!(at < size, Failed, "it has only {size} bytes");
    let (end, mut zeroes_end) = (size.min(at + PIECE), image.zeroes_end(at)?);
    if zeroes_end < end {
        buffer.resize((end - at) as usize, 0);
        image.read(at, buffer)?;
        zeroes_end = if is_blank(buffer) { end } else { at };
    }
    let len = if zeroes_end < end { end - at } else { 0 };
    // After the read, so that no change goes unnoticed.
    Ok(Answer { identity: image.identity()?, size, zeroes_end, len, ..Answer::default() })
}

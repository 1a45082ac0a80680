//! Works on pieces in parallel, and takes the results in order, with a bounded number in flight.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_format::{BLOCK, is_blank};
use lunfs_sys::locked;
use rustix::fs::{FallocateFlags, fallocate};

/// The most data in a piece: one request of FUSE.
pub const PIECE: u64 = 1 << 20;
/// Threads, each with one request to the storage.
const WORKERS: usize = 16;
/// Pieces that are begun and not taken yet.
const WINDOW: usize = 32;

/// A range of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Its offset.
    pub at: u64,
    /// Its length.
    pub len: u64,
    /// Otherwise it reads as zeroes.
    pub has_data: bool,
}

impl Piece {
    /// Its end.
    pub fn end(self) -> u64 {
        self.at + self.len
    }

    /// The bytes to read.
    pub fn data(self) -> u64 {
        if self.has_data { self.len } else { 0 }
    }

    /// Cuts data at the multiples of `unit`.
    pub fn split(self, unit: u64) -> impl Iterator<Item = Piece> {
        let mut at = self.at;
        std::iter::from_fn(move || {
            let end =
                if self.has_data { self.end().min((at / unit + 1) * unit) } else { self.end() };
            let at = std::mem::replace(&mut at, end);
            (at < end).then_some(Piece { at, len: end - at, ..self })
        })
    }
}

/// Calls `work` for each item on other threads, and `done` with the results in the items' order.
/// After an error of `items`, the earlier ones are still finished. No thread outlives the call.
pub fn run<T: Send, R: Send>(
    items: impl Iterator<Item = Result<T>>,
    work: impl Fn(T) -> Result<R> + Sync,
    done: impl FnMut(R) -> Result<()>,
) -> Result<()> {
    run_paced(items, |_| Ok(()), work, done)
}

/// Like [`run`], but each item first waits for `admit`, in the items' order. If later ones could
/// overtake it there, their work would be lost at a stop, and a stream would stall and then burst.
pub fn run_paced<T: Send, R: Send>(
    items: impl Iterator<Item = Result<T>>,
    admit: impl Fn(&T) -> Result<()> + Sync,
    work: impl Fn(T) -> Result<R> + Sync,
    mut done: impl FnMut(R) -> Result<()>,
) -> Result<()> {
    let (queue, jobs) = channel::<(T, SyncSender<Result<R>>)>();
    let jobs = Mutex::new(jobs);
    let next = || {
        let turn = locked(&jobs);
        let (item, reply) = turn.recv().ok()?;
        Some((admit(&item).map(|()| item), reply))
    };
    let serve = || {
        while let Some((admitted, reply)) = next() {
            drop(reply.send(admitted.and_then(&work)));
        }
    };
    std::thread::scope(|threads| {
        let (queue, mut window) = (queue, VecDeque::<Receiver<Result<R>>>::new());
        let mut take = |reply: Receiver<_>| done(reply.recv().context("a thread has panicked")??);
        let mut result = Ok(());
        for (count, item) in items.enumerate() {
            let Ok(item) = item else {
                result = item.map(drop);
                break;
            };
            if count < WORKERS {
                threads.spawn(serve);
            }
            let (reply, answer) = sync_channel(1);
            drop(queue.send((item, reply)));
            window.push_back(answer);
            if window.len() == WINDOW {
                window.pop_front().map(&mut take).transpose()?;
            }
        }
        window.into_iter().try_for_each(take).and(result)
    })
}

/// Lends this thread's memory for a piece, which begins at a page.
pub fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    thread_local!(static BUFFER: RefCell<Vec<u8>> = vec![0; PIECE as usize + BLOCK].into());
    BUFFER.with_borrow_mut(|buffer| {
        let start = buffer.as_ptr().align_offset(BLOCK);
        work(&mut buffer[start..])
    })
}

/// The most bytes of a system call on this memory. FUSE cuts one after 256 pages. If that is within
/// a block, the daemon copies both parts, and reads the block in order to write it.
fn request_len(bytes: &[u8]) -> usize {
    PIECE as usize / if bytes.as_ptr().addr().is_multiple_of(BLOCK) { 1 } else { 2 }
}

/// Copies a piece to the same offset. `is_zeroed`: the target reads as zeroes there.
pub fn copy(
    piece: Piece,
    read: impl FnOnce(u64, &mut [u8]) -> Result<()>,
    to: &File,
    is_zeroed: bool,
) -> Result<()> {
    with_buffer(|buffer| {
        let bytes = &mut buffer[..usize::try_from(piece.data())?];
        read(piece.at, bytes)?;
        write(to, piece, bytes, is_zeroed)
    })
}

/// Copies a piece of data onto zeroes, and leaves out each of its blocks that has only zeroes.
pub fn copy_sparse(piece: Piece, from: &File, to: &File) -> Result<()> {
    with_buffer(|buffer| {
        let bytes = &mut buffer[..usize::try_from(piece.len)?];
        read(from, piece.at, bytes)?;
        write_sparse(to, piece.at, bytes)
    })
}

/// Writes onto zeroes, and leaves out each block that has only zeroes.
pub fn write_sparse(to: &File, mut at: u64, bytes: &[u8]) -> Result<()> {
    let (first, blank) = (at, Vec::from_iter(bytes.chunks(BLOCK).map(is_blank)));
    for run in blank.chunk_by(|a, b| a == b) {
        let rest = &bytes[usize::try_from(at - first)?..];
        let part = &rest[..rest.len().min(run.len() * BLOCK)];
        if !run[0] {
            write_data(to, at, part).with_context(|| format!("cannot write at offset {at}"))?;
        }
        at += part.len() as u64;
    }
    Ok(())
}

/// Fills a buffer.
pub fn read(from: &File, at: u64, bytes: &mut [u8]) -> Result<()> {
    // A mount refuses a direct read of the first byte alone, by which QEMU probes the alignment.
    if let (0, [only]) = (at, &mut *bytes) {
        let mut two = [0; 2];
        require!(from.read_at(&mut two, 0)? > 0, Failed, "the file is empty");
        *only = two[0];
        return Ok(());
    }
    let len = request_len(bytes);
    (at..).step_by(len).zip(bytes.chunks_mut(len)).try_for_each(|(at, part)| {
        from.read_exact_at(part, at).with_context(|| format!("cannot read at offset {at}"))
    })
}

fn write_data(to: &File, at: u64, bytes: &[u8]) -> std::io::Result<()> {
    let len = request_len(bytes);
    let mut parts = (at..).step_by(len).zip(bytes.chunks(len));
    parts.try_for_each(|(at, part)| to.write_all_at(part, at))
}

/// Writes a piece. Zeroes, or no bytes at all, become a hole.
pub fn write(to: &File, piece: Piece, bytes: &[u8], is_zeroed: bool) -> Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let written = match is_blank(bytes) {
        true if is_zeroed => Ok(()),
        true => fallocate(to, hole, piece.at, piece.len).map_err(Into::into),
        false => write_data(to, piece.at, bytes),
    };
    written.with_context(|| format!("cannot write at offset {}", piece.at))
}

#[cfg(test)]
mod tests {
    use anyhow::{anyhow, ensure};

    use super::*;

    #[test]
    fn no_request_is_cut_within_a_block_and_all_bytes_arrive() {
        let file = rustix::fs::memfd_create("disk", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        let (file, len) = (File::from(file), PIECE as usize + 5);
        let (data, mut found) =
            (Vec::from_iter((0..2 * len).map(|n| (n % 251) as u8)), vec![0; len]);
        for skew in [0, 16, 4095] {
            let bytes = &data[data.as_ptr().align_offset(BLOCK) + skew..][..len];
            let request = request_len(bytes);
            assert!(request.is_multiple_of(BLOCK) && (skew + request).div_ceil(4096) <= 256);
            write_data(&file, 8192, bytes).unwrap();
            read(&file, 8192, &mut found).unwrap();
            assert!(found == bytes, "{skew}");
        }
        assert_eq!(with_buffer(|buffer| request_len(buffer)), PIECE as usize);
    }

    #[test]
    fn results_are_taken_in_order_up_to_the_first_error() {
        for (bad_item, bad_work) in [(200, 200), (70, 200), (200, 50)] {
            let items = (0..100).map(|n| if n == bad_item { Err(anyhow!("item")) } else { Ok(n) });
            let work = |n| {
                ensure!(n != bad_work, "work");
                Ok(n)
            };
            let mut taken = Vec::new();
            let result = run(items, work, |n| {
                taken.push(n);
                Ok(())
            });
            let end = bad_item.min(bad_work).min(100);
            assert_eq!((taken, result.is_ok()), ((0..end).collect(), end == 100));
        }
    }

    #[test]
    fn data_is_cut_at_multiples_of_a_piece_and_zeroes_are_not() {
        let piece = |at, len, has_data| Piece { at, len, has_data };
        let cut: Vec<_> = piece(PIECE - 512, PIECE + 1024, true).split(PIECE).collect();
        let parts = [(PIECE - 512, 512), (PIECE, PIECE), (2 * PIECE, 512)];
        assert_eq!(cut, parts.map(|(at, len)| piece(at, len, true)));
        assert_eq!(piece(0, 9 * PIECE, false).split(PIECE).count(), 1);
    }
}

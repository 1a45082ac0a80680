//! Turns the segments of a request into few commands for the LUN.
//!
//! Invariants:
//! - The memory of a command spans at most `PAGES_MAX` pages. The kernel splits larger I/O, and a
//!   missing page in one of the parts then looks like an error of the LUN.
//! - Only the blocks of the request's segments reach its memory. Those that a command reads between
//!   two segments go to a buffer of that command alone, since a transport may check their sums
//!   there.

use std::io;

use lunfs_core::Segment;

use super::uring::Vector;
use crate::lun::{Buffer, Limits, PAGES_MAX};

const PAGE: u64 = 4096;
/// A read goes on across this many bytes that it does not need, rather than begin a new command.
const GAP_MAX: u64 = 32 << 10;
/// The latest commands that a segment may join. Each layer of a disk may have one.
const OPEN_MAX: usize = 8;

/// A contiguous LUN range, and memory of the same length.
#[derive(Debug)]
pub struct Run {
    pub at: u64,
    pub memory: Vec<Vector>,
    /// The memory of its gaps.
    gaps: Vec<Buffer>,
}

/// The memory of a request's data.
pub trait RequestMemory {
    /// The memory of a range.
    fn vectors(&mut self, from: u64, len: u64) -> io::Result<Vec<Vector>>;
    /// Zeroes a range.
    fn zero(&mut self, from: u64, len: u64) -> io::Result<()>;
}

fn pages_of(memory: &[Vector]) -> u64 {
    memory.iter().map(Vector::range).map(|(start, len)| (start % PAGE + len).div_ceil(PAGE)).sum()
}

impl Run {
    pub fn new(at: u64, memory: Vec<Vector>) -> Run {
        Run { at, memory, gaps: Vec::new() }
    }

    pub fn len(&self) -> u64 {
        self.memory.iter().map(|vector| vector.range().1).sum()
    }

    /// The bytes between its end and a later read that it can take too.
    fn gap_before(&self, next: &Run) -> Option<u64> {
        let gap = next.at.checked_sub(self.at + self.len()).filter(|gap| *gap <= GAP_MAX)?;
        let pages = pages_of(&self.memory) + gap.div_ceil(PAGE) + pages_of(&next.memory);
        (pages <= PAGES_MAX).then_some(gap)
    }

    fn append(&mut self, gap: u64, next: Run) {
        if gap > 0 {
            let mut buffer = Buffer::unfilled(gap as usize);
            self.memory.push(Vector::of(&mut buffer));
            self.gaps.push(buffer);
        }
        self.memory.extend(next.memory);
    }
}

/// The first command for a range of the data, which lies at `at` on the LUN.
fn first_run(data: &mut impl RequestMemory, from: u64, len: u64, at: u64) -> io::Result<Run> {
    let mut len = len.min(PAGES_MAX * PAGE);
    loop {
        let memory = data.vectors(from, len)?;
        if pages_of(&memory) <= PAGES_MAX || len <= PAGE {
            return Ok(Run::new(at, memory));
        }
        len = (len / 2).next_multiple_of(PAGE);
    }
}

/// Pairs the segments with the memory of the data, and zeroes that of holes. A write has `limits`.
pub fn runs(
    data: &mut impl RequestMemory,
    segments: &[Segment],
    limits: Option<Limits>,
) -> io::Result<Vec<Run>> {
    let mut runs: Vec<Run> = Vec::new();
    let mut from = 0;
    for segment in segments {
        let end = from + segment.len;
        let Some(start) = segment.at else {
            data.zero(from, segment.len)?;
            from = end;
            continue;
        };
        while from < end {
            let at = start + segment.len - (end - from);
            let limit = limits.map_or(u64::MAX, |limits| limits.len_at(at));
            let next = first_run(data, from, limit.min(end - from), at)?;
            from += next.len();
            let mut open = runs.iter_mut().rev().take(if limits.is_some() { 0 } else { OPEN_MAX });
            match open.find_map(|run| Some((run.gap_before(&next)?, run))) {
                Some((gap, run)) => run.append(gap, next),
                None => runs.push(next),
            }
        }
    }
    Ok(runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: u64 = 1 << 40;

    /// Data at an address that is never accessed, and its zeroed ranges.
    struct At(u64, Vec<(u64, u64)>);

    impl RequestMemory for At {
        fn vectors(&mut self, from: u64, len: u64) -> io::Result<Vec<Vector>> {
            let iov_base = std::ptr::without_provenance_mut((self.0 + from) as usize);
            Ok(vec![Vector(libc::iovec { iov_base, iov_len: len as usize })])
        }

        fn zero(&mut self, from: u64, len: u64) -> io::Result<()> {
            self.1.push((from, len));
            Ok(())
        }
    }

    /// The first block of each command, and the pages of the data that it has; `gap` for others.
    fn commands(data: &mut At, blocks: &[(Option<u64>, u64)], limits: Option<Limits>) -> String {
        let segment = |(at, len): &(Option<u64>, u64)| Segment {
            at: at.map(|at| at * PAGE),
            len: len * PAGE,
        };
        let all = runs(data, &Vec::from_iter(blocks.iter().map(segment)), limits).unwrap();
        let part = |(start, len): (u64, u64)| match start.checked_sub(data.0) {
            Some(from) if from < 1 << 30 => format!(" {}+{}", from / PAGE, len / PAGE),
            _ => format!(" gap+{}", len / PAGE),
        };
        let describe = |run: &Run| {
            let parts = run.memory.iter().map(Vector::range).map(part);
            format!("{}:{}", run.at / PAGE, String::from_iter(parts))
        };
        Vec::from_iter(all.iter().map(describe)).join(", ")
    }

    #[test]
    fn a_read_goes_on_across_short_gaps_and_a_write_never_does() {
        let blocks = [(Some(100), 2), (Some(900), 1), (None, 1), (Some(104), 3), (Some(116), 1)];
        let mut data = At(BASE, Vec::new());
        assert_eq!(commands(&mut data, &blocks, None), "100: 0+2 gap+2 4+3, 900: 2+1, 116: 7+1");
        assert_eq!(data.1, [(3 * PAGE, PAGE)]);
        let written = commands(&mut data, &[blocks[0], blocks[3]], Some(Limits::NONE));
        assert_eq!(written, "100: 0+2, 104: 2+3");
    }

    #[test]
    fn no_command_spans_more_pages_than_the_kernel_takes_at_once() {
        let of = |start, blocks: &[_]| commands(&mut At(start, Vec::new()), blocks, None);
        assert_eq!(of(BASE, &[(Some(0), 257)]), "0: 0+256, 256: 256+1");
        assert_eq!(of(BASE + 512, &[(Some(0), 256)]), "0: 0+128, 128: 128+128");
        assert_eq!(of(BASE, &[(Some(0), 250), (Some(255), 2)]), "0: 0+250, 255: 250+2");
    }
}

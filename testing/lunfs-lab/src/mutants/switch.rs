//! Run-time switches for the mutations. This file is compiled only into the mutated copy of
//! lunfs-rules, from which the core imports it.
//!
//! `LUNFS_MUTANT=N,M` enables mutations N and M. `LUNFS_REACHED=FILE` appends the id of each point
//! to the file, as four bytes, when it is first reached. A mutation counts as reached only where it
//! would make a difference: `<` replaced by `<=` when both sides are equal, a condition replaced by
//! `true` when it is false.
//!
//! Nothing is inlined: with thousands of call sites, that would dominate the build time.

use std::fs::File;
use std::io::Write as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const POINTS_MAX: usize = 1 << 16;

static REACHED: [AtomicBool; POINTS_MAX] = [const { AtomicBool::new(false) }; POINTS_MAX];
static ENABLED: LazyLock<Vec<bool>> = LazyLock::new(|| {
    let mut enabled = vec![false; POINTS_MAX];
    for id in std::env::var("LUNFS_MUTANT").unwrap_or_default().split_terminator(',') {
        enabled[id.parse::<usize>().expect("LUNFS_MUTANT holds ids")] = true;
    }
    enabled
});
static REPORT: LazyLock<Option<File>> = LazyLock::new(|| {
    let path = std::env::var_os("LUNFS_REACHED")?;
    Some(File::create(path).expect("LUNFS_REACHED is writable"))
});

/// Records that a point was reached.
#[inline(never)]
pub fn at(point: u32) {
    if !REACHED[point as usize].load(Relaxed) {
        report(point);
    }
}

#[cold]
fn report(point: u32) {
    REACHED[point as usize].store(true, Relaxed);
    if let Some(mut report) = REPORT.as_ref() {
        report.write_all(&point.to_le_bytes()).expect("LUNFS_REACHED is writable");
    }
}

/// Whether a mutation is enabled. Does not count as reaching it.
#[inline(never)]
pub fn peek(point: u32) -> bool {
    ENABLED[point as usize]
}

/// Records that a mutation was reached, and returns whether it is enabled.
#[inline(never)]
pub fn on(point: u32) -> bool {
    if !REACHED[point as usize].load(Relaxed) {
        report(point);
    }
    ENABLED[point as usize]
}

/// A condition that one mutation replaces by `true` and another by `false`. Zero is no mutation.
#[inline(never)]
pub fn condition(to_true: u32, to_false: u32, value: bool) -> bool {
    if value { to_false == 0 || !on(to_false) } else { to_true != 0 && on(to_true) }
}

/// Returns `mutated` if the mutation is enabled, otherwise `value`.
#[inline(never)]
pub fn either(point: u32, value: bool, mutated: bool) -> bool {
    if value != mutated && on(point) { mutated } else { value }
}

/// Discards the error if the mutation is enabled.
#[inline(never)]
pub fn ignored<T, E>(point: u32, result: Result<T, E>) -> Result<Option<T>, E> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(_) if on(point) => Ok(None),
        Err(error) => Err(error),
    }
}

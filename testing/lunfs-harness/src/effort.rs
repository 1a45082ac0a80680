//! How much of a search a test runs: a sample, or in a soak all of it.

/// The environment variable that selects the exhaustive forms.
pub const EXHAUSTIVE: &str = "LUNFS_EXHAUSTIVE";

/// Whether a test runs all its cases, such as a kill at every step. It then has no time limit.
pub fn is_exhaustive() -> bool {
    std::env::var_os(EXHAUSTIVE).is_some()
}

/// `sample`, or `all` in the exhaustive form.
pub fn sample_or<T>(sample: T, all: T) -> T {
    if is_exhaustive() { all } else { sample }
}

/// The steps at which a test interrupts an operation: every one from 0 in the exhaustive form, and
/// otherwise every fifth. Tests of one operation differ in `phase`, and so share out its steps.
pub fn steps(phase: usize) -> impl Iterator<Item = usize> {
    let stride = sample_or(5, 1);
    (phase % stride..).step_by(stride)
}

//! Ratios of medians, their geometric mean, and its confidence interval.

use crate::prove::median;
use crate::prove::writer::Rng;

/// Seeds every random order and sample of the benchmark.
pub const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
const RESAMPLES: usize = 2000;

/// The rates of lunfs and of its baseline at one point, for each round.
pub type Pairs = Vec<(f64, f64)>;

/// The geometric mean of the points' ratios of medians. All points have the same rounds.
pub fn mean_ratio(points: &[Pairs]) -> f64 {
    mean_ratio_in(points, &Vec::from_iter(0..points[0].len()))
}

/// The 95 % percentile bootstrap interval of [`mean_ratio`]. Whole rounds are resampled, because
/// the rates of one round share the machine's state.
pub fn interval(points: &[Pairs]) -> (f64, f64) {
    let (count, mut random) = (points[0].len(), Rng(SEED));
    let mut resample = || Vec::from_iter((0..count).map(|_| random.below(count as u64) as usize));
    let mut means: Vec<f64> = (0..RESAMPLES).map(|_| mean_ratio_in(points, &resample())).collect();
    means.sort_by(f64::total_cmp);
    let tail = RESAMPLES / 40;
    (means[tail], means[RESAMPLES - 1 - tail])
}

fn mean_ratio_in(points: &[Pairs], rounds: &[usize]) -> f64 {
    let logarithms = points.iter().map(|pairs| ratio_in(pairs, rounds).ln());
    (logarithms.sum::<f64>() / points.len() as f64).exp()
}

fn ratio_in(pairs: &Pairs, rounds: &[usize]) -> f64 {
    let (mut ours, mut theirs): (Vec<f64>, Vec<f64>) =
        rounds.iter().map(|round| pairs[*round]).unzip();
    median(&mut ours) / median(&mut theirs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_close(a: f64, b: f64) -> bool {
        (a - b).abs() < 1e-9
    }

    /// Ratios that are spread evenly around 1.
    fn noisy(rounds: u32) -> Pairs {
        (0..rounds).map(|round| (0.5 + f64::from(round) / f64::from(rounds - 1), 1.0)).collect()
    }

    #[test]
    fn twice_as_fast_and_half_as_fast_cancel() {
        assert!(is_close(mean_ratio(&[vec![(200.0, 100.0)], vec![(3.0, 6.0)]]), 1.0));
    }

    #[test]
    fn an_outlier_does_not_move_the_ratio() {
        assert!(is_close(mean_ratio(&[vec![(30.0, 10.0), (1.0, 10.0), (30.0, 900.0)]]), 3.0));
    }

    #[test]
    fn drift_that_affects_both_sides_does_not_widen_the_interval() {
        let (low, high) = interval(&[(1..=15).map(|n| (f64::from(2 * n), f64::from(n))).collect()]);
        assert!(is_close(low, 2.0) && is_close(high, 2.0));
    }

    #[test]
    fn the_interval_of_one_point_is_that_of_a_median() {
        // The median of 15 draws is at most the 4th value with 2.5 % probability, by the binomial
        // distribution; the 5th with 8.8 %.
        let (low, high) = interval(&[noisy(15)]);
        assert!((0.71..0.79).contains(&low) && (1.21..1.29).contains(&high), "{low} {high}");
    }

    #[test]
    fn more_rounds_narrow_the_interval() {
        let [few, many] = [7, 101].map(|rounds| interval(&[noisy(rounds)]));
        assert!(few.0 < many.0 && many.0 < 1.0 && 1.0 < many.1 && many.1 < few.1);
    }
}

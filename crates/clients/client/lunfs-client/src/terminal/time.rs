//! Lengths of time for people: `500ms`, `30s`, `2m`, `2min`, `1h30m`, `90 days`.
//!
//! Every option reads the same units. Options differ only in their bounds, and in what a number
//! without a unit means.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use jiff::fmt::friendly::SpanParser;
use jiff::{Span, SpanRelativeTo};

const SYNTAX: &str = "a time is a whole number and ms, s, min, h, d or w, as in 30s, 1h30m or 90d";
/// Longer than any wait, and short enough to be added to any clock.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// A time. A number without a unit counts seconds.
pub fn parse(text: &str) -> Result<Duration> {
    counting(text, 1)
}

/// A time. A number without a unit counts hours.
pub fn or_hours(text: &str) -> Result<Duration> {
    counting(text, 3600)
}

/// A parser of the times between these numbers of seconds.
pub fn within(seconds: RangeInclusive<u64>) -> impl Fn(&str) -> Result<Duration> + Clone {
    let (min, max) = seconds.into_inner();
    move |text| {
        let (time, bounds) = (parse(text)?, Duration::from_secs(min)..=Duration::from_secs(max));
        ensure!(bounds.contains(&time), "it must be from {min} to {max} seconds");
        Ok(time)
    }
}

/// The age beyond which data is deleted or archived, where a guess would cost that data. It needs
/// a unit, and `6m` is refused: in the retention policy of backups, restic reads it as months.
pub fn age(text: &str) -> Result<Duration> {
    let span = span(text)?;
    let units = || text.split(|c: char| !c.is_alphabetic());
    if units().any(|unit| unit == "m") && !units().any(|unit| unit.starts_with(['h', 's'])) {
        let count = span.get_minutes();
        bail!("`m` could be minutes or months here: write {count}min or {}d", count * 31);
    }
    length(span)
}

fn counting(text: &str, unit: u64) -> Result<Duration> {
    match text.trim().parse::<f64>() {
        Ok(count) => {
            ensure!(count.is_finite() && count >= 0.0, SYNTAX);
            Ok(Duration::from_secs_f64((count * unit as f64).min(FOREVER.as_secs_f64())))
        }
        Err(_) => length(span(text)?),
    }
}

fn span(text: &str) -> Result<Span> {
    // It would read `1,000h` as one hour, and `30:00:00` without a unit.
    ensure!(!text.contains([',', ':']), SYNTAX);
    SpanParser::new().parse_span(text.trim()).ok().context(SYNTAX)
}

fn length(span: Span) -> Result<Duration> {
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok();
    let signed = signed.context("months and years differ in length: give days, as in 90d")?;
    Ok(Duration::try_from(signed).ok().context("a time cannot be negative")?.min(FOREVER))
}

/// A time in milliseconds.
pub fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A time in seconds, rounded up, since a wait that is too short is the unsafe one.
pub fn whole_seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

/// A length of time in its two largest units.
pub fn duration(seconds: u64) -> String {
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {:02}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h {:02}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {:02}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_parsers_read_the_same_units() {
        for (text, wanted) in [
            ("500ms", 500),
            ("0s", 0),
            ("1.5h", 5_400_000),
            ("1h30m", 5_400_000),
            (" 90 min ", 5_400_000),
            ("2 days", 172_800_000),
            ("2w", 1_209_600_000),
        ] {
            for parser in [parse, or_hours, age] {
                assert_eq!(parser(text).map(ms).ok(), Some(wanted), "{text}");
            }
        }
        for text in ["", "d", "-1", "-1d", "1d ago", "1M", "1mo", "1y", "nan", "inf", "1h30"] {
            assert!([parse, or_hours, age].iter().all(|parser| parser(text).is_err()), "{text}");
        }
    }

    #[test]
    fn a_number_without_a_unit_keeps_its_released_meaning() {
        assert_eq!([parse, or_hours].map(|parser| parser("36").unwrap().as_secs()), [36, 129_600]);
        assert_eq!(parse(&u64::MAX.to_string()).unwrap(), FOREVER);
    }

    #[test]
    fn an_age_is_never_guessed() {
        assert!(age("6m").unwrap_err().to_string().contains("6min or 186d"));
        assert!(
            ["30", "6 m", "1d6m", "6m7d", "6m2h", "2 weeks 6m", "1,000h", "30:00:00"]
                .iter()
                .all(|text| age(text).is_err())
        );
    }

    #[test]
    fn bounds_are_inclusive_and_seconds_are_rounded_up() {
        let read = |text| within(1..=240)(text).ok().map(whole_seconds);
        assert_eq!(
            ["999ms", "1", "1001ms", "4m", "241"].map(read),
            [None, Some(1), Some(2), Some(240), None]
        );
    }

    #[test]
    fn a_printed_time_can_be_typed_again() {
        for (seconds, text) in [(59, "59s"), (60, "1m 00s"), (3660, "1h 01m"), (90_000, "1d 01h")] {
            assert_eq!((&*duration(seconds), age(text).unwrap().as_secs()), (text, seconds));
        }
    }
}

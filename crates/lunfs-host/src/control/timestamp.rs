//! Timestamps as text.

use lunfs_format::Timestamp;

/// Formats a timestamp per RFC 3339, in UTC with milliseconds.
pub fn rfc3339(time: Timestamp) -> String {
    const DAY: i64 = 24 * 60 * 60;
    let (year, month, day) = date(time.seconds.div_euclid(DAY));
    let second = time.seconds.rem_euclid(DAY);
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:03}Z",
        second / 3600,
        second / 60 % 60,
        second % 60,
        time.nanos / 1_000_000
    )
}

/// Converts days since 1970-01-01 to year, month and day. Internally years start in March, so that
/// the leap day comes last. The calendar repeats every 400 years.
fn date(days: i64) -> (i64, i64, i64) {
    const OF_400_YEARS: i64 = 146_097;
    const BEFORE_1970: i64 = 719_468;
    let days = days + BEFORE_1970;
    let of_era = days.rem_euclid(OF_400_YEARS);
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month + 2) / 5 + 1;
    let year = days.div_euclid(OF_400_YEARS) * 400 + year_of_era;
    if month < 10 { (year, month + 3, day) } else { (year + 1, month - 9, day) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_per_rfc_3339() {
        let value = |seconds, nanos| rfc3339(Timestamp { seconds, nanos });
        assert_eq!(value(0, 0), "1970-01-01T00:00:00.000Z");
        assert_eq!(value(-1, 999_000_000), "1969-12-31T23:59:59.999Z");
        assert_eq!(value(951_782_400, 0), "2000-02-29T00:00:00.000Z");
        assert_eq!(value(951_868_799, 1_999_999), "2000-02-29T23:59:59.001Z");
        assert_eq!(value(1_709_164_800, 0), "2024-02-29T00:00:00.000Z");
        assert_eq!(value(1_795_757_500, 0), "2026-11-27T05:31:40.000Z");
        assert_eq!(value(4_107_542_400, 0), "2100-03-01T00:00:00.000Z");
        for any in [i64::MIN, i64::MAX] {
            value(any, u32::MAX);
        }
    }
}

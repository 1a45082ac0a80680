//! Timestamps as text.

use lunfs_format::Timestamp;

/// Formats a timestamp per RFC 3339, in UTC with milliseconds. One beyond the years of four digits
/// becomes the nearest within them.
pub fn rfc3339(Timestamp { seconds, nanos }: Timestamp) -> String {
    let nearest = if seconds < 0 { jiff::Timestamp::MIN } else { jiff::Timestamp::MAX };
    let time = jiff::Timestamp::new(seconds, nanos.min(999_999_999).cast_signed());
    format!("{:.3}", time.unwrap_or(nearest))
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
        assert!(value(i64::MIN, u32::MAX) < value(0, 0) && value(0, 0) < value(i64::MAX, u32::MAX));
    }
}

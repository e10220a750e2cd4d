//! Wall-clock times for the admin commands.

use holdfast_types::Timestamp;
use std::time::SystemTime;

/// This host's time.
pub fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_nanos(since.as_nanos() as i128)
}

/// Formats a time in UTC as RFC 3339, to the second.
pub fn date(at: Timestamp) -> String {
    let at = time::OffsetDateTime::from_unix_timestamp(at.seconds).unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let (year, month, day, (hour, minute, second)) = (at.year(), u8::from(at.month()), at.day(), at.to_hms());
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_formatted_as_rfc_3339() {
        let format_date = |seconds| date(Timestamp { seconds, nanos: 9 });
        assert_eq!(format_date(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_date(951_782_399), "2000-02-28T23:59:59Z");
        assert_eq!(format_date(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(format_date(1_795_761_287), "2026-11-27T06:34:47Z");
        assert_eq!(format_date(-1), "1969-12-31T23:59:59Z");
    }
}

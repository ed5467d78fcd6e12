//! Parses UTC observation times.

use alloc::format;
use jiff::Unit;
use jiff::civil::DateTime;
use jiff::tz::Offset;

/// Time formats found in track files, most common first.
const FORMATS: [&str; 4] = ["%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%d %H:%M", "%Y%m%d%H", "%Y-%m-%d"];
const UTC: [&str; 6] = ["Z", "UTC", "GMT", "+00:00", "+0000", "+00"];

const DAY_S: i64 = 86_400;

/// Parses `YYYYMMDD` and `HHMM` into Unix time. Accepts times whose leading zeros a spreadsheet has dropped.
pub fn compact(date: &str, time: &str) -> Option<i64> {
    if date.len() != 8 || time.is_empty() {
        return None;
    }
    if time == "2400" {
        return Some(compact(date, "0000")? + DAY_S);
    }
    seconds(DateTime::strptime("%Y%m%d%H%M", format!("{date}{time:0>4}")).ok()?)
}

/// Parses an ISO 8601 time such as `1992-08-16 18:00`, or `1992081618`, into Unix time rounded to the second.
pub fn iso(text: &str) -> Option<i64> {
    // The usual form needs none of the repairs below, which matters for millions of rows.
    if text.len() == 19
        && let Ok(time) = DateTime::strptime("%Y-%m-%d %H:%M:%S", text)
    {
        return seconds(time);
    }
    let text = UTC.iter().find_map(|zone| text.strip_suffix(zone)).unwrap_or(text);
    let text = text.trim_end().replace('T', " ");
    // pandas writes integers as `1992081618.0` if their column has missing values.
    let text = text.strip_suffix(".0").unwrap_or(&text);
    // 24:00 is midnight at the end of the day.
    if let Some((date, rest)) = text.split_once(" 24:00")
        && matches!(rest.trim_end_matches('0'), "" | ":" | ":00.")
    {
        return Some(iso(date)? + DAY_S);
    }
    seconds(FORMATS.iter().find_map(|format| DateTime::strptime(format, text).ok())?)
}

/// Returns the calendar year of a Unix time.
pub fn year(seconds: i64) -> Option<i32> {
    jiff::Timestamp::from_second(seconds).ok().map(|time| Offset::UTC.to_datetime(time).year().into())
}

fn seconds(time: DateTime) -> Option<i64> {
    let time = time.round(Unit::Second).ok()?;
    Offset::UTC.to_timestamp(time).ok().map(|time| time.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_time_formats_are_parsed() {
        assert_eq!(iso("1970-01-01 00:00:00"), Some(0));
        assert_eq!(iso("1992-08-16T18:00"), Some(713_988_000));
        assert_eq!(iso("1992081618.0"), Some(713_988_000));
        for text in [
            "1992-08-16 18:00:00.000040448",
            "1992-08-16T17:59:59.999986688",
            "1992-08-16 18:00:00+00:00",
            "1992-08-16 18:00:00 UTC",
            // The next two are the formats that SQL Server and PostgreSQL export.
            "1992-08-16 18:00:00.0000000 +00:00",
            "1992-08-16 18:00:00.001+00",
        ] {
            assert_eq!(iso(text), Some(713_988_000), "{text}");
        }
        assert_eq!(compact("19920816", "1800"), Some(713_988_000));
        assert_eq!((compact("19920816", "130"), compact("19920816", "0")), (Some(713_928_600), Some(713_923_200)));
        assert_eq!((compact("19920815", "2400"), iso("1992-08-15 24:00")), (Some(713_923_200), Some(713_923_200)));
        assert_eq!((compact("19920816", ""), iso("1992-08-15 24:00:00.000")), (None, Some(713_923_200)));
        assert_eq!(compact("20000229", "0000").zip(compact("20000301", "0000")), Some((951_782_400, 951_868_800)));
        for bad in
            ["", "1992-02-30 00:00", "1992-13-01", "1992-01-01 00:00:00:00", "é992-01-01", "19920816180", "1992-01"]
        {
            assert_eq!(iso(bad), None, "{bad}");
        }
        assert_eq!(compact("19000229", "0000"), None);
    }

    #[test]
    fn local_time_is_not_taken_for_utc() {
        for time in ["1992-08-16 18:00:00", "1992-08-16T18:00", "1992-08-16 24:00", "1992081618", "1992-08-16"] {
            for zone in ["+09:00", "-05", "-0500", "+00:30", " JST", " UTC+9"] {
                assert_eq!(iso(&format!("{time}{zone}")), None, "{time}{zone}");
            }
        }
    }
}

//! Parsing of time arguments such as `2h`, `yesterday` and `2026-12-20`.

use forge_api::text::day_or_time;
use forge_event::Timestamp;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const DAY_MS: u64 = 86_400_000;

/// Returns the current time according to the local clock.
pub fn now() -> Timestamp {
    Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64))
}

/// Parses a duration with units, such as `1h30m`, or in Slurm's notation, such as `01:30:00`.
pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = humantime::parse_duration(text).ok().or_else(|| slurm_duration(text));
    parsed.ok_or("expected a duration with a unit, such as 90s, 30m or 2h, or [DAYS-]HH:MM:SS")
}

/// Parses `M:S`, `H:M:S` or `D-H[:M[:S]]`. A bare number is rejected: it means minutes to Slurm, but seconds elsewhere.
fn slurm_duration(text: &str) -> Option<Duration> {
    let separators: String = text.chars().filter(|character| !character.is_ascii_digit()).collect();
    let units_seconds: &[u64] = match separators.as_str() {
        ":" => &[60, 1],
        "::" => &[3600, 60, 1],
        "-" | "-:" | "-::" => &[86_400, 3600, 60, 1],
        _ => return None,
    };
    let mut seconds = 0;
    for (number, unit_seconds) in text.split(['-', ':']).zip(units_seconds) {
        seconds += u64::from(number.parse::<u32>().ok()?) * unit_seconds;
    }
    Some(Duration::from_secs(seconds))
}

/// Parses a timestamp, a date, `today`, `yesterday`, or a duration, which is interpreted as that long ago.
pub fn time(text: &str) -> Result<Timestamp, String> {
    match humantime::parse_duration(text) {
        Ok(ago) => Ok(Timestamp(now().0.saturating_sub(ago.as_millis() as u64))),
        Err(_) => match text {
            "today" => Ok(midnight(0)),
            "yesterday" => Ok(midnight(1)),
            _ => day_or_time(text)
                .map_err(|expected| format!("{expected}, `today`, `yesterday`, or a duration such as 2h")),
        },
    }
}

/// Returns midnight UTC, `days_ago` days before today.
fn midnight(days_ago: u64) -> Timestamp {
    Timestamp((now().0 / DAY_MS).saturating_sub(days_ago) * DAY_MS)
}

/// Parses an event index or a [`time`] into the form that the REST API accepts.
pub fn point_in_time(text: &str) -> Result<String, String> {
    match text.parse::<u64>() {
        Ok(_) => Ok(text.into()),
        Err(_) => time(text).map(|time| time.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_can_be_written_as_in_slurm() {
        for (text, seconds) in
            [("1h30m", 5400), ("30:05", 1805), ("01:00:00", 3600), ("1-00:00:01", 86_401), ("0-2:01", 7260)]
        {
            assert_eq!(super::duration(text).map(|parsed| parsed.as_secs()), Ok(seconds), "{text}");
        }
        for text in ["60", "1:", "-1", "1:2:3:4", "2026-12-20"] {
            assert!(super::duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn point_in_time_is_an_event_index_or_a_time() {
        assert_eq!(point_in_time("18311").as_deref(), Ok("18311"));
        assert_eq!(point_in_time("2026-12-20"), point_in_time("2026-12-20T00:00:00Z"));
        assert!(time("2h") < time("1h"));
        assert!(time("yesterday") < time("today") && time("today") <= Ok(now()));
        assert!(point_in_time("tomorrow").is_err());
    }
}

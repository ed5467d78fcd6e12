//! Parsing of time arguments such as `2h`, `yesterday` and `2026-12-20`.

use forge_api::text::day_or_time;
use forge_event::Timestamp;
use std::time::{SystemTime, UNIX_EPOCH};

pub use forge_api::arguments::duration;

const DAY_MS: u64 = 86_400_000;

/// Returns the current time according to the local clock.
pub fn now() -> Timestamp {
    Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64))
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
    fn point_in_time_is_an_event_index_or_a_time() {
        assert_eq!(point_in_time("18311").as_deref(), Ok("18311"));
        assert_eq!(point_in_time("2026-12-20"), point_in_time("2026-12-20T00:00:00Z"));
        assert!(time("2h") < time("1h"));
        assert!(time("yesterday") < time("today") && time("today") <= Ok(now()));
        assert!(point_in_time("tomorrow").is_err());
    }
}

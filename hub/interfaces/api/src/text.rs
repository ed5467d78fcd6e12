//! The API's string formats for times, durations and amounts, and sanitising of untrusted strings.

use forge_event::{Credits, DurationMs, Timestamp};

/// Parses an RFC 3339 timestamp with any offset. Times before 1970 are clamped to the epoch.
///
/// A space may stand for the offset's `+`, because that is how an unescaped `+` arrives in a query string.
///
/// # Errors
/// A message describing the expected format.
pub fn time(text: &str) -> Result<Timestamp, &'static str> {
    let expected = "expected an RFC 3339 timestamp such as \"2026-11-23T10:14:03.221Z\"";
    let with_plus = || text.rsplit_once(' ').and_then(|(time, offset)| format!("{time}+{offset}").parse().ok());
    let time: jiff::Timestamp = text.parse().ok().or_else(with_plus).ok_or(expected)?;
    Ok(Timestamp(u64::try_from(time.as_millisecond()).unwrap_or(0)))
}

/// Like [`time`], but also accepts a date, which means midnight UTC.
///
/// # Errors
/// A message describing the expected format.
pub fn day_or_time(text: &str) -> Result<Timestamp, &'static str> {
    let day = || time(&format!("{text}T00:00:00Z"));
    time(text).or_else(|_| day()).map_err(|_| "expected a date or timestamp such as 2026-11-23 or 2026-11-23T10:14:03Z")
}

pub use forge_spec::fields::duration::parse as duration;

/// Formats a duration in whole seconds if possible, otherwise in milliseconds: `90s`, `1500ms`.
pub fn show_duration(span: DurationMs) -> String {
    if span.0.is_multiple_of(1000) { format!("{}s", span.0 / 1000) } else { format!("{}ms", span.0) }
}

pub use forge_event::unit::signed as signed_credits;

/// Parses the output of [`signed_credits`] into micro-credits.
pub fn read_signed_credits(text: &str) -> Option<i128> {
    let (sign, amount) = match text.strip_prefix('-') {
        Some(amount) => (-1, amount),
        None => (1, text),
    };
    let amount = amount.parse::<Credits>().ok()?;
    Some(sign * i128::try_from(amount.0).ok()?)
}

/// Whether a character could be used to spoof terminal or browser output: control characters other than line feed and
/// tab, bidirectional formatting marks, and Unicode line separators.
pub fn is_control(c: char) -> bool {
    let is_invisible =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    is_invisible || (c.is_control() && c != '\n' && c != '\t')
}

/// Strips control characters and truncates to `bytes_max`, so that an agent's output is safe to store and display.
pub fn clean(text: &str, bytes_max: usize) -> String {
    let mut clean: String = text.replace("\r\n", "\n").replace('\r', "\n");
    clean.retain(|c| !is_control(c));
    clean.truncate(clean.floor_char_boundary(bytes_max));
    clean
}

/// Returns "did you mean …?" if `name` is the start or a misspelling of one of `known`.
pub fn near_miss(name: &str, known: &[&str]) -> Option<String> {
    let lowercase = name.to_lowercase();
    let longer = known.iter().copied().find(|known| known.to_lowercase().starts_with(&lowercase));
    longer.or_else(|| forge_spec::faults::nearest(name, known)).map(|near| format!("did you mean `{near}`?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_round_trips() {
        let text = "2026-11-23T10:14:03.221Z";
        assert_eq!(time(text).map(|t| t.to_string()), Ok(text.into()));
        assert_eq!(time("2026-11-23T11:14:03.221+01:00"), time(text));
        assert_eq!(time("2026-11-23T11:14:03.221 01:00"), time(text));
        assert!(time("2026-11-23 10:14").is_err(), "a time without an offset is ambiguous");
        assert!(time("yesterday").is_err() && time("2026-11-23").is_err());
    }

    #[test]
    fn date_means_midnight_utc() {
        assert_eq!(day_or_time("2026-11-23"), time("2026-11-23T00:00:00Z"));
        assert!(day_or_time("2026-11-23T10:14:03Z").is_ok() && day_or_time("monday").is_err());
    }

    #[test]
    fn signed_credits_round_trip() {
        for amount in [0, 1, -12_500_000, i128::from(u64::MAX)] {
            assert_eq!(read_signed_credits(&signed_credits(amount)), Some(amount));
        }
    }

    #[test]
    fn clean_strips_control_characters_and_truncates() {
        assert_eq!(clean("\u{1b}[2Ja\0\u{9b}\u{202e}b\u{7f}\r\nc\td", 99), "[2Jab\nc\td");
        assert_eq!(clean("10 %\r20 %", 99), "10 %\n20 %");
        assert_eq!((clean("häh", 2), clean("häh", 3)), ("h".into(), "hä".into()));
    }

    #[test]
    fn duration_requires_a_unit() {
        assert_eq!(duration("90s"), Ok(DurationMs(90_000)));
        assert_eq!(duration("15m").map(show_duration), Ok("900s".into()));
        for text in ["90", "s", "-1s", "1.5s", "1 s", "", "99999999999999999999s", "1w"] {
            assert!(duration(text).is_err(), "{text:?}");
        }
    }
}

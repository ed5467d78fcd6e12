//! Parses values typed on the command line or into a form.

use forge_event::DurationMs;
use forge_spec::fields;
use serde_json::{Number, Value};
use std::time::Duration;

/// Parses `text` as a number such as `1e8`, then as JSON, then as a comma-separated list with optional brackets.
/// Anything else is a string.
pub fn value(text: &str) -> Value {
    if let Some(number) = number(text) {
        return number;
    }
    match serde_json::from_str::<Value>(text) {
        Ok(value) => value,
        Err(_) => match text.strip_prefix('[').and_then(|text| text.strip_suffix(']')) {
            Some(items) => items.split(',').map(|item| value(item.trim())).collect(),
            None if text.contains(',') => text.split(',').map(|item| value(item.trim())).collect(),
            None => text.into(),
        },
    }
}

/// Parses the number notations that a JSON parser would reject, such as `.2`, or would read as a float although they
/// are whole numbers, such as `1e8`. Returns `None` for anything else, including plain numbers such as `12`.
fn number(text: &str) -> Option<Value> {
    // JSON would reject `.2`, and read `1e8` as a float.
    let differs_from_json = text.contains(['e', 'E']) || text.trim_start_matches('-').starts_with('.');
    let is_numeric = text.bytes().all(|b| b.is_ascii_digit() || b"+-.eE".contains(&b));
    if !differs_from_json || !is_numeric {
        return None;
    }
    let number: f64 = text.parse().ok()?;
    // Integers below 2^53 are exactly representable as floats.
    if number.fract() == 0.0 && (0.0..9_007_199_254_740_992.0).contains(&number) {
        return Some(Value::from(number as u64));
    }
    Number::from_f64(number).map(Value::Number)
}

/// Removes the thousands separators from a number such as `1,000,000`. Any other text is returned unchanged, so a
/// decimal comma as in `0,125` or `2,5` is never mistaken for a separator.
pub fn ungrouped(text: &str) -> String {
    let whole = text.trim_start_matches('-').split('.').next().unwrap_or_default();
    let mut groups = whole.split(',');
    let is_digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
    let first = groups.next().unwrap_or_default();
    let is_grouped = (1..=3).contains(&first.len())
        && is_digits(first)
        && !first.starts_with('0')
        && groups.all(|group| group.len() == 3 && is_digits(group));
    if is_grouped { text.replacen(',', "", whole.matches(',').count()) } else { text.into() }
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

/// Rewrites a [`duration`] with a single unit, as the REST API requires: `1h30m` becomes `90m`.
pub fn duration_field(text: &str) -> Result<String, &'static str> {
    if fields::duration::parse(text).is_ok() {
        return Ok(text.into());
    }
    let milliseconds = duration(text)?.as_millis().try_into().map_err(|_| "the duration is too long")?;
    Ok(fields::duration::show(DurationMs(milliseconds)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn numbers_may_have_an_exponent() {
        assert_eq!(value("1e8"), json!(100_000_000u64));
        assert_eq!(value("2.5e3"), json!(2500));
        assert_eq!(value("1e-2"), json!(0.01));
        assert_eq!(value(".5,-.25"), json!([0.5, -0.25]));
        assert_eq!(value("100"), json!(100));
        assert_eq!(value("0.05"), json!(0.05));
        assert_eq!(value("18446744073709551615"), json!(u64::MAX));
    }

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
    fn only_groups_of_three_digits_are_joined() {
        assert_eq!(["1,000,000", "-12,500.25", "250,000"].map(ungrouped), ["1000000", "-12500.25", "250000"]);
        for text in ["0,125", "2,5", "1,00,000", "1000,000", "1.000,5", "a,bcd", ",000", "7"] {
            assert_eq!(ungrouped(text), text);
        }
    }

    #[test]
    fn strings_lists_and_json_are_distinguished() {
        assert_eq!(value("call"), json!("call"));
        assert_eq!(value("true"), json!(true));
        assert_eq!(value("mean,stderr"), json!(["mean", "stderr"]));
        assert_eq!(value("0.01,0.99"), json!([0.01, 0.99]));
        assert_eq!((value("[hist]"), value("[mean, 2]")), (json!(["hist"]), json!(["mean", 2])));
        assert_eq!(value("{\"edges\":[0,1]}"), json!({"edges": [0, 1]}));
        assert_eq!(value("e8"), json!("e8"));
    }
}

//! Human-readable formatting of durations, amounts and values for the CLI and the dashboard.

use forge_event::Credits;
use forge_spec::fields::{Field, duration};
use serde_json::Value;
use std::borrow::Cow;

pub use forge_contract::units::size as binary_bytes;
pub use forge_contract::units::span;

pub use forge_spec::results::format::{counted, grouped, rounded, rounded_to};

/// The least whole number in a spec that is shown with thousands separators. A smaller one may be a year.
const GROUPED_MIN: u64 = 10_000;

/// Formats a latency given in seconds like [`span`], but with one decimal place below 10 ms: `0.4 ms`.
pub fn latency(seconds: f64) -> String {
    match seconds * 1000.0 {
        ms if ms < 10.0 => format!("{ms:.1} ms"),
        ms => span(ms as u64),
    }
}

/// Formats an estimated duration, rounded coarsely enough that it does not flicker between updates.
pub fn about(ms: u64) -> String {
    let step_ms = match ms {
        0..10_000 => 1_000,
        10_000..60_000 => 5_000,
        60_000..600_000 => 30_000,
        600_000..7_200_000 => 60_000,
        _ => 600_000,
    };
    span(ms.div_ceil(step_ms).max(1) * step_ms).replace(".0 s", " s")
}

/// Formats an age using its largest unit: `2 min`.
pub fn ago(ms: u64) -> String {
    for (unit_ms, unit) in [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min")] {
        if ms >= unit_ms {
            return format!("{} {unit}", ms / unit_ms);
        }
    }
    format!("{} s", ms / 1_000)
}

/// Formats a credit amount with two decimal places, or with two significant digits below 0.1.
pub fn credits(amount: &str) -> String {
    let (sign, magnitude) = match amount.strip_prefix('-') {
        Some(magnitude) => ("−", magnitude),
        None => ("", amount),
    };
    let Ok(Credits(microcredits)) = magnitude.parse::<Credits>() else { return amount.into() };
    let whole_credits = |microcredits: u128| grouped(u64::try_from(microcredits / 1_000_000).unwrap_or(u64::MAX));
    match microcredits {
        0 => "0".into(),
        1..100_000 => format!("{sign}{}", small_credits(microcredits)),
        _ => {
            let cents = (microcredits + 5_000) / 10_000;
            format!("{sign}{}.{:02}", whole_credits(cents * 10_000), cents % 100)
        }
    }
}

/// Formats an amount below 0.1 credits with two significant digits.
fn small_credits(micro: u128) -> String {
    let digits = micro.to_string().len();
    let step = 10u128.pow(digits.saturating_sub(2) as u32);
    let rounded_micro = (micro + step / 2) / step * step;
    let text = format!("{rounded_micro:06}");
    format!("0.{}", text.trim_end_matches('0'))
}

/// Formats a size with a decimal prefix: `8.6 GB`.
pub fn bytes(count: u64) -> String {
    let units = [(1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    let size = count as f64;
    match units.into_iter().find(|(scale, _)| size >= *scale) {
        Some((scale, unit)) if size / scale < 10.0 => format!("{:.1} {unit}", size / scale),
        Some((scale, unit)) => format!("{:.0} {unit}", size / scale),
        None => format!("{count} B"),
    }
}

/// Formats a number with all of its digits.
pub fn exact(number: f64) -> String {
    let is_extreme = number != 0.0 && !(1e-4..1e15).contains(&number.abs());
    if is_extreme { format!("{number:e}") } else { number.to_string() }
}

/// Formats a JSON value from a spec or an event on one line.
pub fn value(value: &Value) -> String {
    match value {
        Value::Null => "–".into(),
        Value::Bool(true) => "yes".into(),
        Value::Bool(false) => "no".into(),
        Value::Number(written) => match written.as_u64() {
            Some(whole) if whole >= GROUPED_MIN => grouped(whole),
            _ => written.as_f64().map_or_else(|| written.to_string(), exact),
        },
        Value::String(text) => digest(text).unwrap_or_else(|| text.clone()),
        Value::Array(items) if items.len() > 6 => {
            let first = self::value(&items[0]);
            let last = self::value(&items[items.len() - 1]);
            format!("{first} … {last} ({})", grouped(items.len() as u64))
        }
        Value::Array(items) => items.iter().map(self::value).collect::<Vec<_>>().join(", "),
        Value::Object(fields) => {
            fields.iter().map(|(name, item)| format!("{name} {}", self::value(item))).collect::<Vec<_>>().join(", ")
        }
    }
}

/// Like [`value`], but shows a field's sizes and durations with their units.
pub fn field(field: &Field, json: &Value) -> String {
    match (json.as_u64(), json.as_str().map(duration::parse)) {
        (Some(count), _) if field.unit == "bytes" => binary_bytes(count),
        (_, Some(Ok(duration))) if field.is_duration() => span(duration.0),
        _ => value(json),
    }
}

/// Converts the first character to upper case.
pub fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().into_iter().flat_map(char::to_uppercase).chain(chars).collect()
}

/// Shell-quotes `word` if necessary.
pub fn shell_word(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:=/+@%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', r"'\''")).into()
    }
}

/// Abbreviates a digest. Returns `None` if `text` is not one.
pub fn digest(text: &str) -> Option<String> {
    let hex = text.strip_prefix("blake3:").filter(|hex| hex.len() == 64 && hex.is_ascii())?;
    Some(format!("blake3:{}…", &hex[..8]))
}

/// Formats an agent's `slowdown_percent` as a factor: `1.1 ×`.
pub fn slowdown(percent: u64) -> String {
    format!("{:.1}\u{a0}×", percent as f64 / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn durations_use_at_most_two_units() {
        let cases = [
            (600, "600 ms"),
            (2_240, "2.2 s"),
            (44_900, "44 s"),
            (210_000, "3 min 30 s"),
            (10_200_000, "2 h 50 min"),
            (86_400_000, "1 d"),
        ];
        for (ms, text) in cases {
            assert_eq!(span(ms), text);
        }
        assert_eq!((ago(59_999), ago(152_000), ago(90_000_000)), ("59 s".into(), "2 min".into(), "1 d".into()));
        assert_eq!((about(900), about(7_200), about(207_000)), ("1 s".into(), "8 s".into(), "3 min 30 s".into()));
    }

    #[test]
    fn short_latencies_have_one_decimal_place() {
        assert_eq!([0.0004, 0.02, 3.0].map(latency), ["0.4 ms", "20 ms", "3.0 s"]);
    }

    #[test]
    fn small_amounts_keep_two_digits() {
        let cases = [
            ("0.000000", "0"),
            ("0.002961", "0.003"),
            ("0.000001", "0.000001"),
            ("0.012345", "0.012"),
            ("0.099999", "0.1"),
            ("41.236000", "41.24"),
            ("1000000.000000", "1,000,000.00"),
            ("-12.500000", "−12.50"),
        ];
        for (amount, text) in cases {
            assert_eq!(credits(amount), text, "{amount}");
        }
    }

    #[test]
    fn numbers_of_a_spec_keep_their_value() {
        let numbers = json!([2024, 1_000_000, 0.9999996, 100.0, 1.234567e-9]);
        assert_eq!(value(&numbers), "2024, 1,000,000, 0.9999996, 100, 1.234567e-9");
    }

    #[test]
    fn long_lists_and_digests_are_abbreviated() {
        let edges: Vec<u32> = (0..21).collect();
        assert_eq!(value(&json!(edges)), "0 … 20 (21)");
        assert_eq!(value(&json!([0.5, 0.99])), "0.5, 0.99");
        assert_eq!(value(&json!(format!("blake3:{}", "ab".repeat(32)))), "blake3:abababab…");
    }
}

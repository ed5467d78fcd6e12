//! The value types shared by request bodies: names, amounts, durations, times and IDs.

use crate::text;
use core::ops::RangeInclusive;
use core::str::FromStr;
use forge_event::limits::{LABELS_MAX, NAME_BYTES_MAX};
use forge_event::{Credits, DurationMs};
use forge_spec::fields::{Entries, Format, Type};
use serde_json::{Value, json};

const SINGLE_LINE: &str = r"^[^\u0000-\u001f\u007f-\u009f]*$";
const _: () = assert!(NAME_BYTES_MAX == 255, "update the limit in the messages below");

/// Parses a string that has passed validation.
pub fn valid<T: FromStr>(text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("{text:?} passed validation but does not parse"))
}

/// Parses a duration that has passed validation.
pub fn valid_duration(text: &str) -> DurationMs {
    text::duration(text).expect("the duration passed validation")
}

/// Describes a string field that is valid if `accepts` returns true. Validation errors quote `expected` and `example`,
/// and `keywords` are the equivalent JSON Schema constraints.
pub fn format(expected: &'static str, example: &'static str, keywords: Value, accepts: fn(&str) -> bool) -> Type {
    Type::Formatted(Format { expected, example, accepts, keywords })
}

/// Returns whether `text` is short enough for a name and has no control or bidirectional formatting characters.
fn is_short_line(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && !text.chars().any(|c| c.is_control() || text::is_control(c))
}

/// Returns the field type for a non-empty, single-line string of at most 255 bytes.
pub fn line(example: &'static str) -> Type {
    let keywords = json!({"minLength": 1, "maxLength": NAME_BYTES_MAX, "pattern": SINGLE_LINE});
    format("1 to 255 bytes without control characters", example, keywords, |s| !s.is_empty() && is_short_line(s))
}

/// Returns the field type for the name of a job group. A name that looks like a group's ID is rejected.
pub fn group_name() -> Type {
    let keywords = json!({"minLength": 1, "maxLength": NAME_BYTES_MAX, "pattern": SINGLE_LINE});
    format("a group's name rather than its ID, of 1 to 255 bytes", "nightly", keywords, |s| {
        !s.is_empty() && is_short_line(s) && s.parse::<crate::group::GroupId>().is_err()
    })
}

/// Job labels. With `nullable`, a null value is allowed and removes the label.
pub fn labels(nullable: bool) -> Type {
    let keywords = json!({"maxLength": NAME_BYTES_MAX, "pattern": SINGLE_LINE});
    let value = format("at most 255 bytes without control characters", "ocean", keywords, is_short_line);
    Type::Map(Box::new(Entries { key: line("team"), value, count_max: LABELS_MAX, nullable }))
}

/// Returns the type of a credit amount: a decimal string with at most 6 decimal places.
pub fn credits() -> Type {
    let keywords = json!({"pattern": r"^[0-9]{1,24}(\.[0-9]{1,6})?$"});
    format("a credit amount with at most 6 decimal places", "25.000000", keywords, |s| s.parse::<Credits>().is_ok())
}

/// Returns the type of a credit amount that is greater than zero.
pub fn positive_credits() -> Type {
    let keywords = json!({"pattern": r"^(?!0*(\.0*)?$)[0-9]{1,24}(\.[0-9]{1,6})?$"});
    let accepts = |s: &str| s.parse::<Credits>().is_ok_and(|credits| credits.0 > 0);
    format("a positive credit amount with at most 6 decimal places", "25.000000", keywords, accepts)
}

/// Returns the field type for an ID such as `p7`. The JSON Schema pattern takes the ID's first letter from `example`.
pub fn id<T: FromStr>(expected: &'static str, example: &'static str) -> Type {
    let keywords = json!({"pattern": format!("^{}(0|[1-9][0-9]{{0,18}})$", &example[..1])});
    format(expected, example, keywords, |s| s.parse::<T>().is_ok())
}

/// Returns the type of an RFC 3339 timestamp.
pub fn time() -> Type {
    format("an RFC 3339 timestamp", "2026-11-23T10:14:03Z", json!({"format": "date-time"}), |s| text::time(s).is_ok())
}

/// Returns the type of a duration with a unit, such as `300s`.
pub fn duration() -> Type {
    let keywords = json!({"pattern": "^[0-9]{1,11}(ms|s|m|h|d)$"});
    format("an integer followed by ms, s, m, h or d", "300s", keywords, |s| text::duration(s).is_ok())
}

/// The lifetime of a token or URL: a duration between `MIN_MS` and `MAX_MS`.
pub fn ttl<const MIN_MS: u64, const MAX_MS: u64>(expected: &'static str) -> Type {
    duration_between::<MIN_MS, MAX_MS>(expected, "15m")
}

/// The value of a `ttl` field for a token or key that never expires.
pub const NEVER: &str = "never";

/// Like [`ttl`], but also accepts [`NEVER`].
pub fn ttl_or_never<const MIN_MS: u64, const MAX_MS: u64>(expected: &'static str) -> Type {
    let accepts = |s: &str| s == NEVER || text::duration(s).is_ok_and(|ttl| (MIN_MS..=MAX_MS).contains(&ttl.0));
    format(expected, "7d", json!({"pattern": format!("^{NEVER}$|{}", duration_pattern(MIN_MS..=MAX_MS))}), accepts)
}

/// A duration between `MIN_MS` and `MAX_MS`. Errors suggest `example`.
pub fn duration_between<const MIN_MS: u64, const MAX_MS: u64>(expected: &'static str, example: &'static str) -> Type {
    let accepts = |s: &str| text::duration(s).is_ok_and(|duration| (MIN_MS..=MAX_MS).contains(&duration.0));
    format(expected, example, json!({"pattern": duration_pattern(MIN_MS..=MAX_MS)}), accepts)
}

/// Returns a regular expression for the durations in `range_ms`, such as `90s`. A unit is allowed only if a duration of
/// exactly 1 in that unit, such as `1h`, is within the range.
fn duration_pattern(range_ms: RangeInclusive<u64>) -> String {
    let units = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    let units = units.into_iter().filter(|(_, ms)| range_ms.contains(ms));
    let forms: Vec<String> = units.map(|(unit, ms)| format!("({}){unit}", up_to(range_ms.end() / ms))).collect();
    format!("^({})$", forms.join("|"))
}

/// A regular expression for the integers in `1..=max`.
fn up_to(max: u64) -> String {
    let digits = max.to_string();
    let any_digits = |count: usize| if count == 0 { String::new() } else { format!("[0-9]{{{count}}}") };
    // Numbers with fewer digits than `max`.
    let mut alternatives: Vec<String> =
        (1..digits.len()).map(|length| format!("[1-9]{}", any_digits(length - 1))).collect();
    for (prefix_len, digit) in digits.char_indices() {
        // Numbers that share the first `prefix_len` digits with `max` and continue with a smaller digit.
        let lowest = if prefix_len == 0 { '1' } else { '0' };
        let highest = char::from(digit as u8 - 1);
        if highest >= lowest {
            alternatives.push(format!(
                "{}[{lowest}-{highest}]{}",
                &digits[..prefix_len],
                any_digits(digits.len() - prefix_len - 1)
            ));
        }
    }
    alternatives.push(digits);
    alternatives.join("|")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integer_pattern_covers_one_to_max() {
        assert_eq!(up_to(30), "[1-9]|[1-2][0-9]{1}|30");
        assert_eq!(up_to(720), "[1-9]|[1-9][0-9]{1}|[1-6][0-9]{2}|7[0-1][0-9]{1}|720");
        assert_eq!(up_to(1), "1");
    }
}

//! Durations as they are written in specs and requests, such as `90s`. The module can also be named in
//! `#[serde(with)]`.

use alloc::format;
use alloc::string::String;
use forge_event::DurationMs;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};

const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Parses `"90s"`, `"15m"`, `"500ms"`, `"2h"`, `"7d"`.
///
/// # Errors
/// A message describing the expected format.
pub fn parse(text: &str) -> Result<DurationMs, &'static str> {
    let expected = "expected an integer with a unit (ms, s, m, h or d), such as \"90s\"";
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let (_, scale) = UNITS.into_iter().find(|(known, _)| *known == unit).ok_or(expected)?;
    let number: u64 = number.parse().map_err(|_| expected)?;
    number.checked_mul(scale).map(DurationMs).ok_or(expected)
}

/// Formats a duration in the largest unit that divides it: `2h`, `90s`.
pub fn show(DurationMs(ms): DurationMs) -> String {
    let (unit, scale) =
        UNITS.into_iter().find(|(_, scale)| ms >= *scale && ms.is_multiple_of(*scale)).unwrap_or(("ms", 1));
    format!("{}{unit}", ms / scale)
}

pub fn serialize<S: Serializer>(duration: &DurationMs, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&show(*duration))
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<DurationMs, D::Error> {
    parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

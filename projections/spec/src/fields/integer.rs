//! Integers that are too large for JavaScript, which would silently round them. Those travel as decimal strings.

use alloc::string::{String, ToString};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// A double holds every integer up to this one exactly.
pub const EXACT_MAX: u64 = 1 << 53;

/// Replaces each integer above [`EXACT_MAX`] in `value` by a string of its digits.
pub fn quote_large(value: &mut Value) {
    match value {
        Value::Number(number) if number.as_u64() > Some(EXACT_MAX) => *value = number.to_string().into(),
        Value::Array(items) => items.iter_mut().for_each(quote_large),
        Value::Object(fields) => fields.values_mut().for_each(quote_large),
        _ => {}
    }
}

/// Reads an integer that [`quote_large`] has turned into a string.
pub(super) fn unquote(value: &Value) -> Option<u64> {
    let digits = value.as_str().filter(|text| !text.starts_with('+'))?;
    digits.parse().ok().filter(|number| *number > EXACT_MAX)
}

/// Deserializes a `u64` from a number or from a string of digits.
///
/// # Errors
/// If the value is neither.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Written {
        Number(u64),
        Digits(String),
    }
    match Written::deserialize(deserializer)? {
        Written::Number(number) => Ok(number),
        Written::Digits(digits) => digits.parse().map_err(D::Error::custom),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_integers_that_a_double_would_round_are_quoted() {
        let mut value = json!({"a": [EXACT_MAX, EXACT_MAX + 1], "b": {"c": u64::MAX, "d": 1e19}});
        quote_large(&mut value);
        assert_eq!(value, json!({"a": [EXACT_MAX, "9007199254740993"], "b": {"c": "18446744073709551615", "d": 1e19}}));
    }
}

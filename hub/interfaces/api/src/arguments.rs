//! Parses values typed on the command line or into a form.

use serde_json::{Number, Value};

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

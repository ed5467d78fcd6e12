//! A task's *fields*: the JSON object that its program has printed as the last line of stdout.
//!
//! An agent stores that line like the task's logs, so that it is erased with the job. The agent protocol also allows a
//! short line in the result itself, with `null` for the numbers that JSON lacks. Verification compares that
//! [short form](short_fields), which all agents have.

use alloc::format;
use alloc::string::String;
use serde_json::{Map, Value};

/// Maximum length of the fields in a result itself.
pub const FIELDS_BYTES_MAX: usize = 4096;
/// Maximum length of stored fields.
pub const LAST_LINE_BYTES_MAX: usize = 64 << 10;
/// The only field of a task whose last line could not be read in full. Its value says why.
pub const OMITTED_FIELD: &str = "fields_omitted";
/// Maximum nesting depth of fields. JSON parsers limit the depth of the responses that contain them.
const FIELDS_DEPTH_MAX: usize = 32;
/// What Python writes for the floats that are not JSON.
const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

/// Returns a task's fields: the last line of `stdout` that is not blank, if that is a JSON object.
///
/// If `stdout` `is_cut`, it is only the end of the stream. Twice [`LAST_LINE_BYTES_MAX`] of it are enough.
pub fn fields_of(stdout: &[u8], is_cut: bool) -> Option<String> {
    let text = stdout.trim_ascii_end();
    let line = text.rsplit(|byte| matches!(byte, b'\n' | b'\r')).next()?;
    let lacks_start = is_cut && line.len() == text.len();
    let line = line.trim_ascii_start();
    if !line.ends_with(b"}") || !(lacks_start || line.starts_with(b"{")) {
        return None;
    }
    let omitted = |why: &str| Some(format!("{{\"{OMITTED_FIELD}\":\"{why}\"}}"));
    if line.len() > LAST_LINE_BYTES_MAX {
        omitted("the last line exceeds 64 KiB")
    } else if lacks_start {
        omitted("the log has lost the start of the last line")
    } else {
        core::str::from_utf8(line).ok().filter(|line| exact_fields(line).is_some()).map(String::from)
    }
}

/// Returns a line of fields in the form that a result may contain, or `None` if it has no such form.
pub fn short_fields(line: &str) -> Option<String> {
    if line.len() > FIELDS_BYTES_MAX {
        return None;
    }
    let fields = replace_words(line, |word| if NON_FINITE.contains(&word) { Some("null".into()) } else { None });
    are_valid_fields(&fields).then_some(fields)
}

/// Returns whether a result may contain this text as its fields.
pub(super) fn are_valid_fields(text: &str) -> bool {
    text.len() <= FIELDS_BYTES_MAX && parse_object(text).is_some()
}

/// Parses a line of fields. A number that a double or a 64-bit integer cannot hold becomes a string with its spelling,
/// such as `"Infinity"` or `"1180591620717411303425"`.
pub fn exact_fields(line: &str) -> Option<Map<String, Value>> {
    parse_object(&replace_words(line, |word| quoted_number(word).map(|_| format!("\"{word}\""))))
}

/// Returns the number that a field holds, including one that [`exact_fields`] has turned into a string.
pub fn number_of_field(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| quoted_number(value.as_str()?))
}

/// Returns the approximate value of a word, if it is a number that JSON parsers would reject or round.
fn quoted_number(word: &str) -> Option<f64> {
    let digits = word.strip_prefix('-').unwrap_or(word);
    if !NON_FINITE.contains(&word) && !digits.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let value: f64 = word.parse().ok()?;
    let is_integer = digits.bytes().all(|byte| byte.is_ascii_digit());
    let is_large_integer = is_integer && word.parse::<u64>().is_err() && word.parse::<i64>().is_err();
    if is_large_integer || !value.is_finite() { Some(value) } else { None }
}

/// Copies JSON, and replaces each number or keyword outside of strings for which `replace` returns a text.
fn replace_words(json: &str, replace: impl Fn(&str) -> Option<String>) -> String {
    let is_in_word = |next: char| next.is_ascii_alphanumeric() || "+-.".contains(next);
    let mut copy = String::with_capacity(json.len());
    let mut rest = json;
    let mut is_quoted = false;
    let mut is_escaped = false;
    while let Some(next) = rest.chars().next() {
        let is_word = !is_quoted && is_in_word(next);
        let length = if is_word { rest.find(|next| !is_in_word(next)).unwrap_or(rest.len()) } else { next.len_utf8() };
        let (token, after) = rest.split_at(length);
        let replacement = if is_word { replace(token) } else { None };
        copy.push_str(replacement.as_deref().unwrap_or(token));
        if next == '"' && !is_escaped {
            is_quoted = !is_quoted;
        }
        is_escaped = next == '\\' && !is_escaped;
        rest = after;
    }
    copy
}

/// Parses a JSON object, unless it is too deeply nested.
fn parse_object(text: &str) -> Option<Map<String, Value>> {
    fn depth(value: &Value) -> usize {
        match value {
            Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
            Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
            _ => 0,
        }
    }
    let fields: Map<String, Value> = serde_json::from_str(text).ok()?;
    if fields.values().all(|value| depth(value) < FIELDS_DEPTH_MAX) { Some(fields) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fields_come_from_the_last_line_only() {
        let line = r#"{"loss": NaN, "note": "NaN \" NaN", "low": -Infinity}"#;
        assert_eq!(fields_of(format!("epoch 1\n {line}\r\n\n").as_bytes(), false).as_deref(), Some(line));
        assert_eq!(short_fields(line).as_deref(), Some(r#"{"loss": null, "note": "NaN \" NaN", "low": null}"#));
        let deep = format!("{{\"a\":{}{}}}", "[".repeat(40), "]".repeat(40));
        for stdout in ["", "{\"a\":1}\ndone\n", "[1]", "{'a': 1}", "in main() {}", &deep] {
            assert_eq!(fields_of(stdout.as_bytes(), false), None, "{stdout}");
        }
    }

    #[test]
    fn line_that_cannot_be_read_in_full_says_why() {
        let why = |stdout: &str, is_cut| {
            let line = fields_of(stdout.as_bytes(), is_cut).expect("the line looks like an object");
            exact_fields(&line).expect("the fields are valid").remove(OMITTED_FIELD)
        };
        let long = format!("{{\"a\":\"{}\"}}\n", "x".repeat(LAST_LINE_BYTES_MAX));
        assert_eq!(why(&long, false), Some(json!("the last line exceeds 64 KiB")));
        assert_eq!(why("{\"b\": 1}\n", true), Some(json!("the log has lost the start of the last line")));
        assert_eq!(why("}\n{\"b\": 1}\n", true), None);
    }

    #[test]
    fn numbers_that_json_cannot_hold_keep_their_spelling() {
        let line =
            r#"{"a": [-Infinity, NaN, 1e999], "b": 1180591620717411303425, "c": 18446744073709551615, "d": true}"#;
        let expected = json!({
            "a": ["-Infinity", "NaN", "1e999"], "b": "1180591620717411303425", "c": u64::MAX, "d": true,
        });
        assert_eq!(exact_fields(line).map(Value::Object), Some(expected));
        let numbers = [json!("-Infinity"), json!("1180591620717411303424"), json!(2), json!("2"), json!("inf")];
        let expected = [Some(f64::NEG_INFINITY), Some((1u128 << 70) as f64), Some(2.0), None, None];
        assert_eq!(numbers.each_ref().map(number_of_field), expected);
    }
}

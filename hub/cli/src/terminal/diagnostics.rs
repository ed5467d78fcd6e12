//! Warnings, outages and errors as lines of JSON, for the programs that run `forge` with `-o json`.

use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// The type of a notice: a message on stderr that is not an error.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Warning,
    /// The command has begun to wait for the hub.
    Waiting,
}

/// Switches all further warnings and other notices on stderr from text to JSON lines.
pub fn use_json() {
    IS_JSON.store(true, Ordering::Relaxed);
}

/// Returns the line for a notice, or `None` if notices are text.
pub fn notice(kind: Kind, detail: &str) -> Option<String> {
    if !IS_JSON.load(Ordering::Relaxed) {
        return None;
    }
    Some(with_options(json!({"notice": kind, "detail": detail})).to_string())
}

/// Adds an `options` field to a problem document. It describes each command-line option that `detail` and `suggestions`
/// quote in backticks, so that a wrapper can rewrite them in its own syntax.
pub fn with_options(mut document: Value) -> Value {
    let steps = document["suggestions"].as_array().into_iter().flatten();
    let texts = steps.map(|step| &step["change"]).chain([&document["detail"]]);
    // Every second piece lies between two backticks.
    let quotes = texts.filter_map(Value::as_str).flat_map(|text| text.split('`').skip(1).step_by(2));
    let options: BTreeMap<String, Value> =
        quotes.filter_map(|quote| Some((format!("`{quote}`"), option(quote)?))).collect();
    if !options.is_empty() {
        document["options"] = json!(options);
    }
    document
}

/// Splits a quoted `--name value` or `--name=value`. Returns `None` if the quote is not an option.
fn option(quote: &str) -> Option<Value> {
    let mut words = quote.strip_prefix("--")?.splitn(2, [' ', '=']);
    let name = words.next().filter(|name| !name.is_empty())?;
    let value = words.next().map(|value| value.trim_matches('\''));
    Some(json!({"name": name, "value": value}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quoted_options_are_listed() {
        let step = json!({"change": "add `--network`, or `forge x --y`"});
        let document = json!({"detail": "`--input 'a b'` follows `--`", "suggestions": [step]});
        let expected = json!({
            "`--input 'a b'`": {"name": "input", "value": "a b"},
            "`--network`": {"name": "network", "value": null},
        });
        assert_eq!(with_options(document)["options"], expected);
    }
}

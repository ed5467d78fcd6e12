//! How the values of a request are written in a form's fields, and how what people type there is read.

use crate::components::command_line;
use bytesize::ByteSize;
use forge_api::arguments::{self, ungrouped};
use forge_api::submit::VerifyRequest;
use forge_event::Digest;
use forge_spec::fields::{Field, Type};
use serde_json::{Map, Value, json};

const GIB: f64 = (1u64 << 30) as f64;
/// Words that mean something only to a shell.
const SHELL_OPERATORS: [&str; 8] = ["|", "||", "&&", ";", "<", ">", ">>", "2>&1"];

/// The notation of one field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Syntax {
    Text,
    /// A number such as `1e6` or `1,000,000`.
    Number,
    Credits,
    Duration,
    /// A size with a unit, or a number of bytes.
    Bytes,
    /// A size with a unit, or a number of GiB.
    Gib,
    /// JSON, or any other notation of the CLI's `NAME=VALUE` arguments.
    Json,
    /// Strings, separated by commas.
    TextList,
    /// Numbers, separated by commas or spaces.
    NumberList,
    /// One `NAME=VALUE` per line.
    Pairs,
    /// A program and its arguments, quoted as in a shell.
    CommandLine,
    /// The digest of an upload.
    Blob,
    /// The digests of uploads, separated by commas.
    Blobs,
    /// One `PATH=DIGEST` per line, or the digest of a manifest.
    Files,
    /// Jobs as `JOB` or `JOB=FOLDER`, separated by commas.
    Dependencies,
    /// A level of verification, such as `quorum:3`.
    Verify,
}

impl Syntax {
    /// Returns the notation that suits a field's type.
    pub fn of(field: &Field) -> Syntax {
        let is_text = |value: &Type| matches!(value, Type::String | Type::Formatted(_) | Type::Enum(_));
        let is_number = |value: &Type| matches!(value, Type::Integer(_) | Type::Number { .. } | Type::Seed);
        match &field.value {
            _ if field.is_duration() => Syntax::Duration,
            Type::Integer(_) if field.unit == "bytes" => Syntax::Bytes,
            Type::Blob | Type::File => Syntax::Blob,
            Type::List(items, _) if matches!(**items, Type::Blob | Type::File) => Syntax::Blobs,
            Type::List(items, _) if is_text(items) => Syntax::TextList,
            Type::List(items, _) if is_number(items) => Syntax::NumberList,
            Type::Map(entries) if is_text(&entries.value) => Syntax::Pairs,
            value if is_text(value) => Syntax::Text,
            value if is_number(value) => Syntax::Number,
            _ => Syntax::Json,
        }
    }

    /// Formats a value the way a user would type it.
    pub fn show(self, value: &Value) -> String {
        match (self, value) {
            (Syntax::Bytes, Value::Number(bytes)) => bytes.as_u64().map(show_bytes).unwrap_or_default(),
            (Syntax::Gib, Value::Number(bytes)) => bytes.as_u64().map(show_gib).unwrap_or_default(),
            (Syntax::Credits, Value::String(amount)) if amount.contains('.') => {
                amount.trim_end_matches('0').trim_end_matches('.').into()
            }
            (Syntax::Pairs | Syntax::Files, Value::Object(pairs)) => show_pairs(pairs),
            (Syntax::CommandLine, Value::Array(words)) => {
                command_line(&Vec::from_iter(words.iter().map(|word| word.as_str().unwrap_or_default().to_owned())))
            }
            (Syntax::Dependencies, Value::Array(jobs)) => Vec::from_iter(jobs.iter().map(show_dependency)).join(", "),
            (Syntax::Verify, Value::Object(_)) => {
                let mode = show_json(&value["mode"]);
                match ["percent", "agree", "copies"].into_iter().find_map(|name| value[name].as_u64()) {
                    Some(number) => format!("{mode}:{number}"),
                    None => mode,
                }
            }
            _ => show_json(value),
        }
    }

    /// Reads text that is not blank. `original` is the value that the field had before.
    ///
    /// # Errors
    /// Why the text has no meaning in this notation. Whether the value is valid is for the API to say.
    pub fn parse(self, text: &str, original: &Value) -> Result<Value, String> {
        let is_json_array = text.starts_with('[') && serde_json::from_str::<Value>(text).is_ok();
        Ok(match self {
            Syntax::Text | Syntax::Blob => text.into(),
            Syntax::Number => parse_number(text)?,
            Syntax::Credits => ungrouped(text).into(),
            Syntax::Duration => arguments::duration_field(text)?.into(),
            Syntax::Bytes => parse_size(text, 1.0)?.into(),
            Syntax::Gib => parse_size(text, GIB)?.into(),
            Syntax::Json => arguments::value(text),
            Syntax::TextList | Syntax::NumberList | Syntax::Blobs | Syntax::CommandLine if is_json_array => {
                arguments::value(text)
            }
            Syntax::TextList | Syntax::Blobs => items(text).collect(),
            Syntax::NumberList => parse_numbers(text)?,
            Syntax::Pairs => parse_pairs(text)?.into(),
            Syntax::CommandLine => parse_command_line(text)?.into(),
            Syntax::Files => parse_files(text)?,
            Syntax::Dependencies => items(text).map(|entry| parse_dependency(entry, original)).collect(),
            Syntax::Verify => json!(VerifyRequest::parse(text).ok_or("unknown level of verification")?),
        })
    }
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn show_json(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Number(number) => match number.as_f64() {
            // A whole number is shown without `.0`, unless it has too many digits.
            Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < 1e15 => format!("{float:.0}"),
            _ => number.to_string(),
        },
        // An empty list is shown as `[]`, because it differs from a missing list. For example, a missing `audio` list
        // in an ffmpeg job means all tracks.
        Value::Array(items) if items.is_empty() => "[]".into(),
        Value::Array(items) if items.iter().all(is_plain) => Vec::from_iter(items.iter().map(show_json)).join(", "),
        other => other.to_string(),
    }
}

/// Returns whether a value reads back unchanged from a comma-separated list.
fn is_plain(item: &Value) -> bool {
    match item {
        Value::String(text) => !text.is_empty() && is_one_line(text) && !text.starts_with('[') && !text.contains(','),
        other => !other.is_array() && !other.is_object(),
    }
}

/// Returns whether text survives being read from a line that is trimmed.
fn is_one_line(text: &str) -> bool {
    text.trim() == text && !text.contains(char::is_control)
}

fn parse_number(text: &str) -> Result<Value, String> {
    // Pages write negative numbers with a minus sign, and people copy them.
    match arguments::value(&ungrouped(&text.replace('−', "-"))) {
        number @ Value::Number(_) => Ok(number),
        _ if text.contains(',') => Err(format!("`{text:.40}` is not a number; write decimals with a point, as in 0.5")),
        _ => Err(format!("`{text:.40}` is not a number")),
    }
}

/// Reads numbers. A comma between digits separates them too, as in `100,200`, unless spaces separate the others, as in
/// `500, 1,000`, or it is followed by a zero, as in `10,000`.
fn parse_numbers(text: &str) -> Result<Value, String> {
    let words = Vec::from_iter(text.split_whitespace().map(|word| word.trim_end_matches([',', ';'])));
    let has_padded_item = items(text).any(|item| item.len() == 3 && item.starts_with('0') && !item.contains('.'));
    let is_grouped = |word: &str| (words.len() > 1 || has_padded_item) && ungrouped(word) != word;
    let numbers = words.iter().flat_map(|word| if is_grouped(word) { vec![*word] } else { items(word).collect() });
    numbers.map(parse_number).collect()
}

/// Reads a size. A bare number counts in units of `unit_bytes`.
fn parse_size(text: &str, unit_bytes: f64) -> Result<u64, String> {
    let text = ungrouped(text);
    let bytes = match text.parse::<f64>() {
        Ok(number) if number.is_finite() && number > 0.0 => Some((number * unit_bytes).ceil() as u64),
        Ok(_) => None,
        Err(_) => text.parse::<ByteSize>().ok().map(|size| size.0),
    };
    bytes.filter(|bytes| *bytes > 0).ok_or_else(|| format!("`{text:.40}` is not a size above 0, such as 4GiB or 500MB"))
}

/// Formats a size in the largest unit that divides it.
fn show_bytes(bytes: u64) -> String {
    let units = [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1 << 10, "KiB")];
    let (unit_bytes, unit) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    format!("{}{unit}", bytes / unit_bytes)
}

/// Formats a size as the shortest number of GiB that reads back unchanged, or else with a unit.
fn show_gib(bytes: u64) -> String {
    let mut candidates = (0..=4).map(|places| format!("{:.places$}", bytes as f64 / GIB));
    candidates.find(|text| parse_size(text, GIB) == Ok(bytes)).unwrap_or_else(|| show_bytes(bytes))
}

/// Formats pairs one per line or, if some would not read back from a line, as JSON.
fn show_pairs(pairs: &Map<String, Value>) -> String {
    let line = |(name, value): (&String, &Value)| {
        let value = value.as_str()?;
        let fits = is_one_line(name) && is_one_line(value) && !name.contains(['=', '{']);
        fits.then(|| format!("{name}={value}"))
    };
    let lines: Option<Vec<String>> = pairs.iter().map(line).collect();
    lines.map_or_else(|| json!(pairs).to_string(), |lines| lines.join("\n"))
}

/// Reads one `NAME=VALUE` per line, or a JSON object. A line without `=` is a name with an empty value.
pub fn parse_pairs(text: &str) -> Result<Map<String, Value>, String> {
    if text.starts_with('{') {
        return serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"));
    }
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let pairs = lines.map(|line| line.split_once('=').unwrap_or((line, "")));
    Ok(pairs.map(|(name, value)| (name.trim().into(), value.trim().into())).collect())
}

fn parse_files(text: &str) -> Result<Value, String> {
    if text.parse::<Digest>().is_ok() {
        return Ok(text.into());
    }
    // A path may contain `=`, and a digest never does.
    let file = |line: &str| match line.rsplit_once('=') {
        Some((path, digest)) => Ok((path.trim().to_owned(), Value::from(digest.trim()))),
        None => Err(format!("`{line:.40}` has not been uploaded; choose the file below, or write PATH=DIGEST")),
    };
    text.lines().filter(|line| !line.trim().is_empty()).map(file).collect()
}

/// Splits a command line as a shell would, and refuses what only a shell could run.
fn parse_command_line(text: &str) -> Result<Vec<String>, String> {
    // A shell drops a comment. The extra word reveals that, because it is dropped too.
    let mut words = shlex::split(&format!("{text} \0")).ok_or("a quote is not closed")?;
    if words.pop().as_deref() != Some("\0") {
        return Err("put a word that starts with `#` in quotes".into());
    }
    let is_unquoted = |operator: &&str| text.split_whitespace().any(|word| word == *operator);
    match SHELL_OPERATORS.into_iter().filter(is_unquoted).find(|operator| words.iter().any(|word| word == operator)) {
        Some(operator) => Err(format!("`{operator}` needs a shell; write the command as `sh -c '…'`")),
        None => Ok(words),
    }
}

fn show_dependency(dependency: &Value) -> String {
    let job = show_json(&dependency["job"]);
    match dependency["folder"].as_str() {
        Some(folder) if folder != job && !folder.is_empty() => format!("{job}={folder}"),
        _ => job,
    }
}

/// Reads `JOB` or `JOB=FOLDER`. The dependency keeps the other options that it has among the `original` ones.
fn parse_dependency(entry: &str, original: &Value) -> Value {
    let (job, folder) = entry.split_once('=').map_or((entry, None), |(job, folder)| (job.trim(), Some(folder.trim())));
    let known = original.as_array().into_iter().flatten().find(|dependency| dependency["job"] == job);
    let mut dependency = known.cloned().unwrap_or_else(|| json!({"job": job}));
    if show_dependency(&dependency) != entry {
        dependency["folder"] = json!(folder);
    }
    dependency
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(syntax: Syntax, text: &str) -> Value {
        syntax.parse(text, &Value::Null).unwrap_or_else(|error| json!({"error": error}))
    }

    #[test]
    fn values_are_read_as_people_type_them() {
        let cases = [
            (Syntax::Number, "1,000,000", json!(1_000_000)),
            (Syntax::Number, "−0.5", json!(-0.5)),
            (Syntax::Number, "1e6", json!(1_000_000)),
            (Syntax::NumberList, "100,200,500", json!([100, 200, 500])),
            (Syntax::NumberList, "500, 1,000, 2,500", json!([500, 1000, 2500])),
            (Syntax::NumberList, "10,000", json!([10_000])),
            (Syntax::NumberList, "0.5,0.9 0.99", json!([0.5, 0.9, 0.99])),
            (Syntax::Credits, "1,200.50", json!("1200.50")),
            (Syntax::Duration, "1h 30m", json!("90m")),
            (Syntax::Gib, "1.5", json!(1536 << 20)),
            (Syntax::Gib, "500 MB", json!(500_000_000)),
            (Syntax::Pairs, "sites = paris,rome\n\nfinal", json!({"sites": "paris,rome", "final": ""})),
            (Syntax::CommandLine, "sh -c 'a | b' {n} '>'", json!(["sh", "-c", "a | b", "{n}", ">"])),
            (Syntax::Files, "a=b.sh=blake3:00", json!({"a=b.sh": "blake3:00"})),
        ];
        for (syntax, text, expected) in cases {
            assert_eq!(parsed(syntax, text), expected, "{text}");
        }
    }

    #[test]
    fn text_that_would_be_misread_is_refused() {
        let cases = [
            (Syntax::Number, "0,125", "write decimals with a point"),
            (Syntax::Gib, "lots", "not a size"),
            (Syntax::Gib, "-1", "not a size"),
            (Syntax::CommandLine, "sort data > out", "`>` needs a shell"),
            (Syntax::CommandLine, "paint #ff0000", "in quotes"),
            (Syntax::CommandLine, "echo 'a", "not closed"),
            (Syntax::Files, "run.sh", "has not been uploaded"),
        ];
        for (syntax, text, expected) in cases {
            let outcome = parsed(syntax, text);
            assert!(outcome["error"].as_str().is_some_and(|error| error.contains(expected)), "{text}: {outcome}");
        }
    }

    #[test]
    fn shown_values_read_back_unchanged() {
        let cases = [
            (Syntax::CommandLine, json!(["[", "a", "]"])),
            (Syntax::CommandLine, json!(["sh", "-c", "echo a,b\n", "", " ", "#", "|", "it's"])),
            (Syntax::TextList, json!(["a,b", "7"])),
            (Syntax::NumberList, json!([])),
            (Syntax::Pairs, json!({"A": " padded", "B": "x=y"})),
            (Syntax::Gib, json!(123_456_789)),
            (Syntax::Bytes, json!(1 << 20)),
            (Syntax::Verify, json!({"mode": "redundant", "percent": 20})),
            (Syntax::Dependencies, json!([{"job": "j7"}, {"job": "j9", "folder": "fits"}])),
        ];
        for (syntax, value) in cases {
            assert_eq!(parsed(syntax, &syntax.show(&value)), value);
        }
    }

    #[test]
    fn size_comes_back_as_it_was_typed() {
        for text in ["0.1", "0.25", "8", "100MiB", "500MB"] {
            assert_eq!(Syntax::Gib.show(&parsed(Syntax::Gib, text)), text);
        }
    }
}

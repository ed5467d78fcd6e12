//! Reads JSON objects field by field, and collects every error with its JSON pointer and a suggestion.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use forge_event::Digest;
use forge_projections::adapter::{Fault, SpecFault, whole_number};
use serde_json::{Map, Value};

/// Longest piece of a client's text that an error repeats. Units: characters.
const SHOWN_CHARS_MAX: usize = 40;

/// Most errors that are reported for one spec.
const FAULTS_MAX: usize = 64;

/// `text`, shortened if it is long.
pub fn shown(text: &str) -> String {
    if text.chars().count() <= SHOWN_CHARS_MAX {
        return text.into();
    }
    text.chars().take(SHOWN_CHARS_MAX).chain(core::iter::once('…')).collect()
}

/// The candidate that `word` is probably a misspelling of.
pub fn nearest<'a>(word: &str, candidates: &[&'a str]) -> Option<&'a str> {
    if word.len() > 64 {
        return None;
    }
    let allowed = (word.chars().count() / 3).clamp(1, 3);
    let near = candidates.iter().map(|c| (distance(word, c), *c)).min()?;
    (near.0 <= allowed).then_some(near.1)
}

/// The edit distance of two words: characters to insert, delete or replace, and neighbours to swap.
fn distance(a: &str, b: &str) -> usize {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().collect(), b.chars().collect());
    let (mut before, mut row): (Vec<usize>, Vec<usize>) = (Vec::new(), (0..=b.len()).collect());
    for i in 0..a.len() {
        let mut next = Vec::from([i + 1]);
        for j in 0..b.len() {
            let mut least = (row[j] + usize::from(a[i] != b[j])).min(row[j + 1] + 1).min(next[j] + 1);
            if i > 0 && j > 0 && (a[i], a[i - 1]) == (b[j - 1], b[j]) {
                least = least.min(before[j - 1] + 1);
            }
            next.push(least);
        }
        (before, row) = (row, next);
    }
    row[b.len()]
}

/// Why a file cannot be used: kebab-case code, explanation, advice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileFault {
    pub code: &'static str,
    pub detail: String,
    pub fix: &'static str,
}

impl FileFault {
    pub fn new(code: &'static str, detail: impl Into<String>, fix: &'static str) -> FileFault {
        FileFault { code, detail: detail.into(), fix }
    }

    /// The error of the spec field at `pointer`, which names the file.
    pub fn at(self, pointer: &str) -> SpecFault {
        SpecFault { pointer: pointer.into(), code: self.code, detail: self.detail, fix: Some(self.fix.into()) }
    }
}

impl From<Fault> for FileFault {
    fn from(fault: Fault) -> FileFault {
        FileFault::new(fault.code, fault.detail, "upload the file again, whole")
    }
}

impl From<FileFault> for Fault {
    fn from(fault: FileFault) -> Fault {
        Fault::new(fault.code, fault.detail)
    }
}

/// The errors found in a spec.
#[derive(Debug, Default)]
pub struct Faults(Vec<SpecFault>);

impl Faults {
    /// Adds an error, up to [`FAULTS_MAX`]. `fix` says what to do.
    pub fn add(&mut self, pointer: impl Into<String>, code: &'static str, detail: impl Into<String>, fix: &str) {
        let fix = (!fix.is_empty()).then(|| fix.to_string());
        self.push(SpecFault { pointer: pointer.into(), code, detail: detail.into(), fix });
    }

    /// Adds the error of a file that the field at `pointer` names.
    pub fn add_file(&mut self, pointer: &str, fault: FileFault) {
        self.add(pointer, fault.code, fault.detail, fault.fix);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All errors, in the order found.
    pub fn into_vec(self) -> Vec<SpecFault> {
        self.0
    }

    /// Adds an error, up to [`FAULTS_MAX`].
    pub fn push(&mut self, fault: SpecFault) {
        if self.0.len() < FAULTS_MAX {
            self.0.push(fault);
        }
    }

    /// `read`, if there is no error.
    ///
    /// # Errors
    /// All errors, in the order found.
    pub fn finish<T>(self, read: Option<T>) -> Result<T, Vec<SpecFault>> {
        match read {
            Some(read) if self.is_empty() => Ok(read),
            _ => {
                debug_assert!(!self.is_empty(), "what cannot be read has a fault");
                Err(self.0)
            }
        }
    }

    /// Adds an error if `shard_cells` is 0.
    pub fn check_shard_cells(&mut self, shard_cells: Option<u64>) {
        if shard_cells == Some(0) {
            let fix = "leave it out to let the planner choose";
            self.add("/shard_cells", "out-of-range", "a shard has at least 1 cell", fix);
        }
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut SpecFault> {
        self.0.iter_mut()
    }

    /// Adds an error at the first number that is not above the one before it.
    pub fn check_ascending(&mut self, pointer: &str, numbers: &[f64]) {
        if let Some(i) = numbers.windows(2).position(|pair| pair[0] >= pair[1]) {
            let detail =
                format!("the numbers must ascend strictly, but {:?} is followed by {:?}", numbers[i], numbers[i + 1]);
            let fix = "sort them and leave out repeated ones";
            self.add(format!("{pointer}/{}", i + 1), "not-ascending", detail, fix);
        }
    }

    /// `value` as an object; adds an error if it is none.
    pub fn object<'a>(&mut self, pointer: &str, value: &'a Value) -> Option<&'a Map<String, Value>> {
        if let Value::Object(map) = value {
            return Some(map);
        }
        self.wrong_type(pointer, "an object", value);
        None
    }

    /// `value` as the digest of a blob; adds an error if it is none.
    pub fn digest(&mut self, pointer: &str, value: &Value) -> Option<Digest> {
        let Value::String(text) = value else {
            self.wrong_type(pointer, "the digest of a blob", value);
            return None;
        };
        let digest = text.parse().ok();
        if digest.is_none() {
            let detail =
                format!("`{}` is not the digest of a blob: \"blake3:\" and 64 lower-case hex digits", shown(text));
            self.add(pointer, "bad-digest", detail, "upload the file, then write the digest that is answered");
        }
        digest
    }

    /// `value` as an integer within a range; adds an error if it is none. `1e6` and `1000000.0` are integers, too.
    pub fn integer(&mut self, pointer: &str, value: &Value, range: &RangeInclusive<u64>) -> Option<u64> {
        let (name, min, max) = (name(pointer), *range.start(), *range.end());
        let below = value.is_i64() || value.as_f64().is_some_and(|number| number < min as f64);
        let nearest = match (whole_number(value), value.as_f64()) {
            (Some(number), _) if range.contains(&number) => return Some(number),
            (Some(number), _) => number.clamp(min, max),
            (None, Some(_)) if below => min,
            (None, Some(number)) if number > max as f64 => max,
            (None, Some(number)) if number >= 9_007_199_254_740_992.0 => {
                let detail = format!("`{name}` is {value}, which is no exact number of this size");
                self.add(pointer, "wrong-type", detail, "write all its digits, without point or exponent");
                return None;
            }
            (None, Some(number)) => {
                let nearest = (number.max(0.0) + 0.5) as u64;
                let detail = format!("`{name}` must be an integer, it is {value}");
                self.add(pointer, "wrong-type", detail, &format!("write {}", nearest.clamp(min, max)));
                return None;
            }
            (None, None) => {
                self.wrong_type(pointer, "an integer", value);
                return None;
            }
        };
        let detail = format!("`{name}` must be from {min} to {max}");
        self.add(pointer, "out-of-range", detail, &format!("the nearest allowed value is {nearest}"));
        None
    }

    /// Any 64-bit unsigned integer, as a JSON integer or a decimal string.
    pub fn seed(&mut self, pointer: &str, value: &Value) -> Option<u64> {
        let number = match value {
            Value::Number(_) => whole_number(value),
            Value::String(text) => {
                let plain = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
                plain.then(|| text.parse().ok()).flatten()
            }
            other => {
                self.wrong_type(pointer, "an integer or a decimal string", other);
                return None;
            }
        };
        if number.is_none() {
            let name = name(pointer);
            let detail =
                format!("`{name}` must be an integer from 0 to {}; from 2^53 on with all its digits", u64::MAX);
            self.add(pointer, "out-of-range", detail, "write it as a decimal string if your JSON library has no u64");
        }
        number
    }

    /// `value` as a boolean; adds an error if it is none.
    pub fn flag(&mut self, pointer: &str, value: &Value) -> Option<bool> {
        if value.as_bool().is_none() {
            self.wrong_type(pointer, "true or false", value);
        }
        value.as_bool()
    }

    /// `value` as a string; adds an error if it is none.
    pub fn text<'a>(&mut self, pointer: &str, value: &'a Value) -> Option<&'a str> {
        if value.as_str().is_none() {
            self.wrong_type(pointer, "a string", value);
        }
        value.as_str()
    }

    /// The index of `value` in `words`; adds an error if it is not there.
    pub fn word(&mut self, pointer: &str, value: &Value, words: &[&str]) -> Option<usize> {
        let text = self.text(pointer, value)?;
        one_of(self, pointer, text, words)
    }

    /// Adds an error: `value` has another JSON type than `expected`.
    pub fn wrong_type(&mut self, pointer: &str, expected: &str, value: &Value) {
        let found = match value {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number(n) if n.is_f64() => "a number with a point or an exponent",
            Value::Number(_) => "an integer",
            Value::String(_) => "a string",
            Value::Array(_) => "an array",
            Value::Object(_) => "an object",
        };
        self.add(pointer, "wrong-type", format!("expected {expected}, found {found}"), &format!("write {expected}"));
    }

    /// Adds an error for every field of `map` that is not in `known`.
    pub fn unknown_fields(&mut self, pointer: &str, map: &Map<String, Value>, known: &[&str]) {
        let object = if pointer.is_empty() { "the body" } else { name(pointer) };
        for name in map.keys().filter(|name| !known.contains(&name.as_str())).take(FAULTS_MAX) {
            let fix = match nearest(name, known) {
                Some(near) => format!("did you mean `{near}`?"),
                None if known.is_empty() => "leave it out: no field is taken here".into(),
                None => format!("the fields here are: {}", known.join(", ")),
            };
            let detail = format!("{object} has no field `{}`; fields: {}", shown(name), known.join(", "));
            self.add(format!("{pointer}/{}", escaped(name)), "unknown-field", detail, &fix);
        }
    }

    /// Adds an error: a field is not there.
    pub fn missing(&mut self, pointer: &str, example: &str) {
        let name = name(pointer);
        self.add(pointer, "missing-field", format!("`{name}` is required"), &format!("add \"{name}\": {example}"));
    }
}

/// The index of `text` in `words`; adds an error `unknown-value` if it is not there.
pub fn one_of(faults: &mut Faults, pointer: &str, text: &str, words: &[&str]) -> Option<usize> {
    let place = words.iter().position(|w| *w == text);
    if place.is_none() {
        let fix = match nearest(text, words) {
            Some(near) => format!("did you mean `{near}`?"),
            None => format!("use one of: {}", words.join(", ")),
        };
        faults.add(pointer, "unknown-value", format!("`{}` is not taken here", shown(text)), &fix);
    }
    place
}

/// True if a list has the length of the others; adds an error `length-mismatch` otherwise.
pub fn lengths_agree(faults: &mut Faults, pointer: &str, what: &str, expected: usize, found: usize) -> bool {
    if expected != found {
        let detail = format!("{expected} {what} are needed here, there are {found}");
        faults.add(pointer, "length-mismatch", detail, "make all lists equally long");
    }
    expected == found
}

/// The field that a JSON pointer names; for an item of a list, the list.
pub fn name(pointer: &str) -> &str {
    let is_index = |token: &&str| token.bytes().all(|b| b.is_ascii_digit());
    pointer.rsplit('/').find(|token| !is_index(token)).unwrap_or(pointer)
}

/// A field name as a token of a JSON pointer (RFC 6901), shortened if it is long.
pub fn escaped(name: &str) -> String {
    shown(name).replace('~', "~0").replace('/', "~1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_of_the_finger_finds_its_word() {
        let words = ["samples", "seed", "stream"];
        assert_eq!(nearest("sample", &words), Some("samples"));
        assert_eq!(nearest("sede", &words), Some("seed"));
        assert_eq!(nearest("zzzzzz", &words), None);
        assert_eq!(distance("kitten", "sitting"), 3);
    }

    #[test]
    fn a_number_that_is_no_integer_gets_the_nearest_one() {
        let fix = |value: &str| {
            let value: Value = serde_json::from_str(value).expect("JSON");
            let mut faults = Faults::default();
            let read = faults.integer("/spec/n", &value, &(1..=1000));
            assert!(read.is_none(), "{value}");
            faults.into_vec().pop().map(|fault| (fault.code, fault.fix.unwrap_or_default())).expect("a fault")
        };
        assert_eq!(fix("1.5"), ("wrong-type", "write 2".into()));
        assert_eq!(fix("99.5"), ("wrong-type", "write 100".into()));
        assert_eq!(fix("1e30"), ("out-of-range", "the nearest allowed value is 1000".into()));
        assert_eq!(fix("-0.5"), ("out-of-range", "the nearest allowed value is 1".into()));
    }

    #[test]
    fn a_pointer_escapes_what_rfc_6901_asks() {
        assert_eq!(escaped("a/b~c"), "a~1b~0c");
    }
}

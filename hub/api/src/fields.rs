//! Reads request bodies with the reader of job specs: finds every fault, each with its JSON pointer.

use crate::text::is_control;
use forge_adapters::faults::{Faults, nearest};
use forge_event::limits::{NAME_BYTES_MAX, WORDS_MAX};
use forge_projections::FieldFault;
use serde_json::{Map, Value};

/// Longer lists are refused before anything is said about their items.
const ITEMS_MAX: usize = 10_000;

/// Reads the fields of an object by name.
pub struct Fields<'a, 'f> {
    pointer: String,
    map: &'a Map<String, Value>,
    known: &'f [&'f str],
    faults: &'f mut Faults,
}

impl<'a, 'f> Fields<'a, 'f> {
    /// Adds an error for every field of `map` that is not in `known`. `pointer` is the JSON pointer of `map`.
    fn new(pointer: &str, map: &'a Map<String, Value>, known: &'f [&'f str], faults: &'f mut Faults) -> Self {
        faults.unknown_fields(pointer, map, known);
        Fields { pointer: pointer.into(), map, known, faults }
    }

    /// JSON pointer of a field.
    pub fn at(&self, name: &str) -> String {
        debug_assert!(self.known.contains(&name), "a field that is read is a known one");
        format!("{}/{name}", self.pointer)
    }

    /// The errors so far, to add those that concern several fields.
    pub fn faults(&mut self) -> &mut Faults {
        self.faults
    }

    /// The value of a field, if it is there; `null` counts as absent.
    pub fn optional(&self, name: &str) -> Option<&'a Value> {
        debug_assert!(self.known.contains(&name), "a field that is read is a known one");
        self.map.get(name).filter(|v| !v.is_null())
    }

    /// Whether the field is there, even if it is `null`.
    pub fn names(&self, name: &str) -> bool {
        self.map.contains_key(name)
    }

    /// The value of a field; adds an error with an `example` if it is absent.
    pub fn required(&mut self, name: &str, example: &str) -> Option<&'a Value> {
        let value = self.optional(name);
        if value.is_none() {
            let pointer = self.at(name);
            self.faults.missing(&pointer, example);
        }
        value
    }

    /// A boolean.
    pub fn flag(&mut self, name: &str, default: bool) -> Option<bool> {
        let Some(value) = self.optional(name) else { return Some(default) };
        let pointer = self.at(name);
        self.faults.flag(&pointer, value)
    }
}

/// Reads a request body. `known` names its fields.
///
/// # Errors
/// Every fault found.
pub fn body<T>(
    body: &Value,
    known: &[&str],
    read: impl FnOnce(&mut Fields<'_, '_>) -> Option<T>,
) -> Result<T, Vec<FieldFault>> {
    let mut faults = Faults::default();
    let value = match faults.object("", body) {
        Some(map) => read(&mut Fields::new("", map, known, &mut faults)),
        None => None,
    };
    faults.finish(value).map_err(|faults| faults.into_iter().map(FieldFault::from).collect())
}

/// An optional nested object.
pub fn object<T>(
    fields: &mut Fields<'_, '_>,
    name: &str,
    known: &[&str],
    read: impl FnOnce(&mut Fields<'_, '_>) -> T,
) -> Option<T> {
    let (value, pointer) = (fields.optional(name)?, fields.at(name));
    let map = fields.faults().object(&pointer, value)?;
    Some(read(&mut Fields::new(&pointer, map, known, fields.faults())))
}

/// An optional string.
pub fn text<'a>(fields: &mut Fields<'a, '_>, name: &str) -> Option<&'a str> {
    let (value, pointer) = (fields.optional(name)?, fields.at(name));
    if !value.is_string() {
        fields.faults().wrong_type(&pointer, "a string", value);
    }
    value.as_str()
}

/// An optional label for people: 1 to 255 bytes, no control characters.
pub fn label(fields: &mut Fields<'_, '_>, name: &str) -> Option<String> {
    let such = format!("a text of 1 to {NAME_BYTES_MAX} bytes on one line");
    parsed(fields, name, &such, |text| match is_label(text) {
        true => Ok(text.to_string()),
        false => Err(format!("it has 1 to {NAME_BYTES_MAX} bytes and no control characters")),
    })
}

/// Whether a text has no line breaks and nothing that could mislead its readers.
pub(crate) fn is_one_line(text: &str) -> bool {
    !text.chars().any(|c| c.is_control() || is_control(c))
}

fn is_label(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && is_one_line(text)
}

/// As [`label`]; an absent one is a fault.
pub fn required_label(fields: &mut Fields<'_, '_>, name: &str) -> Option<String> {
    fields.required(name, "\"a name\"").and_then(|_| label(fields, name))
}

/// An optional string parsed by `read`. In case of an error, `such` says what to write instead.
pub fn parsed<T, E: core::fmt::Display>(
    fields: &mut Fields<'_, '_>,
    name: &str,
    such: &str,
    read: impl FnOnce(&str) -> Result<T, E>,
) -> Option<T> {
    let parsed = read(text(fields, name)?);
    let fault = |error| {
        let pointer = fields.at(name);
        fields.faults().add(pointer, "out-of-range", format!("`{name}`: {error}"), &format!("write {such}"));
    };
    parsed.map_err(fault).ok()
}

/// An optional integer within `least..=most`.
pub fn integer(fields: &mut Fields<'_, '_>, name: &str, least: u64, most: u64) -> Option<u64> {
    let (value, pointer) = (fields.optional(name)?, fields.at(name));
    fields.faults().integer(&pointer, value, &(least..=most))
}

/// An optional array of strings of 1 to 255 bytes, each with its JSON pointer.
pub fn items(fields: &mut Fields<'_, '_>, name: &str) -> Vec<(String, String)> {
    let (Some(value), pointer) = (fields.optional(name), fields.at(name)) else { return Vec::new() };
    let Some(list) = value.as_array() else {
        fields.faults().wrong_type(&pointer, "an array of strings", value);
        return Vec::new();
    };
    if list.len() > ITEMS_MAX {
        let detail = format!("`{name}` has {} items, at most {ITEMS_MAX} are taken", list.len());
        fields.faults().add(pointer, "out-of-range", detail, "leave some out");
        return Vec::new();
    }
    let mut items = Vec::with_capacity(list.len());
    for (at, item) in list.iter().enumerate() {
        let pointer = format!("{pointer}/{at}");
        match item.as_str() {
            Some(word) if is_label(word) => items.push((pointer, word.to_string())),
            Some(_) => {
                let detail = format!("an item of `{name}` has 1 to {NAME_BYTES_MAX} bytes and no control characters");
                fields.faults().add(pointer, "out-of-range", detail, "shorten it, or leave it out");
            }
            None => fields.faults().wrong_type(&pointer, "a string", item),
        }
    }
    items
}

/// An optional array of at most [`WORDS_MAX`] strings, sorted, without repeats.
pub fn words(fields: &mut Fields<'_, '_>, name: &str) -> Vec<String> {
    let mut words: Vec<String> = items(fields, name).into_iter().map(|(_, word)| word).collect();
    words.sort();
    words.dedup();
    if words.len() > WORDS_MAX {
        let detail = format!("`{name}` has {} different items, it may have {WORDS_MAX}", words.len());
        let pointer = fields.at(name);
        fields.faults().add(pointer, "out-of-range", detail, &format!("leave at most {WORDS_MAX}"));
    }
    words
}

/// `did you mean …?`, if one of `known` is near; or else their list.
pub fn suggestion(word: &str, known: &[&str]) -> String {
    match nearest(word, known) {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("known are {}", known.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn faults<T: core::fmt::Debug>(
        given: Value,
        known: &[&str],
        read: impl FnOnce(&mut Fields<'_, '_>) -> Option<T>,
    ) -> Vec<FieldFault> {
        body(&given, known, read).expect_err("it has faults")
    }

    #[test]
    fn a_misspelt_field_is_named_with_a_suggestion() {
        let faults = faults(json!({"knid": "null"}), &["kind"], |fields| required_label(fields, "kind"));
        assert_eq!((faults[0].code.as_str(), faults[0].pointer.as_str()), ("unknown-field", "/knid"));
        assert_eq!(faults[0].fix.as_deref(), Some("did you mean `kind`?"));
        assert_eq!(faults[1].code, "missing-field");
    }

    #[test]
    fn a_field_that_is_like_no_other_is_named_with_all_others() {
        let faults = faults(json!({"inputs": []}), &["kind"], |fields| Some(label(fields, "kind")));
        assert_eq!((faults.len(), faults[0].fix.as_deref()), (1, Some("the fields here are: kind")));
    }

    #[test]
    fn a_whole_number_is_an_integer_however_it_is_written() {
        for (value, fine) in [
            (json!(5), true),
            (json!(5.0), true),
            (json!(1e1), true),
            (json!(5.5), false),
            (json!("5"), false),
            (json!(-5), false),
            (json!(1e2), false),
        ] {
            let read = body(&json!({"n": value}), &["n"], |fields| integer(fields, "n", 0, 10));
            assert_eq!(read.is_ok(), fine, "{value}");
        }
    }

    #[test]
    fn a_nested_fault_has_the_whole_pointer() {
        let faults = faults(json!({"limits": {"max/credits": 1}}), &["limits"], |fields| {
            object(fields, "limits", &["max_credits"], |inner| label(inner, "max_credits"))
        });
        assert_eq!(faults[0].pointer, "/limits/max~1credits");
    }

    #[test]
    fn an_item_is_pointed_at_by_its_place() {
        let faults = faults(json!({"regions": ["eu", "", 5]}), &["regions"], |fields| Some(words(fields, "regions")));
        let said: Vec<(&str, &str)> = faults.iter().map(|f| (f.pointer.as_str(), f.detail.as_str())).collect();
        let due = [
            ("/regions/1", "an item of `regions` has 1 to 255 bytes and no control characters"),
            ("/regions/2", "expected a string, found an integer"),
        ];
        assert_eq!(said, due);
        assert!(faults.iter().all(|f| f.fix.is_some()));
    }

    #[test]
    fn a_list_of_words_has_a_limit() {
        let regions = |count: usize| json!({"regions": (0..count).map(|n| format!("r{n}")).collect::<Vec<_>>()});
        let read = |given: Value| body(&given, &["regions"], |fields| Some(words(fields, "regions")));
        assert_eq!(read(regions(WORDS_MAX)).expect("as many as there may be").len(), WORDS_MAX);
        let faults = read(regions(WORDS_MAX + 1)).expect_err("one too many");
        assert_eq!(faults[0].detail, "`regions` has 65 different items, it may have 64");
    }

    #[test]
    fn a_body_that_is_no_object_is_a_fault() {
        assert_eq!(faults(json!([1]), &["x"], |fields| Some(label(fields, "x"))).len(), 1);
    }
}

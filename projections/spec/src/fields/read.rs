//! Validates JSON against field descriptions and fills in defaults.

use super::{Entries, Field, Format, Kind, Presence, Type, Variant, integer};
use crate::faults::{Faults, did_you_mean, excerpt};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use forge_contract::adapter::whole_number;
use forge_event::{Digest, FailureCode};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Maximum number of unknown fields reported per object.
const UNKNOWN_FIELDS_MAX: usize = 64;

impl Type {
    /// Validates a request body and deserializes it into `T`, adding one fault per invalid or unknown field.
    ///
    /// May return a value despite faults, so that the caller can go on to check rules that span several fields.
    ///
    /// # Panics
    /// If `T` does not match the description.
    pub fn read<T: DeserializeOwned>(&self, body: &Value, faults: &mut Faults) -> Option<T> {
        let node = Node { pointer: String::new(), value: body, unit: "", example: &Value::Null, keeps_null: true };
        node.read(self, faults).map(typed)
    }
}

impl Kind {
    /// Validates the `spec` of a job submission, fills in its defaults, and deserializes it.
    pub fn read<S: DeserializeOwned>(&self, spec: &Value, faults: &mut Faults) -> Option<S> {
        let node = Node { pointer: "/spec".into(), value: spec, unit: "", example: &self.example, keeps_null: false };
        let mut valid = node.object(&self.fields, faults);
        // Some objects have fields that depend on a selector, such as a codec. Validate those against the selected
        // variant, and put the result in their place.
        for variant in &self.variants {
            if spec.pointer(variant.selector).and_then(Value::as_str) == Some(variant.value) {
                valid = valid.zip(variant.read(spec, faults)).map(|(mut valid, fields)| {
                    *valid.pointer_mut(variant.object).expect("a variant's object is a described field") = fields;
                    valid
                });
            }
        }
        self.point_to_variants(spec, faults);
        valid.map(typed)
    }

    /// Suggests where to move each unknown field that was put at the wrong level of the spec.
    ///
    /// A *variant* is the set of fields that a selector enables, such as the options of one codec. If `crf` is given
    /// outside `video.args`, for example, the fault's fix becomes "move it into `video.args`".
    fn point_to_variants(&self, spec: &Value, faults: &mut Faults) {
        // Without a selector, any of the variants may be meant.
        let is_possible =
            |variant: &&Variant| spec.pointer(variant.selector).is_none_or(|selected| selected == variant.value);
        for fault in faults.iter_mut().filter(|fault| fault.code == FailureCode::UnknownField) {
            let Some((parent, name)) = fault.pointer.strip_prefix("/spec").and_then(|path| path.rsplit_once('/'))
            else {
                continue;
            };
            let home = self.variants.iter().filter(is_possible).find(|variant| {
                variant.object.starts_with(&format!("{parent}/"))
                    && variant.fields.iter().any(|field| field.name == name)
            });
            if let Some(variant) = home {
                fault.fix = Some(format!("move it into `{}`", variant.object[1..].replace('/', ".")));
            }
        }
    }
}

impl Variant {
    /// Validates the object in `spec` that holds this variant's fields, such as the options of one codec, and fills in
    /// its defaults. The object may be omitted if it has no required fields.
    fn read(&self, spec: &Value, faults: &mut Faults) -> Option<Value> {
        let pointer = format!("/spec{}", self.object);
        let empty = Value::Object(Map::new());
        let example = self.example.pointer(self.object).unwrap_or(&Value::Null);
        let given = spec.pointer(self.object).filter(|value| !value.is_null());
        if given.is_none() && self.fields.iter().any(|field| matches!(field.presence, Presence::Required)) {
            faults.missing(&pointer, &example.to_string());
            return None;
        }
        Node { pointer, value: given.unwrap_or(&empty), unit: "", example, keeps_null: false }
            .object(&self.fields, faults)
    }
}

fn typed<T: DeserializeOwned>(valid: Value) -> T {
    serde_json::from_value(valid).expect("the Rust type matches its description")
}

/// Like `collect`, but visits every item even after a `None`, so that all faults are reported.
fn collect_all<T, C: FromIterator<T>>(items: impl Iterator<Item = Option<T>>) -> Option<C> {
    let items: Vec<Option<T>> = items.collect();
    items.into_iter().collect()
}

/// A JSON value under validation. The methods return its normalized form, or add a fault and return `None`.
struct Node<'a> {
    pointer: String,
    value: &'a Value,
    unit: &'static str,
    /// A valid value for this location, or `null` if none is known.
    example: &'a Value,
    /// Whether an optional field that is explicitly `null` stays in the output. A JSON merge patch needs that, because
    /// `null` there means "remove this field".
    keeps_null: bool,
}

impl<'a> Node<'a> {
    /// Validates the value against a type, and returns it with defaults filled in. Adds a fault if it is invalid.
    fn read(&self, expected: &Type, faults: &mut Faults) -> Option<Value> {
        if let Some(shape) = self.missed_shape(expected) {
            return self.reject_shape(shape, expected, faults);
        }
        match expected {
            Type::Integer(range) if let Some(number) = integer::unquote(self.value) => {
                Node { pointer: self.pointer.clone(), value: &number.into(), ..*self }.integer(range, faults)
            }
            Type::Integer(range) => self.integer(range, faults),
            Type::Seed => self.seed(faults),
            Type::Number { min, max, above } => self.number(*min, *max, *above, faults),
            Type::Boolean => self.cast("true or false", Value::as_bool, faults).map(Value::from),
            Type::String => self.cast("a string", Value::as_str, faults).map(Value::from),
            Type::Formatted(format) => self.formatted(format, faults),
            Type::Enum(values) => self.index_in(values, faults).map(|index| values[index].into()),
            Type::Blob | Type::File => self.blob(faults),
            Type::List(items, count) => self.list(items, count, faults),
            Type::Object(fields) => self.object(fields, faults),
            Type::Choice(fields) => self.choice(fields, faults),
            // `Kind::read` validates this object once it knows the variant.
            Type::Variants => Some(self.value.clone()),
            Type::Map(entries) => self.map(entries, faults),
            Type::AnyOf(types) => self.read(self.select(types, faults)?, faults),
        }
    }

    /// Returns the JSON type that `expected` calls for, such as "an array", if the value has a different type.
    ///
    /// Returns `None` if the type is right. Only lists, objects, formatted strings and blob digests are checked here.
    fn missed_shape(&self, expected: &Type) -> Option<&'static str> {
        match expected {
            Type::List(..) if !self.value.is_array() => Some("an array"),
            Type::Object(_) | Type::Choice(_) | Type::Map(_) if !self.value.is_object() => Some("an object"),
            Type::Formatted(_) if !self.value.is_string() => Some("a string"),
            Type::Blob | Type::File if !self.value.is_string() => Some("a blob digest"),
            _ => None,
        }
    }

    /// Adds a fault that says that the value has the wrong JSON type, and suggests a valid example. `shape` names the
    /// right type, such as "an array". Always returns `None`.
    fn reject_shape<T>(&self, shape: &str, expected: &Type, faults: &mut Faults) -> Option<T> {
        let example = match expected {
            // The value may only lack its quotes, as a number among a command's arguments does.
            Type::Formatted(format) if self.value.is_number() && (format.accepts)(&self.value.to_string()) => {
                format!("\"{}\"", self.value)
            }
            _ if self.example.is_null() || matches!(expected, Type::Blob | Type::File) => expected.example(),
            _ => self.example.to_string(),
        };
        self.reject_type(shape, &format!("use {shape} such as {example}"), faults)
    }

    /// The field's name or, for an array item, the array's name.
    fn name(&self) -> &str {
        let is_index = |token: &&str| token.bytes().all(|b| b.is_ascii_digit());
        self.pointer.rsplit('/').find(|token| !is_index(token)).unwrap_or_default()
    }

    /// Returns the `Node` that validates `value`, the member `key` of this object or array. In the child's JSON
    /// pointer, `key` is truncated and escaped (RFC 6901).
    fn child<'c>(&self, key: &str, value: &'c Value) -> Node<'c> {
        let pointer = format!("{}/{}", self.pointer, excerpt(key).replace('~', "~0").replace('/', "~1"));
        Node { pointer, value, unit: self.unit, example: &Value::Null, keeps_null: self.keeps_null }
    }

    fn reject<T>(&self, code: FailureCode, detail: String, fix: &str, faults: &mut Faults) -> Option<T> {
        faults.add(&*self.pointer, code, detail, fix);
        None
    }

    /// Converts the value with `cast`, or adds a fault that says which type was `expected`.
    fn cast<T>(&self, expected: &str, cast: impl Fn(&'a Value) -> Option<T>, faults: &mut Faults) -> Option<T> {
        cast(self.value).or_else(|| {
            let fix = match self.value.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok()) {
                Some(unquoted @ (Value::Number(_) | Value::Bool(_))) if !expected.starts_with("one of") => {
                    format!("use {expected}, without quotes around {unquoted}")
                }
                _ => format!("use {expected}"),
            };
            self.reject_type(expected, &fix, faults)
        })
    }

    fn reject_type<T>(&self, expected: &str, fix: &str, faults: &mut Faults) -> Option<T> {
        let found = match self.value {
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "an array",
            Value::Object(_) => "an object",
        };
        self.reject(FailureCode::WrongType, format!("expected {expected}, found {found}"), fix, faults)
    }

    /// Accepts a whole number in `range`. Otherwise it adds a fault that suggests what to write instead.
    fn integer(&self, range: &RangeInclusive<u64>, faults: &mut Faults) -> Option<Value> {
        let float = self.cast("an integer", Value::as_f64, faults)?;
        let name = self.name();
        let value = self.value;
        let min = *range.start();
        let max = *range.end();
        let nearest = match whole_number(value) {
            Some(number) if range.contains(&number) => return Some(number.into()),
            Some(number) => number.clamp(min, max),
            None if float < min as f64 => min,
            None if float > max as f64 => max,
            None if float >= (1u64 << 53) as f64 => {
                let detail = format!("`{name}` is too large to be exact in floating-point notation: {value}");
                return self.reject(
                    FailureCode::WrongType,
                    detail,
                    "write it without a decimal point or exponent",
                    faults,
                );
            }
            None => {
                let fix = format!("use {}", ((float + 0.5) as u64).clamp(min, max));
                return self.reject(
                    FailureCode::WrongType,
                    format!("`{name}` must be an integer, got {value}"),
                    &fix,
                    faults,
                );
            }
        };
        let detail = format!("`{name}` must be between {min} and {max}, got {value}");
        self.reject(FailureCode::OutOfRange, detail, &format!("the nearest allowed value is {nearest}"), faults)
    }

    /// Accepts any `u64`, as a number or as a string of digits.
    fn seed(&self, faults: &mut Faults) -> Option<Value> {
        // `None` is a value of the wrong type, and `Some(None)` one that is out of range.
        let cast = |value: &Value| match value {
            Value::Number(_) => Some(whole_number(value)),
            Value::String(text) if text.starts_with('+') => Some(None),
            Value::String(text) => Some(text.parse().ok()),
            _ => None,
        };
        if let Some(seed) = self.cast("an integer or a decimal string", cast, faults)? {
            return Some(Value::from(seed));
        }
        let detail = format!("`{}` must be an integer between 0 and {}", self.name(), u64::MAX);
        let fix = "write values of 2^53 or more without an exponent, or as a decimal string";
        self.reject(FailureCode::OutOfRange, detail, fix, faults)
    }

    /// Accepts a number from `min` to `max`.
    fn number(&self, min: f64, max: f64, excludes_min: bool, faults: &mut Faults) -> Option<Value> {
        let number = self.cast("a number", Value::as_f64, faults)?;
        if (min..=max).contains(&number) && !(excludes_min && number == min) {
            return Some(number.into());
        }
        let mut rule = match (excludes_min, max.is_finite()) {
            (false, true) => format!("between {min} and {max}"),
            (false, false) => format!("at least {min}"),
            (true, true) => format!("greater than {min} and at most {max}"),
            (true, false) => format!("greater than {min}"),
        };
        if !self.unit.is_empty() {
            rule.push_str(&format!(" ({})", self.unit));
        }
        let detail = format!("`{}` must be {rule}, got {}", self.name(), self.value);
        self.reject(FailureCode::OutOfRange, detail, &format!("use a number that is {rule}"), faults)
    }

    fn formatted(&self, format: &Format, faults: &mut Faults) -> Option<Value> {
        let text = self.cast("a string", Value::as_str, faults)?;
        if (format.accepts)(text) {
            return Some(text.into());
        }
        let detail = format!("`{}` must be {}, got {:?}", self.name(), format.expected, excerpt(text));
        self.reject(FailureCode::OutOfRange, detail, &format!("use a value such as \"{}\"", format.example), faults)
    }

    /// Returns the position of the value among the allowed `values`, or adds a fault.
    fn index_in(&self, values: &[&str], faults: &mut Faults) -> Option<usize> {
        // Numeric values, such as an encoder's presets, need no quotes.
        let text = if self.value.is_number() && values.iter().all(|value| value.parse::<u32>().is_ok()) {
            &self.value.to_string()
        } else {
            self.cast(&format!("one of {}", values.join(", ")), Value::as_str, faults)?
        };
        if let Some(index) = values.iter().position(|value| *value == text) {
            return Some(index);
        }
        // An item of a list has no name of its own.
        let noun = if self.pointer.ends_with(self.name()) { self.name() } else { "value" };
        let detail = format!("unknown {noun} `{}`; expected one of {}", excerpt(text), values.join(", "));
        let fix = did_you_mean(text, values).unwrap_or_else(|| "use one of these values".into());
        self.reject(FailureCode::UnknownValue, detail, &fix, faults)
    }

    fn blob(&self, faults: &mut Faults) -> Option<Value> {
        let text = self.cast("a blob digest", Value::as_str, faults)?;
        if text.parse::<Digest>().is_ok() {
            return Some(text.into());
        }
        let detail = format!("invalid digest `{}`; expected `blake3:` and 64 lowercase hex digits", excerpt(text));
        self.reject(FailureCode::BadDigest, detail, "upload the file, and use its digest", faults)
    }

    /// Validates an array's length against `count`, and then each of its items.
    fn list(&self, item_type: &Type, count: &RangeInclusive<usize>, faults: &mut Faults) -> Option<Value> {
        let list = self.cast("an array", Value::as_array, faults)?;
        let min = *count.start();
        let max = *count.end();
        let length = list.len();
        let code = match item_type {
            // A list of numbers is rejected here only if it is too long, in which case it belongs in a blob. The
            // adapter reports one that is too short, because it knows the length that the other fields imply.
            Type::Number { .. } if length > max => Some(FailureCode::TooLargeInline),
            Type::Number { .. } => None,
            _ if count.contains(&length) => None,
            _ if min == max => Some(FailureCode::WrongType),
            _ => Some(FailureCode::OutOfRange),
        };
        if let Some(code) = code {
            let rule = if min == max { format!("exactly {max}") } else { format!("{min} to {max}") };
            let detail = format!("`{}` must have {rule} items, got {length}", self.name());
            return self.reject(code, detail, if length > max { "remove items" } else { "add items" }, faults);
        }
        collect_all(list.iter().enumerate().map(|(i, value)| self.child(&i.to_string(), value).read(item_type, faults)))
    }

    /// Validates the size, the keys and the values of an object with arbitrary keys.
    fn map(&self, entries: &Entries, faults: &mut Faults) -> Option<Value> {
        let map = self.cast("an object", Value::as_object, faults)?;
        if map.len() > entries.count_max {
            let detail =
                format!("`{}` must have at most {} entries, got {}", self.name(), entries.count_max, map.len());
            return self.reject(FailureCode::OutOfRange, detail, "remove entries", faults);
        }
        collect_all(map.iter().map(|(key, value)| {
            self.child(key, &key.as_str().into()).read(&entries.key, faults)?;
            let value = match value {
                Value::Null if entries.nullable => Value::Null,
                _ => self.child(key, value).read(&entries.value, faults)?,
            };
            Some((key.clone(), value))
        }))
    }

    /// Validates an object's fields, fills in their defaults, and adds a fault for each unknown one.
    fn object(&self, fields: &[Field], faults: &mut Faults) -> Option<Value> {
        // A spec and its variants come here directly, so their shape has not been checked.
        let Some(map) = self.value.as_object() else {
            return self.reject_shape("an object", &Type::Object(fields.into()), faults);
        };
        let names: Vec<&str> = fields.iter().map(|field| field.name).collect();
        for (key, value) in map.iter().filter(|(key, _)| !names.contains(&key.as_str())).take(UNKNOWN_FIELDS_MAX) {
            let expected = if names.is_empty() {
                format!("`{}` has no fields", self.name())
            } else {
                format!("expected one of {}", names.join(", "))
            };
            let has_key = |field: &&Field| matches!(&field.value, Type::Object(inner) if inner.iter().any(|inner| inner.name == key));
            let fix = match fields.iter().find(has_key) {
                Some(parent) => format!("move it into `{}`", parent.name),
                None => did_you_mean(key, &names).unwrap_or_else(|| "remove it".into()),
            };
            let detail = format!("unknown field `{}`; {expected}", excerpt(key));
            faults.add(self.child(key, value).pointer, FailureCode::UnknownField, detail, &fix);
        }

        // An invalid field is `None`. The others are still read, so that all faults are reported.
        let mut entries = Vec::new();
        for field in fields {
            let pointer = format!("{}/{}", self.pointer, field.name);
            let example = &self.example[field.name];
            let value = match (map.get(field.name).filter(|value| !value.is_null()), &field.presence) {
                (Some(value), _) | (None, Presence::Default(value)) => value,
                // A placeholder that `Kind::read` replaces with the variant's defaults.
                (None, Presence::Optional) if matches!(field.value, Type::Variants) => &Value::Null,
                (None, Presence::Optional) => {
                    if self.keeps_null && map.contains_key(field.name) {
                        entries.push(Some((field.name, Value::Null)));
                    }
                    continue;
                }
                (None, Presence::Required) => {
                    faults.missing(&pointer, &placeholder(&field.value, example));
                    entries.push(None);
                    continue;
                }
            };
            let value = Node { pointer, value, unit: field.unit, example, ..*self }.read(&field.value, faults);
            entries.push(value.map(|value| (field.name, value)));
        }
        entries.into_iter().collect()
    }

    /// Validates an object that must set exactly one of `fields`.
    fn choice(&self, fields: &[Field], faults: &mut Faults) -> Option<Value> {
        let given_count =
            self.cast("an object", Value::as_object, faults)?.values().filter(|value| !value.is_null()).count();
        let valid = self.object(fields, faults);
        if given_count != 1 {
            let names: Vec<&str> = fields.iter().map(|field| field.name).collect();
            let detail = format!("expected exactly one of the fields {}, got {given_count}", names.join(", "));
            return self.reject(
                FailureCode::WrongType,
                detail,
                "set exactly one of these fields in each object",
                faults,
            );
        }
        // The result is empty if the one given field was unknown, for which `object` has added a fault.
        valid.filter(|valid| valid.as_object().is_some_and(|map| !map.is_empty()))
    }

    /// Picks which of the alternative `types` the value is validated against.
    ///
    /// An object is matched by its *tag*, the field that names its alternative. Any other value is matched by its JSON
    /// type. Adds a fault and returns `None` if a required tag is missing or the tag is unknown.
    fn select<'t>(&self, types: &'t [Type], faults: &mut Faults) -> Option<&'t Type> {
        // An object's tag is its first field, if that allows only a single value.
        let tags = types.iter().filter_map(|alternative| match alternative {
            Type::Object(fields) => match &fields[..] {
                [Field { name, value: Type::Enum([tag]), .. }, ..] => Some((*name, *tag)),
                _ => None,
            },
            _ => None,
        });
        let (names, tags): (Vec<&str>, Vec<&str>) = tags.unzip();
        if self.value.is_object()
            && let Some(name) = names.first()
        {
            let tag = self.child(name, &self.value[name]);
            if tag.value.is_null() {
                let implied = self.implied(types);
                if implied.is_none() {
                    faults.missing(&tag.pointer, &alternatives(&tags));
                }
                return implied;
            }
            return tag.index_in(&tags, faults).map(|index| &types[index]);
        }
        let found = types.iter().find(|alternative| match (alternative, self.value) {
            (Type::Enum(values), Value::String(text)) => values.contains(&text.as_str()),
            (Type::Blob, Value::String(_))
            | (Type::List(..), Value::Array(_))
            | (Type::Object(_), Value::Object(_)) => true,
            _ => false,
        });
        // If nothing fits, validating against the first alternative produces the fault.
        found.or(types.first())
    }

    /// Infers which alternative an object is meant to be when it omits its *tag*, the field that names the alternative.
    ///
    /// Only alternatives whose tag has a default qualify. The one that knows the most of the object's fields is
    /// returned, and the first wins a tie.
    fn implied<'t>(&self, types: &'t [Type]) -> Option<&'t Type> {
        let matches = types.iter().filter_map(|alternative| match alternative {
            Type::Object(fields) if matches!(fields.first()?.presence, Presence::Default(_)) => {
                Some((alternative, fields.iter().filter(|field| !self.value[field.name].is_null()).count()))
            }
            _ => None,
        });
        // Reversed, because `max_by_key` returns the last of several maxima.
        matches.rev().max_by_key(|(_, given)| *given).map(|(alternative, _)| alternative)
    }
}

/// The value to suggest for a missing field.
fn placeholder(value: &Type, example: &Value) -> String {
    match value {
        Type::Blob | Type::File | Type::Formatted(_) => value.example(),
        Type::Enum(values) => alternatives(values),
        Type::List(items, _) => format!("[{}]", placeholder(items, &example[0])),
        _ if example.is_null() => value.example(),
        _ => example.to_string(),
    }
}

fn alternatives(values: &[&str]) -> String {
    format!("\"{}\"", values.join("\" or \""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fields::{list, optional, required};
    use alloc::vec;
    use serde_json::json;

    /// Returns "pointer code fix" for each fault.
    fn faults(expected: &Type, body: Value) -> Vec<String> {
        let mut faults = Faults::default();
        expected.read::<Value>(&body, &mut faults);
        faults.into_vec().into_iter().map(|f| format!("{} {} {}", f.pointer, f.code, f.fix.expect("a fix"))).collect()
    }

    #[test]
    fn invalid_integer_suggests_the_nearest_valid_one() {
        let integers = list(Type::Integer(1..=1000), 0..=9);
        let expected = [
            "/2 wrong_type use 100",
            "/3 out_of_range the nearest allowed value is 1000",
            "/4 out_of_range the nearest allowed value is 1",
            "/5 wrong_type use an integer, without quotes around 5",
        ];
        assert_eq!(faults(&integers, json!([5, 1e2, 99.5, 1e30, -0.5, "5"])), expected);
    }

    #[test]
    fn value_of_the_wrong_shape_gets_an_example() {
        let axis = Type::Object(vec![optional("name", Type::String, ""), optional("table", Type::Blob, "")]);
        let body = Type::Object(vec![optional("each", list(axis.clone(), 0..=9), ""), optional("axis", axis, "")]);
        let expected = [
            "/table unknown_field move it into `axis`",
            r#"/each wrong_type use an array such as [{"name": "text", "table": "blake3:…"}]"#,
            r#"/axis wrong_type use an object such as {"name": "text", "table": "blake3:…"}"#,
        ];
        assert_eq!(faults(&body, json!({"each": {}, "axis": 5, "table": 1})), expected);
    }

    #[test]
    fn all_faults_are_reported_with_escaped_pointers() {
        let limits = Type::Object(vec![optional("credits", Type::String, "")]);
        let body = Type::Object(vec![required("kind", Type::Enum(&["null"]), ""), optional("limits", limits, "")]);
        let expected = [
            "/knid unknown_field did you mean `kind`?",
            "/kind missing_field add \"kind\": \"null\"",
            "/limits/a~1b~0c unknown_field remove it",
        ];
        assert_eq!(faults(&body, json!({"knid": "null", "limits": {"a/b~c": 1}})), expected);
    }
}

//! Reads a client's spec by the description of its fields: checks types and limits, and fills in defaults.

use crate::faults::{Faults, escaped, name};
use crate::fields::{Field, Kind, Presence, Type, Variant};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

impl Kind {
    /// The spec as the family's own type, which has the described fields. Adds an error for every wrong value.
    ///
    /// Rules that concern several fields are for the family to check.
    pub fn read<S: DeserializeOwned>(&self, spec: &Value, faults: &mut Faults) -> Option<S> {
        let place = Place { pointer: "/spec".into(), value: spec, unit: "", example: &self.example };
        let mut read = object(&self.fields, &place, faults);
        for variant in &self.variants {
            if spec.pointer(variant.selector).and_then(Value::as_str) == Some(variant.value) {
                let fields = variant.read(spec, faults);
                read = read.zip(fields).map(|(mut read, fields)| {
                    *read.pointer_mut(variant.object).expect("a described field") = fields;
                    read
                });
            }
        }
        Some(serde_json::from_value(read?).expect("the family's type has the described fields"))
    }
}

impl Variant {
    /// The fields of this variant. Without required ones, its object may be absent.
    fn read(&self, spec: &Value, faults: &mut Faults) -> Option<Value> {
        let (pointer, none) = (format!("/spec{}", self.object), Value::Object(Map::new()));
        let example = self.example.pointer(self.object).unwrap_or(&Value::Null);
        let given = spec.pointer(self.object).filter(|value| !value.is_null());
        if given.is_none() && self.fields.iter().any(|field| matches!(field.presence, Presence::Required)) {
            faults.missing(&pointer, &format!("{example}"));
            return None;
        }
        object(&self.fields, &Place { pointer, value: given.unwrap_or(&none), unit: "", example }, faults)
    }
}

/// A value, where it is, and a valid example of it.
struct Place<'a> {
    pointer: String,
    value: &'a Value,
    unit: &'static str,
    /// Null if there is none.
    example: &'a Value,
}

fn object(fields: &[Field], place: &Place<'_>, faults: &mut Faults) -> Option<Value> {
    let map = faults.object(&place.pointer, place.value)?;
    let names: Vec<&str> = fields.iter().map(|field| field.name).collect();
    faults.unknown_fields(&place.pointer, map, &names);
    let is_choice = !fields.is_empty() && fields.iter().all(|field| matches!(field.presence, Presence::Optional));
    if is_choice && map.values().filter(|value| !value.is_null()).count() != 1 {
        let detail = format!("exactly one of these fields is taken here: {}", names.join(", "));
        faults.add(&*place.pointer, "wrong-type", detail, "write one of them");
        return None;
    }
    let read = fields.iter().filter_map(|field| {
        let pointer = format!("{}/{}", place.pointer, field.name);
        let example = &place.example[field.name];
        let value = match (map.get(field.name).filter(|value| !value.is_null()), &field.presence) {
            // Read as a variant.
            _ if matches!(field.value, Type::Variants) => return Some(Some((field.name.into(), Value::Null))),
            (Some(value), _) | (None, Presence::Default(value)) => value,
            (None, Presence::Optional) => return None,
            (None, Presence::Required) => {
                faults.missing(&pointer, &shown(&field.value, example));
                return Some(None);
            }
        };
        let read = read(&field.value, &Place { pointer, value, unit: field.unit, example }, faults);
        Some(read.map(|read| (field.name.into(), read)))
    });
    // All fields are read before the first that cannot be ends it.
    let read: Vec<Option<(String, Value)>> = read.collect();
    let read: Option<Map<String, Value>> = read.into_iter().collect();
    read.filter(|read| !is_choice || !read.is_empty()).map(Value::Object)
}

/// An example for an error message.
fn shown(value: &Type, example: &Value) -> String {
    match value {
        Type::Blob => "\"blake3:…\"".into(),
        Type::Enum(words) => format!("\"{}\"", words.join("\" or \"")),
        Type::List(items, _) => format!("[{}]", shown(items, &example[0])),
        _ if example.is_null() => "…".into(),
        _ => format!("{example}"),
    }
}

fn read(expected: &Type, place: &Place<'_>, faults: &mut Faults) -> Option<Value> {
    let Place { pointer, value, .. } = place;
    match expected {
        Type::Integer(range) => faults.integer(pointer, value, range).map(Value::from),
        Type::Seed => faults.seed(pointer, value).map(Value::from),
        Type::Number { min, max, above } => number(place, *min, *max, *above, faults).map(Value::from),
        Type::Boolean => faults.flag(pointer, value).map(Value::from),
        Type::String => faults.text(pointer, value).map(Value::from),
        Type::Enum(words) => {
            // Words that are numbers may be written as such.
            let is_number = value.is_number() && words.iter().all(|word| word.parse::<u32>().is_ok());
            let number = is_number.then(|| Value::from(format!("{value}")));
            faults.word(pointer, number.as_ref().unwrap_or(value), words).map(|at| words[at].into())
        }
        Type::Blob => faults.digest(pointer, value).map(|_| (*value).clone()),
        Type::List(items, count) => list(items, count, place, faults),
        Type::Object(fields) => object(fields, place, faults),
        Type::AnyOf(types) if types.is_empty() => Some((*value).clone()),
        Type::AnyOf(types) => read(meant(types, place, faults)?, place, faults),
        Type::Map(values) => {
            let map = faults.object(pointer, value)?.iter().map(|(name, value)| {
                let pointer = format!("{pointer}/{}", escaped(name));
                Some((name.clone(), read(values, &Place { pointer, value, example: &Value::Null, ..*place }, faults)?))
            });
            let map: Vec<Option<(String, Value)>> = map.collect();
            map.into_iter().collect::<Option<Map<String, Value>>>().map(Value::Object)
        }
        Type::Variants => Some((*value).clone()),
    }
}

fn number(place: &Place<'_>, min: f64, max: f64, above: bool, faults: &mut Faults) -> Option<f64> {
    let Some(number) = place.value.as_f64() else {
        faults.wrong_type(&place.pointer, "a number", place.value);
        return None;
    };
    if (min..=max).contains(&number) && !(above && number == min) {
        return Some(number);
    }
    let mut rule = match (above, max.is_finite()) {
        (false, true) => format!("from {min} to {max}"),
        (false, false) => format!("{min} or more"),
        (true, true) => format!("above {min}, and at most {max}"),
        (true, false) => format!("above {min}"),
    };
    if !place.unit.is_empty() {
        rule.push_str(&format!(" ({})", place.unit));
    }
    let detail = format!("`{}` must be {rule}, it is {number:?}", name(&place.pointer));
    faults.add(&*place.pointer, "out-of-range", detail, &format!("write a number {rule}"));
    None
}

fn list(
    items: &Type,
    count: &core::ops::RangeInclusive<usize>,
    place: &Place<'_>,
    faults: &mut Faults,
) -> Option<Value> {
    let Value::Array(list) = place.value else {
        faults.wrong_type(&place.pointer, "an array", place.value);
        return None;
    };
    let (least, most, found) = (count.start(), count.end(), list.len());
    let code = match items {
        // Long lists can be blobs. Lists that are too short are those that do not fit another list.
        Type::Number { .. } if found > *most => Some("too-large-inline"),
        Type::Number { .. } => None,
        _ if least == most => Some("wrong-type"),
        _ => Some("out-of-range"),
    };
    if let Some(code) = code.filter(|_| !count.contains(&found)) {
        let detail = format!("`{}` has from {least} to {most} items, here are {found}", name(&place.pointer));
        let fix =
            if found > *most { "leave some out, or cut the work into several jobs" } else { "add what is missing" };
        faults.add(&*place.pointer, code, detail, fix);
        return None;
    }
    let read: Vec<Option<Value>> = list
        .iter()
        .enumerate()
        .map(|(i, value)| {
            let pointer = format!("{}/{i}", place.pointer);
            read(items, &Place { pointer, value, example: &Value::Null, ..*place }, faults)
        })
        .collect();
    read.into_iter().collect::<Option<Vec<Value>>>().map(Value::Array)
}

/// The type among several that a value is meant to have.
fn meant<'t>(types: &'t [Type], place: &Place<'_>, faults: &mut Faults) -> Option<&'t Type> {
    // Objects are told apart by their first field, a word.
    let words = types.iter().filter_map(|other| match other {
        Type::Object(fields) => match &fields[..] {
            [Field { name, value: Type::Enum([word]), .. }, ..] => Some((*name, *word)),
            _ => None,
        },
        _ => None,
    });
    let (names, words): (Vec<&str>, Vec<&str>) = words.unzip();
    if let Some(name) = names.first()
        && let Some(value) = place.value.get(name)
    {
        return faults.word(&format!("{}/{name}", place.pointer), value, &words).map(|at| &types[at]);
    }
    let found = types.iter().find(|other| match (other, place.value) {
        (Type::Enum(words), Value::String(text)) => words.contains(&text.as_str()),
        (Type::Blob, Value::String(_)) | (Type::List(..), Value::Array(_)) => true,
        _ => false,
    });
    found.or(types.first())
}

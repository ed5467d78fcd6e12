//! Converts field descriptions to JSON Schema, for the OpenAPI document.

use super::{Field, Kind, Presence, Type, Variant};
use alloc::format;
use alloc::vec::Vec;
use core::cmp::Reverse;
use serde_json::{Map, Value, json};

impl Kind {
    /// Returns the JSON Schema of this kind's spec.
    pub fn schema(&self) -> Value {
        object(&self.fields, &self.variants)
    }
}

impl Type {
    /// Returns the JSON Schema of this type.
    pub fn schema(&self) -> Value {
        schema(self, &[])
    }
}

fn schema(value: &Type, variants: &[Variant]) -> Value {
    match value {
        Type::Integer(range) => json!({"type": "integer", "minimum": range.start(), "maximum": range.end()}),
        Type::Seed => json!({"type": ["integer", "string"], "minimum": 0, "pattern": "^[0-9]+$"}),
        Type::Number { min, max, above } => {
            let mut schema = json!({"type": "number"});
            if min.is_finite() {
                schema[if *above { "exclusiveMinimum" } else { "minimum" }] = json!(min);
            }
            if max.is_finite() {
                schema["maximum"] = json!(max);
            }
            schema
        }
        Type::Boolean => json!({"type": "boolean"}),
        Type::String => json!({"type": "string"}),
        Type::Formatted(format) => {
            let mut schema = format.keywords.clone();
            schema["type"] = json!("string");
            schema["examples"] = json!([format.example]);
            schema
        }
        Type::Enum(values) => json!({"type": "string", "enum": values}),
        Type::Blob => json!({"type": "string", "pattern": "^blake3:[0-9a-f]{64}$"}),
        Type::File => json!({"type": "string", "pattern": "^(blake3:[0-9a-f]{64}|volume:[A-Za-z0-9_-]{1,64}/.+)$"}),
        Type::List(items, count) => {
            let mut list = json!({"type": "array", "items": schema(items, variants), "minItems": count.start()});
            if *count.end() < usize::MAX {
                list["maxItems"] = json!(count.end());
            }
            list
        }
        Type::Object(fields) | Type::Choice(fields) => object(fields, variants),
        Type::Variants if variants.is_empty() => json!({"type": "object"}),
        Type::Variants => {
            let titled = |variant: &Variant| {
                let mut schema = object(&variant.fields, variants);
                schema["title"] = variant.value.into();
                schema
            };
            // Generated clients pick the first alternative whose required fields are present. So list the alternatives
            // with the most required fields first.
            let mut alternatives: Vec<Value> = variants.iter().map(titled).collect();
            alternatives.sort_by_key(|schema| Reverse(schema["required"].as_array().map_or(0, Vec::len)));
            json!({"anyOf": alternatives})
        }
        Type::Map(entries) => {
            let value = schema(&entries.value, variants);
            json!({
                "type": "object",
                "propertyNames": schema(&entries.key, variants),
                "additionalProperties": if entries.nullable { nullable(value) } else { value },
                "maxProperties": entries.count_max,
            })
        }
        Type::AnyOf(types) => json!({"anyOf": types.iter().map(|value| schema(value, variants)).collect::<Value>()}),
    }
}

/// Returns the schema of an object that has these fields and no others.
fn object(fields: &[Field], variants: &[Variant]) -> Value {
    let required = fields.iter().filter(|field| matches!(field.presence, Presence::Required)).map(|field| field.name);
    let required: Vec<&str> = required.collect();
    let properties: Map<_, _> = fields.iter().map(|field| (field.name.into(), property(field, variants))).collect();
    let mut schema = json!({"type": "object", "properties": properties, "additionalProperties": false});
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schema
}

/// Returns the schema of a field, with its default and its description.
fn property(field: &Field, variants: &[Variant]) -> Value {
    let mut schema = schema(&field.value, variants);
    if !matches!(field.presence, Presence::Required) {
        schema = nullable(schema);
    }
    // Client generators reject object defaults, and the nested fields state their own.
    if let Presence::Default(default) = &field.presence
        && !default.is_object()
    {
        schema["default"] = default.clone();
    }
    schema["description"] = match field.unit {
        "" => field.description.into(),
        unit => format!("{} Unit: {unit}.", field.description).into(),
    };
    schema
}

/// Extends a schema so that it also accepts `null`.
fn nullable(mut schema: Value) -> Value {
    for (keyword, null_alternative) in
        [("anyOf", json!({"type": "null"})), ("enum", Value::Null), ("type", json!("null"))]
    {
        match schema.get_mut(keyword) {
            Some(Value::Array(alternatives)) => alternatives.push(null_alternative),
            Some(single) => *single = json!([single.take(), null_alternative]),
            None => {}
        }
    }
    schema
}

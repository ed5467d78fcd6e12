//! OpenAPI schemas of the job specs, made from the descriptions of their fields.

use forge_adapters::fields::{Field, Kind, Presence, Type};
use forge_adapters::results::{File, Float};
use serde_json::{Map, Value, json};

/// Adds a schema for each kind to the components, and refers to them from `JobRequest`.
pub fn add_specs(schemas: &mut Value) {
    let (mut references, mut kinds) = (Vec::new(), Vec::new());
    for kind in forge_adapters::descriptions() {
        let name = schema_name(kind.name) + "Spec";
        references.push(json!({"$ref": format!("#/components/schemas/{name}")}));
        kinds.push(kind.name);
        let mut schema = object(&kind.fields, &kind);
        schema["description"] = format!("`spec` of a job of kind `{}`.", kind.name).into();
        schema["example"] = kind.example.clone();
        schemas[name] = schema;
    }
    let fields = &mut schemas["JobRequest"]["properties"];
    fields["kind"]["enum"] = kinds.into();
    fields["spec"] = json!({"description": "Depends on `kind`.", "anyOf": references});
}

/// Adds a schema for each kind's result document, and their union as `ResultDocument`.
pub fn add_results(schemas: &mut Value) {
    let mut mapping = Map::new();
    for kind in forge_adapters::descriptions() {
        let format = forge_adapters::result_format(kind.name).expect("every kind has a result format");
        let name = schema_name(kind.name) + "Result";
        mapping.insert(kind.name.into(), format!("#/components/schemas/{name}").into());
        schemas[&name] = result_schema(&Type::Object((format.fields)()), &kind, schemas);
        schemas[&name]["description"] = format!("The result of a `{}` job.", kind.name).into();
    }
    let references: Vec<Value> = mapping.values().map(|path| json!({"$ref": path})).collect();
    schemas["ResultDocument"] =
        json!({"oneOf": references, "discriminator": {"propertyName": "kind", "mapping": mapping}});
}

/// Like [`schema`], but optional fields are nullable, and types that all kinds share are added to `schemas` and referenced.
fn result_schema(value: &Type, kind: &Kind, schemas: &mut Value) -> Value {
    let inline = schema(value, kind);
    let mut result = inline.clone();
    match value {
        Type::List(items, _) => result["items"] = result_schema(items, kind, schemas),
        Type::Object(fields) => {
            for field in fields {
                let mut property = result_schema(&field.value, kind, schemas);
                if !matches!(field.presence, Presence::Required) {
                    property = json!({"oneOf": [property, {"type": "null"}]});
                }
                property["description"] = inline["properties"][field.name]["description"].clone();
                result["properties"][field.name] = property;
            }
        }
        _ => {}
    }
    for (name, shared) in [("ExactFloat", Float::describe()), ("ResultFile", File::describe())] {
        if inline == schema(&shared, kind) {
            schemas[name] = result;
            return json!({"$ref": format!("#/components/schemas/{name}")});
        }
    }
    result
}

/// `MonteCarlo` for `monte_carlo`.
fn schema_name(kind: &str) -> String {
    let capitalised = |word: &str| word[..1].to_uppercase() + &word[1..];
    kind.split('_').map(capitalised).collect()
}

fn object(fields: &[Field], kind: &Kind) -> Value {
    let required = fields.iter().filter(|field| matches!(field.presence, Presence::Required)).map(|field| field.name);
    let required: Vec<&str> = required.collect();
    let properties: Map<String, Value> = fields.iter().map(|f| (f.name.into(), property(f, kind))).collect();
    let mut schema = json!({"type": "object", "properties": properties, "additionalProperties": false});
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schema
}

fn property(field: &Field, kind: &Kind) -> Value {
    let mut schema = schema(&field.value, kind);
    schema["description"] = match field.unit {
        "" => field.description.into(),
        unit => format!("{} Unit: {unit}.", field.description).into(),
    };
    if let Presence::Default(default) = &field.presence {
        schema["default"] = default.clone();
    }
    schema
}

fn schema(value: &Type, kind: &Kind) -> Value {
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
        Type::Enum(words) => json!({"type": "string", "enum": words}),
        Type::Blob => json!({"type": "string", "pattern": "^blake3:[0-9a-f]{64}$"}),
        Type::List(items, count) => {
            let mut list = json!({"type": "array", "items": schema(items, kind), "minItems": count.start()});
            if *count.end() < usize::MAX {
                list["maxItems"] = json!(count.end());
            }
            list
        }
        Type::Object(fields) => object(fields, kind),
        Type::Variants => {
            let titled = |variant: &forge_adapters::fields::Variant| {
                let mut schema = object(&variant.fields, kind);
                schema["title"] = variant.value.into();
                schema
            };
            json!({"anyOf": kind.variants.iter().map(titled).collect::<Vec<_>>()})
        }
        Type::Map(values) => json!({"type": "object", "additionalProperties": schema(values, kind)}),
        Type::AnyOf(types) if types.is_empty() => json!({}),
        Type::AnyOf(types) => json!({"anyOf": types.iter().map(|value| schema(value, kind)).collect::<Vec<_>>()}),
    }
}

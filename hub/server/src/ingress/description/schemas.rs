//! OpenAPI schemas of each job kind's spec and result, generated from the adapters' field descriptions.

use forge_spec::fields::{Presence, Type};
use forge_spec::results::{File, Float};
use serde_json::{Map, Value, json};

/// Adds a schema for each kind's spec, references them from `JobRequest`, and lists the kinds that requests can name.
pub fn add_specs(schemas: &mut Value) {
    let mut references = Vec::new();
    let mut kinds = Vec::new();
    for kind in forge_adapters::descriptions() {
        let name = schema_name(kind.name) + "Spec";
        references.push(json!({"$ref": format!("#/components/schemas/{name}")}));
        kinds.push(kind.name);
        let mut schema = kind.schema();
        schema["description"] = format!("`spec` of a job of kind `{}`.", kind.name).into();
        schema["example"] = kind.example.clone();
        schemas[name] = schema;
    }
    let fields = &mut schemas["JobRequest"]["properties"];
    fields["kind"] = json!({"type": "string", "description": "The job kind.", "enum": kinds});
    fields["spec"] = json!({"description": "Depends on `kind`.", "anyOf": references});
    schemas["PricesRequest"]["properties"]["kinds"]["items"] = json!({"type": "string", "enum": kinds});
}

/// Adds a schema for each kind's result document, and their union as `ResultDocument`.
pub fn add_results(schemas: &mut Value) {
    let mut mapping = Map::new();
    for kind in forge_adapters::descriptions() {
        let format = forge_adapters::result_format(kind.name).expect("every kind has a result format");
        let name = schema_name(kind.name) + "Result";
        mapping.insert(kind.name.into(), format!("#/components/schemas/{name}").into());
        schemas[&name] = result_schema(&Type::Object((format.fields)()), schemas);
        schemas[&name]["description"] = format!("The result of a `{}` job.", kind.name).into();
    }
    let references: Vec<Value> = mapping.values().map(|path| json!({"$ref": path})).collect();
    schemas["ResultDocument"] =
        json!({"oneOf": references, "discriminator": {"propertyName": "kind", "mapping": mapping}});
}

/// Like [`Type::schema`], but types that all kinds share are added to `schemas` and referenced.
fn result_schema(value: &Type, schemas: &mut Value) -> Value {
    let inline = value.schema();
    let mut result = inline.clone();
    match value {
        Type::List(items, _) => result["items"] = result_schema(items, schemas),
        Type::Object(fields) => {
            for field in fields {
                let mut property = result_schema(&field.value, schemas);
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
        if inline == shared.schema() {
            schemas[name] = result;
            return json!({"$ref": format!("#/components/schemas/{name}")});
        }
    }
    result
}

/// Converts `monte_carlo` to `MonteCarlo`.
fn schema_name(kind: &str) -> String {
    let capitalised = |word: &str| word[..1].to_uppercase() + &word[1..];
    kind.split('_').map(capitalised).collect()
}

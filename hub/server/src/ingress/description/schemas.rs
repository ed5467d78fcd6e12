//! The schemas that utoipa cannot derive: each job kind's request and result, the short forms of a submission, and the
//! types of events.

use forge_api::{catalogue, shorthand};
use forge_spec::fields::{Presence, Type, integer};
use forge_spec::results::{File, Float};
use serde_json::{Map, Value, json};

/// Adds the schemas of each job kind, and makes all schemas fit for generating clients.
pub fn complete(schemas: &mut Value) {
    add_specs(schemas);
    add_short_forms(schemas);
    split_job_request(schemas);
    add_results(schemas);
    add_events(schemas);
    for (name, schema) in schemas.as_object_mut().into_iter().flatten() {
        visit(schema, &allow_any_fields);
        visit(schema, &move_default_to_description);
        if name.ends_with("Request") || name.ends_with("Spec") {
            visit(schema, &allow_quoted_integer);
        }
    }
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Adds a schema for each kind's spec, and refers to them where a request names a kind or adds tasks.
fn add_specs(schemas: &mut Value) {
    let mut kinds = Vec::new();
    for kind in forge_adapters::descriptions() {
        kinds.push(kind.name);
        let mut schema = kind.schema();
        schema["description"] = kind.summary.into();
        schema["example"] = kind.example.clone();
        schemas[schema_name(kind.name) + "Spec"] = schema;
    }
    schemas["PricesRequest"]["properties"]["kinds"]["items"] = json!({"type": "string", "enum": kinds});
    let added = &mut schemas["AddTasksRequest"]["properties"]["spec"];
    let specs = [reference("CommandSpec"), reference("PythonSpec")];
    *added = json!({"description": added["description"], "anyOf": specs});
}

/// Adds the short forms that a job submission may use, such as `"verify": "critical"`, to the schemas. See
/// [`shorthand`].
fn add_short_forms(schemas: &mut Value) {
    let mode = json!({"type": "string", "enum": ["none", "standard", "critical"]});
    let mode_with_number = json!({"type": "string", "pattern": "^(redundant|quorum):[0-9]{1,3}$"});
    let modes = schemas["JobRequest"]["properties"]["verify"]["anyOf"].as_array_mut().expect("`verify` has modes");
    modes.splice(..0, [mode, mode_with_number]);

    let command = &mut schemas["CommandSpec"]["properties"];
    command["each"]["items"]["properties"]["values"]["items"]["type"] = json!(["string", "number", "boolean"]);
    let forms = [shorthand::input_map().schema(), Type::Blob.schema(), json!({"type": "null"})];
    command["inputs"] = json!({"description": command["inputs"]["description"], "anyOf": forms});
}

/// Replaces `JobRequest` by a union with one request for each kind, so that `kind` selects the type of `spec`.
fn split_job_request(schemas: &mut Value) {
    let common = schemas["JobRequest"].take();
    let mut mapping = Map::new();
    for kind in forge_adapters::descriptions() {
        let name = schema_name(kind.name) + "JobRequest";
        let mut request = common.clone();
        request["description"] = format!("A job of kind `{}`.", kind.name).into();
        request["properties"]["kind"] = json!({"type": "string", "description": "The job kind.", "enum": [kind.name]});
        request["properties"]["spec"] = reference(&(schema_name(kind.name) + "Spec"));
        mapping.insert(kind.name.into(), reference(&name)["$ref"].take());
        schemas[name] = request;
    }
    schemas["JobRequest"] = union_by_kind(mapping);
    schemas["JobRequest"]["description"] = "A job to submit or to estimate. `kind` selects the type of `spec`.".into();
}

/// Returns the union of the schemas that `mapping` refers to for each value of `kind`.
fn union_by_kind(mapping: Map<String, Value>) -> Value {
    let references: Vec<Value> = mapping.values().map(|path| json!({"$ref": path})).collect();
    json!({"oneOf": references, "discriminator": {"propertyName": "kind", "mapping": mapping}})
}

/// Applies `change` to a schema and to all those within it.
fn visit(schema: &mut Value, change: &impl Fn(&mut Map<String, Value>)) {
    let Some(keywords) = schema.as_object_mut() else { return };
    change(keywords);
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => fields.values_mut().for_each(|field| visit(field, change)),
            ("anyOf" | "oneOf" | "allOf", Value::Array(parts)) => parts.iter_mut().for_each(|part| visit(part, change)),
            ("items" | "additionalProperties", inner) => visit(inner, change),
            _ => {}
        }
    }
}

/// Returns the JSON types that a schema lists.
fn types_of(schema: &Map<String, Value>) -> Vec<&str> {
    match schema.get("type") {
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).collect(),
        name => Vec::from_iter(name.and_then(Value::as_str)),
    }
}

/// Sets `additionalProperties` on an object schema that lists no properties. Some client generators would otherwise
/// allow no fields at all.
fn allow_any_fields(schema: &mut Map<String, Value>) {
    if types_of(schema).contains(&"object") && !schema.contains_key("properties") {
        schema.entry("additionalProperties").or_insert(true.into());
    }
}

/// Moves a schema's `default` into its description and into `x-default`. Client generators take `default` to mean that
/// a field is always present, and would then make every request spell out all defaults.
fn move_default_to_description(schema: &mut Map<String, Value>) {
    let Some(default) = schema.remove("default") else { return };
    let description = schema.get("description").and_then(Value::as_str).unwrap_or_default();
    schema.insert("description".into(), format!("{description} Default: `{default}`.").into());
    schema.insert("x-default".into(), default);
}

/// Allows a string of digits for an integer that may be too large for JavaScript.
fn allow_quoted_integer(schema: &mut Map<String, Value>) {
    let mut types = types_of(schema);
    if types.contains(&"integer") && schema.get("maximum").and_then(Value::as_u64) > Some(integer::EXACT_MAX) {
        types.insert(1, "string");
        let types = json!(types);
        schema.insert("type".into(), types);
        schema.insert("pattern".into(), "^[1-9][0-9]{15,19}$".into());
    }
}

/// Adds a schema for each kind's result document, and their union as `ResultDocument`.
fn add_results(schemas: &mut Value) {
    let mut mapping = Map::new();
    for kind in forge_adapters::descriptions() {
        let format = forge_adapters::result_format(kind.name).expect("every kind has a result format");
        let name = schema_name(kind.name) + "Result";
        mapping.insert(kind.name.into(), format!("#/components/schemas/{name}").into());
        schemas[&name] = result_schema(&Type::Object((format.fields)()), schemas);
        schemas[&name]["description"] = format!("The result of a `{}` job.", kind.name).into();
    }
    schemas["ResultDocument"] = union_by_kind(mapping);
}

/// Replaces `LogEntry` by a union with one schema for each type of event.
fn add_events(schemas: &mut Value) {
    for (name, schema) in catalogue::schemas("#/components/schemas/") {
        schemas[name] = schema;
    }
    schemas["Page_LogEntry"]["properties"]["data"]["items"] = reference("LogEntry");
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
            return reference(name);
        }
    }
    result
}

/// Converts `monte_carlo` to `MonteCarlo`.
fn schema_name(kind: &str) -> String {
    let capitalised = |word: &str| word[..1].to_uppercase() + &word[1..];
    kind.split('_').map(capitalised).collect()
}

//! The parts of the OpenAPI description that do not come from the handlers.
//!
//! The description is more than documentation. The server looks up each request's query parameters, permission and
//! deadline in it, so the API's behaviour cannot differ from its description.

mod examples;
mod parameters;
mod schemas;
mod stability;
mod values;

pub use stability::without_internal;

use forge_event::{Grantee, Permission};
use serde_json::{Value, json};
use utoipa::openapi::OpenApi;

/// The sections of the reference, in order.
const TAGS: [(&str, &str); 14] = [
    ("jobs", "Estimate, submit, follow and change jobs, and download their results."),
    ("tasks", "A command runs once for each combination of its parameters. Each of those runs is a task."),
    ("groups", "A group is a set of jobs that were submitted together, such as a sweep of a built-in kind."),
    ("blobs", "Files are stored as blobs, which are named by the BLAKE3 digest of their contents."),
    ("explain", "Why a job is waiting or has failed, and why its work went to a certain agent."),
    ("events", "Everything that happens is an event. List the past ones, or follow them as they occur."),
    ("ledger", "Prices, balances and statements. Amounts of credits are decimal strings."),
    ("projects", "A project has its own jobs, files, users, credits and quota."),
    ("keys", "API keys, each of which belongs to one user of a project, or to a provider."),
    ("users", "The people in a project, and their invitations."),
    ("providers", "A provider owns agents, and earns credits with them."),
    ("agents", "An agent is the program that runs work on one machine."),
    ("cluster", "The hub's nodes, their health and their settings."),
    ("log", "The replicated event log, as auditors read and export it."),
];

/// Completes the description that utoipa derives from the handlers with everything that applies to many operations:
/// common parameters, error responses, constraints on values, the schemas of each job kind, and examples.
pub fn complete(derived: &OpenApi) -> Value {
    let mut description = serde_json::to_value(derived).expect("the description is JSON");
    description["info"]["version"] = forge_event::RELEASE.into();
    description["info"]["description"] = include_str!("overview.md").into();
    description["tags"] = TAGS.iter().map(|(name, text)| json!({"name": name, "description": text})).collect();
    description["components"]["parameters"] = parameters::shared();
    schemas::complete(&mut description["components"]["schemas"]);
    description["paths"]["/v1/jobs/{id}/result"]["get"]["responses"]["200"]["content"]["application/json"]["schema"] =
        json!({"$ref": "#/components/schemas/ResultDocument"});
    // OpenAPI has no syntax for a parameter that takes the rest of the path, so rewrite `{*name}` as `{name}`.
    let paths = description["paths"].as_object_mut().map(std::mem::take).unwrap_or_default();
    description["paths"] = paths.into_iter().map(|(path, item)| (path.replace("{*", "{"), item)).collect();
    // Take the schemas out while the paths are being changed, so that both can be borrowed.
    let schemas = description["components"]["schemas"].take();
    for (path, item) in description["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in item.as_object_mut().into_iter().flatten() {
            parameters::complete(method, path, operation);
            describe_permission(operation);
            values::describe_parameters(path, operation);
            describe_responses(operation, &schemas);
            if operation["requestBody"].is_object() {
                operation["requestBody"]["required"] = needs_body(method, &operation["requestBody"], &schemas).into();
                mark_binary(&mut operation["requestBody"]);
            }
            examples::add(operation);
        }
    }
    description["components"]["schemas"] = schemas;
    stability::mark(&mut description);
    description
}

/// Rewrites an operation's `security` entry. The permission that the handler names there moves to `x-permission`, and
/// is replaced by the API key scopes that can grant it.
fn describe_permission(operation: &mut Value) {
    let schemes = operation["security"].as_array_mut().expect("every operation declares its security");
    let Some(named) = schemes.pop_if(|scheme| scheme.get("key").is_some()) else { return };
    let permission = named["key"][0].as_str().and_then(Permission::named);
    let permission = permission.unwrap_or_else(|| panic!("{named} does not name a permission"));
    schemes.extend(permission.scopes().map(|scope| json!({"key": [scope]})));
    if permission.grantees().contains(&Grantee::Provider) {
        schemes.push(json!({"key": ["provider"]}));
    }
    // No scope is needed, but a key still is.
    if schemes.is_empty() {
        schemes.push(json!({"key": []}));
    }
    operation["x-permission"] = permission.name().into();
}

/// Adds the generic error responses to an operation. Any response without a description gets the description of its
/// schema.
fn describe_responses(operation: &mut Value, schemas: &Value) {
    let responses = &mut operation["responses"];
    for response in responses.as_object_mut().into_iter().flat_map(|responses| responses.values_mut()) {
        if response["description"].as_str().is_none_or(str::is_empty) {
            response["description"] = body_schema(response, schemas)["description"].clone();
        }
        mark_binary(response);
    }
    let problem = json!({"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}});
    for (range, description) in [("4XX", "The request was rejected"), ("5XX", "The node could not serve the request")] {
        responses[range] = json!({"description": description, "content": problem});
    }
}

/// Declares raw content as binary, so that generated clients do not treat it as text.
fn mark_binary(body: &mut Value) {
    for pointer in ["/content/application~1octet-stream", "/content/application~1gzip"] {
        if let Some(content) = body.pointer_mut(pointer) {
            *content = json!({"schema": {"type": "string", "format": "binary"}});
        }
    }
}

/// Resolves the schema of a request's or response's JSON content. Returns null if it has none.
fn body_schema<'s>(body: &'s Value, schemas: &'s Value) -> &'s Value {
    let schema = &body["content"]["application/json"]["schema"];
    schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()).map_or(schema, |name| &schemas[name])
}

/// Whether a request requires a body. A missing body counts as an empty blob or, except for PUT, as `{}`.
fn needs_body(method: &str, body: &Value, schemas: &Value) -> bool {
    let schema = body_schema(body, schemas);
    let requires_fields = ["required", "anyOf", "oneOf"].iter().any(|keyword| !schema[keyword].is_null());
    !schema.is_null() && (method == "put" || requires_fields)
}

//! The OpenAPI description and the documentation pages of the problem codes.

use crate::ingress::description::{schemas, stability, values};
use crate::ingress::middleware::truncated;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::state::RestState;
use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use bytes::Bytes;
use forge_api::fingerprint::IDEMPOTENCY_KEY_BYTES_MAX;
use forge_api::{Code, Problem};
use forge_event::{Grantee, Permission};
use serde_json::{Value, json};
use std::sync::LazyLock;
use utoipa::openapi::OpenApi;

/// Reads that do not accept `at`, because they are not derived from the state at one log index.
const WITHOUT_AT: [&str; 9] = [
    "/v1/jobs/{id}/values",
    "/v1/jobs/{id}/receipt",
    "/v1/providers/{id}/receipt",
    "/v1/log/pruning",
    "/v1/activity",
    "/v1/cluster",
    "/v1/blobs/{digest}",
    "/v1/blobs/{digest}/blocks",
    "/v1/log/export",
];

/// Completes the description that utoipa derives from the handlers with everything that applies to many operations:
/// common parameters, error responses, constraints on values, and the schemas of each job kind.
pub fn description(derived: &OpenApi) -> Value {
    let mut description = serde_json::to_value(derived).expect("the description is JSON");
    description["info"]["version"] = forge_event::RELEASE.into();
    schemas::add_specs(&mut description["components"]["schemas"]);
    schemas::add_results(&mut description["components"]["schemas"]);
    description["paths"]["/v1/jobs/{id}/result"]["get"]["responses"]["200"]["content"]["application/json"]["schema"] =
        json!({"$ref": "#/components/schemas/ResultDocument"});
    // OpenAPI has no syntax for a parameter that takes the rest of the path, so rewrite `{*name}` as `{name}`.
    let paths = description["paths"].as_object_mut().map(std::mem::take).unwrap_or_default();
    description["paths"] = paths.into_iter().map(|(path, item)| (path.replace("{*", "{"), item)).collect();
    // Take the schemas out while the paths are being changed, so that both can be borrowed.
    let schemas = description["components"]["schemas"].take();
    for (path, item) in description["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in item.as_object_mut().into_iter().flatten() {
            for parameter in common_parameters(method, path) {
                let parameters =
                    operation.as_object_mut().map(|fields| fields.entry("parameters").or_insert(json!([])));
                parameters.and_then(Value::as_array_mut).expect("parameters are a list").push(parameter);
            }
            describe_permission(operation);
            values::describe_parameters(path, operation);
            describe_responses(operation, &schemas);
            if operation["requestBody"].is_object() {
                operation["requestBody"]["required"] = needs_body(method, &operation["requestBody"], &schemas).into();
                mark_binary(&mut operation["requestBody"]);
            }
        }
    }
    description["components"]["schemas"] = schemas;
    stability::mark(&mut description);
    description
}

/// Moves the permission that a handler names to `x-permission`, and lists the scopes that can grant it in its place.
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

/// Returns the parameters that the ingress layer handles on behalf of an operation.
fn common_parameters(method: &str, path: &str) -> Vec<Value> {
    let is_read = method == "get";
    // These writes bypass the idempotency table: they are idempotent anyway or record nothing.
    let ignores_key = path.starts_with("/v1/blobs")
        || path.starts_with("/v1/groups")
        || path.starts_with("/v1/worker-groups")
        || matches!(path, "/v1/plans" | "/v1/cluster/leader/transfer");
    let mut parameters = Vec::new();
    let has_no_past =
        ["/v1/backup", "/v1/agents/{id}/tasks", "/v1/jobs/{id}/tasks"].iter().any(|prefix| path.starts_with(prefix));
    if is_read && path.starts_with("/v1/") && !has_no_past && !WITHOUT_AT.contains(&path) {
        let description = "Read the state as of a log index, date or RFC 3339 timestamp";
        parameters.push(json!({"name": "at", "in": "query", "description": description, "schema": {"type": "string"}}));
    }
    if !is_read && !ignores_key {
        let description = "A unique value for this request. A retry with the same key within 24 hours is applied at \
                           most once and returns the original response.";
        let schema = json!({"type": "string", "pattern": format!("^[!-~]{{1,{IDEMPOTENCY_KEY_BYTES_MAX}}}$")});
        parameters
            .push(json!({"name": "Idempotency-Key", "in": "header", "description": description, "schema": schema}));
    }
    parameters
}

/// Adds the error responses. A response without its own description uses that of its schema.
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
    if let Some(content) = body.pointer_mut("/content/application~1octet-stream") {
        *content = json!({"schema": {"type": "string", "format": "binary"}});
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
    !schema.is_null() && (method == "put" || !schema["required"].is_null() || !schema["anyOf"].is_null())
}

/// Serves `/openapi.json`. The text is rendered on the first request, so that it does not delay a node's start.
pub fn serve_description() -> Router<RestState> {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{:#}", super::openapi()));
    let show = || async { response::with_type(StatusCode::OK, "application/json", Bytes::from(TEXT.as_str())) };
    Router::new().route("/openapi.json", get(show))
}

/// Returns the documentation of a problem code.
#[utoipa::path(get, path = "/docs/errors/{code}", operation_id = "getErrorPage", tag = "docs", params(("code" = String, Path)),
    responses((status = 200, description = "The page in Markdown", body = String, content_type = "text/markdown")), security(()))]
pub async fn error(Path(code): Path<String>) -> ApiResult {
    let known = Code::named(&code).ok_or_else(|| Problem::not_found(format!("problem code {}", truncated(&code))))?;
    Ok(response::with_type(StatusCode::OK, "text/markdown; charset=utf-8", known.document()))
}

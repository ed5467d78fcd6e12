//! The OpenAPI description, and the documentation of the problem codes.

use super::{schemas, values};
use crate::ingress::middleware::truncated;
use crate::ingress::response::{self, ApiResult};
use crate::ingress::state::RestState;
use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use forge_api::problem::{ErrorIndex, ErrorPage};
use forge_api::{Code, Problem};
use serde_json::{Value, json};
use utoipa::openapi::OpenApi;

/// Reads without a past: they show connections, files or a range of the log.
const WITHOUT_PAST: [&str; 4] = ["/v1/activity", "/v1/cluster", "/v1/blobs/{digest}", "/v1/log/export"];

/// The description that utoipa derives from the handlers, with the schemas of all job specs, and the problems that every request
/// with a key may meet.
pub fn description(derived: &OpenApi) -> Value {
    let mut description = serde_json::to_value(derived).expect("the description is JSON");
    description["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    values::describe_bodies(&mut description["components"]["schemas"]);
    schemas::add_specs(&mut description["components"]["schemas"]);
    schemas::add_results(&mut description["components"]["schemas"]);
    description["paths"]["/v1/jobs/{id}/result"]["get"]["responses"]["200"]["content"]["application/json"]["schema"] =
        json!({"$ref": "#/components/schemas/ResultDocument"});
    let schemas = description["components"]["schemas"].take();
    for (path, item) in description["paths"].as_object_mut().into_iter().flatten() {
        for (method, operation) in item.as_object_mut().into_iter().flatten() {
            if method == "get" && path.starts_with("/v1/") && !WITHOUT_PAST.contains(&path.as_str()) {
                add_moment(&mut operation["parameters"]);
            }
            values::describe_parameters(path, operation);
            describe_responses(operation);
            if operation["requestBody"].is_object() {
                operation["requestBody"]["required"] = needs_body(method, &operation["requestBody"], &schemas).into();
            }
        }
    }
    description["components"]["schemas"] = schemas;
    description
}

/// Adds the parameter `at`.
fn add_moment(parameters: &mut Value) {
    if parameters.is_null() {
        *parameters = json!([]);
    }
    let description = "The answer as it was then: the index of an event, a day, or a time (RFC 3339)";
    let at = json!({"name": "at", "in": "query", "description": description, "required": false, "schema": {"type": ["string", "null"]}});
    parameters.as_array_mut().into_iter().for_each(|parameters| parameters.push(at.clone()));
}

fn describe_responses(operation: &mut Value) {
    let responses = &mut operation["responses"];
    let problem = json!({"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}});
    for (range, description) in [("4XX", "The request is refused"), ("5XX", "The node cannot answer now")] {
        responses[range] = json!({"description": description, "content": problem});
    }
    if responses["200"].is_object() && responses["200"]["content"].is_null() {
        responses["200"]["content"] = json!({"application/json": {"schema": {"type": "object"}}});
    }
}

/// Whether a request must have a body. An absent one counts as `{}`, except for PUT, or as a blob without bytes.
fn needs_body(method: &str, body: &Value, schemas: &Value) -> bool {
    let Some(content) = body["content"].get("application/json") else { return false };
    let schema = &content["schema"];
    let name = schema["$ref"].as_str().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    method == "put" || !schemas[name]["required"].is_null() || !schemas[name]["oneOf"].is_null()
}

pub fn pretty(description: &Value) -> String {
    serde_json::to_string_pretty(description).expect("the description is JSON")
}

/// `/openapi.json`.
pub fn serve_description(description: &Value) -> Router<RestState> {
    let text = Bytes::from(pretty(description));
    let show = move || async move { response::with_type(StatusCode::OK, "application/json", text) };
    Router::new().route("/openapi.json", get(show))
}

/// Lists the problem codes.
#[utoipa::path(get, path = "/docs/errors", operation_id = "listErrorPages", tag = "docs",
    responses((status = 200, body = ErrorIndex)), security(()))]
pub async fn errors() -> Response {
    let page =
        |c: &Code| ErrorPage { code: c.name().into(), status: c.status(), title: c.title().into(), page: c.path() };
    response::json(StatusCode::OK, &ErrorIndex { data: Code::ALL.iter().map(page).collect() })
}

/// Explains a problem code.
#[utoipa::path(get, path = "/docs/errors/{code}", operation_id = "getErrorPage", tag = "docs", params(("code" = String, Path)),
    responses((status = 200, description = "Markdown", content_type = "text/markdown")), security(()))]
pub async fn error(Path(code): Path<String>) -> ApiResult {
    let known = Code::named(&code).ok_or_else(|| Problem::not_found(format!("problem code {}", truncated(&code))))?;
    Ok(response::with_type(StatusCode::OK, "text/markdown; charset=utf-8", known.document()))
}

#[cfg(test)]
mod tests {
    use super::pretty;
    use crate::ingress::openapi;

    #[test]
    fn the_checked_in_description_is_the_generated_one() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json");
        let text = pretty(&openapi()) + "\n";
        if std::env::var_os("UPDATE_OPENAPI").is_some() {
            std::fs::write(path, &text).expect("writes");
        }
        let known = std::fs::read_to_string(path).unwrap_or_default();
        assert!(text == known, "the API changed: run the test again with UPDATE_OPENAPI=1 and look at the difference");
    }

    #[test]
    fn every_operation_has_an_id_a_summary_and_a_scope() {
        let description = openapi();
        let mut ids = std::collections::BTreeSet::new();
        for (path, item) in description["paths"].as_object().expect("paths") {
            for (method, operation) in item.as_object().expect("operations") {
                let name = format!("{method} {path}");
                let id = operation["operationId"].as_str().unwrap_or_else(|| panic!("{name} has no id"));
                assert!(ids.insert(id.to_string()), "{id} stands twice");
                assert!(operation["summary"].as_str().is_some_and(|s| s.len() > 8), "{name} has no summary");
                assert!(operation["security"].is_array(), "{name} does not say which scope it needs");
                let with_key = operation["security"][0].get("key").is_some();
                assert_eq!(with_key, path.starts_with("/v1/"), "{name}: exactly /v1 needs a key");
                let problems = operation["responses"].get("4XX").is_some();
                assert!(problems || !with_key, "{name} does not name its problems");
            }
        }
    }
}

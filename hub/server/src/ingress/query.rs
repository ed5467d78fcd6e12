//! Validates query parameters and looks up permissions and deadlines, all driven by the OpenAPI document.

use super::request_kind::RequestKind;
use super::response::ApiError;
use axum::extract::{MatchedPath, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Uri};
use forge_api::{Code, Problem, fields};
use forge_event::Permission;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// The query parameters that every operation accepts.
const COMMON: [&str; 2] = ["project", "consistency"];
const COUNT_MAX: usize = 128;

/// An operation as declared in the OpenAPI document.
pub struct Operation {
    parameters: Vec<Parameter>,
    /// The permission that the operation requires, or `None` if it takes no API key.
    pub permission: Option<Permission>,
    declared_kind: RequestKind,
}

impl Operation {
    /// Returns the kind of one request, which determines its deadline and concurrency limit. An operation that offers
    /// `wait` counts as a long request only if this request asks to wait.
    pub fn kind(&self, uri: &Uri, headers: &HeaderMap) -> RequestKind {
        let can_wait = self.parameters.iter().any(|parameter| parameter.name == "wait");
        // Decode the names as the handler will. A request could otherwise wait while it holds a short request's permit.
        let pairs = Query::<Vec<(String, String)>>::try_from_uri(uri);
        let has_parameter = pairs.is_ok_and(|Query(pairs)| pairs.iter().any(|(name, _)| name == "wait"));
        let mut preferences = headers.get_all("prefer").iter().filter_map(|value| value.to_str().ok());
        let wants_to_wait = has_parameter || preferences.any(|preference| preference.contains("wait"));
        if can_wait && wants_to_wait { RequestKind::Long } else { self.declared_kind }
    }
}

struct Parameter {
    name: String,
    /// Whether the parameter is a free-form string, in which case an empty value counts as absent.
    is_text: bool,
}

/// The operations by path and method.
pub struct Operations(HashMap<String, HashMap<Method, Operation>>);

impl Operations {
    /// Indexes the operations in an OpenAPI document.
    pub fn of(description: &Value) -> Operations {
        let paths = description["paths"].as_object().into_iter().flatten();
        let operations_by_method = |item: &Value| {
            let operations = item.as_object().into_iter().flatten();
            operations
                .filter_map(|(method, described)| Some((method.to_uppercase().parse().ok()?, operation(described))))
                .collect()
        };
        Operations(paths.map(|(path, item)| (path.clone(), operations_by_method(item))).collect())
    }

    /// Returns the operation that a request targets, or `None` if it is undocumented.
    pub fn find(&self, parts: &Parts) -> Option<&Operation> {
        self.of_route(&parts.method, parts.extensions.get::<MatchedPath>()?.as_str())
    }

    /// Like [`Operations::find`], for a route as the router writes it, such as `/v1/jobs/{id}`.
    pub fn of_route(&self, method: &Method, route: &str) -> Option<&Operation> {
        let method = if method == Method::HEAD { &Method::GET } else { method };
        // OpenAPI writes the wildcard `{*path}` as `{path}`.
        self.0.get(route).or_else(|| self.0.get(&route.replace("{*", "{")))?.get(method)
    }
}

/// Extracts the query parameters, the permission and the kind of request from an operation's OpenAPI description.
fn operation(described: &Value) -> Operation {
    let all_parameters = described["parameters"].as_array().into_iter().flatten();
    let parameters = all_parameters.filter(|parameter| parameter["in"] == "query").filter_map(|parameter| {
        let schema = parameter["schema"].as_object()?;
        // Free text is a string whose schema has no other constraint.
        let is_text = schema.get("type").is_some_and(|kind| kind == "string") && schema.len() == 1;
        Some(Parameter { name: parameter["name"].as_str()?.into(), is_text })
    });
    let permission = described["x-permission"].as_str().and_then(Permission::named);
    let declared_kind = Option::deserialize(&described["x-request-kind"]).expect("a route declares a known kind");
    Operation { parameters: parameters.collect(), permission, declared_kind: declared_kind.unwrap_or_default() }
}

/// Returns a request's query parameters as name-value pairs.
///
/// # Errors
/// 400 if a parameter is unknown, repeated or missing its value.
pub fn read(uri: &Uri, operation: Option<&Operation>) -> Result<Vec<(String, String)>, ApiError> {
    let count = uri.query().map_or(0, |query| query.split('&').count());
    if count > COUNT_MAX {
        let detail = format!("{count} parameters exceed the limit of {COUNT_MAX}");
        return Err(Problem::bad_parameter("query", detail).into());
    }
    let pairs = Query::<Vec<(String, String)>>::try_from_uri(uri);
    let Query(pairs) = pairs.map_err(|error| Problem::bad_parameter("query", error.body_text()))?;
    let mut seen = HashSet::new();
    if let Some((name, _)) = pairs.iter().find(|(name, _)| !seen.insert(name)) {
        let problem = Problem::bad_parameter(name, "specified more than once");
        return Err(problem.with_fix("give it once; a list has commas, as in `state=queued,running`").into());
    }
    let Some(operation) = operation else { return Ok(pairs) };
    // `label.NAME` in the OpenAPI document matches any label name.
    let matches_name = |declared: &str, name: &str| {
        declared == name || declared.strip_suffix("NAME").is_some_and(|prefix| name.starts_with(prefix))
    };
    let declared_names: Vec<&str> =
        operation.parameters.iter().map(|parameter| &*parameter.name).chain(COMMON).collect();
    if let Some((name, _)) =
        pairs.iter().find(|(name, _)| !declared_names.iter().any(|declared| matches_name(declared, name)))
    {
        if name == "at" {
            return Err(Problem::new(Code::PointInTimeUnsupported, Code::PointInTimeUnsupported.example())
                .with_fix("remove the `at` parameter")
                .into());
        }
        let problem = Problem::bad_parameter(name, "unknown parameter");
        return Err(problem.with_fix(fields::suggestion(name, &declared_names)).into());
    }
    let takes_text =
        |name: &str| operation.parameters.iter().any(|declared| declared.is_text && matches_name(&declared.name, name));
    if let Some((name, _)) = pairs.iter().find(|(name, value)| value.is_empty() && !takes_text(name)) {
        return Err(Problem::bad_parameter(name, "missing value; provide one or omit the parameter").into());
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use RequestKind::{Blob, Long, Probe, Short, Transfer};

    #[test]
    fn request_has_the_kind_that_its_route_declares() {
        let description = serde_json::from_str(include_str!("../../../interfaces/openapi.json")).expect("JSON");
        let operations = Operations::of(&description);
        for (method, route, query, expected) in [
            (Method::GET, "/readyz", "", Probe),
            (Method::GET, "/v1/jobs/{id}", "", Short),
            (Method::GET, "/v1/jobs/{id}", "wait=5s", Long),
            (Method::GET, "/v1/jobs/{id}", "%77ait=5s", Long),
            (Method::GET, "/v1/jobs", "wait=5s", Short),
            (Method::DELETE, "/v1/jobs/{id}", "", Long),
            (Method::GET, "/v1/blobs", "", Short),
            (Method::HEAD, "/v1/blobs/{digest}", "", Blob),
            (Method::GET, "/v1/jobs/{id}/tasks/{n}/inputs", "", Transfer),
            (Method::GET, "/v1/jobs/{id}/tasks/{n}/files/{*path}", "", Transfer),
        ] {
            let uri: Uri = format!("/?{query}").parse().expect("a URI");
            let operation = operations.of_route(&method, route).expect(route);
            assert_eq!(operation.kind(&uri, &HeaderMap::new()), expected, "{method} {route}?{query}");
        }
    }
}

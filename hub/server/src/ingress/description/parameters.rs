//! OpenAPI descriptions of the parameters and headers that many operations accept, and default descriptions for
//! parameters that a handler declares without one.

use forge_api::fingerprint::IDEMPOTENCY_KEY_BYTES_MAX;
use serde_json::{Value, json};

/// The `GET` routes that do not accept the `at` parameter for reading a past state, because their responses are not
/// derived from the state at one log index.
const WITHOUT_AT: [&str; 11] = [
    "/v1/jobs/{id}/archive",
    "/v1/jobs/{id}/watch",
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

/// The operations that check `If-Match` against a job's or a quota's `ETag`.
const WITH_IF_MATCH: [&str; 7] =
    ["changeJob", "pauseJob", "resumeJob", "closeJob", "cancelJob", "deleteJob", "setQuota"];

/// The shared parameters that every operation with an API key accepts.
const UNIVERSAL: [&str; 7] =
    ["project", "consistency", "Forge-Min-Index", "Forge-Nodes", "Forge-Version", "X-Request-Id", "traceparent"];

/// Returns the parameters that operations refer to by name, as `components.parameters`.
pub fn shared() -> Value {
    let text = || json!({"type": "string"});
    let idempotency_key = json!({"type": "string", "pattern": format!("^[!-~]{{1,{IDEMPOTENCY_KEY_BYTES_MAX}}}$")});
    let parameters = [
        (
            "project",
            "query",
            json!({"type": "string", "minLength": 1}),
            "The ID or name of the project to act on. The default is the key's own, and only an operator or an auditor can select another",
        ),
        (
            "consistency",
            "query",
            json!({"type": "string", "enum": ["linearizable", "lease", "local"]}),
            "With `local`, read this node's state at once, even without a leader. It may be stale, and `Forge-Age-Ms` says by how much",
        ),
        (
            "Forge-Min-Index",
            "header",
            json!({"type": "integer", "minimum": 0, "maximum": u64::MAX}),
            "Read only once this node has the event with this index. Send an earlier response's `Forge-Log-Index` to read your own writes with `consistency=local`",
        ),
        (
            "Forge-Nodes",
            "header",
            text(),
            "With any value, the response has a header of the same name with the URLs of all nodes, separated by commas",
        ),
        (
            "Forge-Version",
            "header",
            text(),
            "The client's release, which Forge's own clients send, as in `0.4.0; format=4`. Other clients should leave \
             it out",
        ),
        (
            "X-Request-Id",
            "header",
            text(),
            "Your own name for this request, of up to 128 visible ASCII characters. It appears in the node's log, and comes back as `Forge-Request-Id`",
        ),
        (
            "traceparent",
            "header",
            text(),
            "A W3C trace context. Its trace ID names the request, and a new job keeps it as a label",
        ),
        (
            "Idempotency-Key",
            "header",
            idempotency_key,
            "A unique value for this request. A retry with the same key within 24 hours is applied at most once and returns the original response",
        ),
        ("Prefer", "header", text(), "`wait=30` is the same as the parameter `wait=30s`"),
        ("If-Match", "header", text(), "Fail with 412 unless the object still has this `ETag`"),
        ("If-None-Match", "header", text(), "Respond with 304 if the response would have this `ETag`"),
        ("Forge-Direct", "header", text(), "With `1`, the response may redirect to the cluster's object store"),
    ];
    let describe = |(name, place, schema, description)| {
        (name, json!({"name": name, "in": place, "description": description, "schema": schema}))
    };
    parameters.into_iter().map(describe).collect()
}

/// Adds to an operation the common parameters that the server handles for all handlers, and gives a default description
/// to each parameter that has none.
pub fn complete(method: &str, path: &str, operation: &mut Value) {
    let mut parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
    for parameter in parameters.iter_mut().filter(|parameter| parameter.get("description").is_none()) {
        parameter["description"] = usual_description(path, parameter["name"].as_str().unwrap_or_default()).into();
    }
    // An operation that describes `consistency` in its own words still accepts only the usual values.
    for parameter in parameters.iter_mut().filter(|parameter| parameter["name"] == "consistency") {
        parameter["schema"] = shared()["consistency"]["schema"].take();
    }
    if method == "get" && reads_past_states(path) {
        let description = "Read the state as of a log index, date or RFC 3339 timestamp";
        parameters.push(json!({"name": "at", "in": "query", "description": description, "schema": {"type": "string"}}));
        // A past state never changes, so it has an `ETag`.
        operation["responses"]["304"] = json!({"description": "Not modified"});
    }
    let has_own = |name: &str| parameters.iter().any(|parameter| parameter["name"] == name);
    let has_response = |status: &str| operation["responses"].get(status).is_some();
    let conditional = [
        ("Idempotency-Key", method != "get" && !ignores_idempotency_key(path)),
        ("Prefer", has_own("wait")),
        ("If-Match", WITH_IF_MATCH.iter().any(|id| operation["operationId"] == *id)),
        ("If-None-Match", has_response("304")),
        ("Forge-Direct", has_response("307")),
    ];
    let universal = UNIVERSAL.map(|name| (name, path.starts_with("/v1/")));
    let mut references = Vec::new();
    for (name, applies) in conditional.into_iter().chain(universal) {
        if applies && !has_own(name) {
            references.push(json!({"$ref": format!("#/components/parameters/{name}")}));
        }
    }
    parameters.extend(references);
    if !parameters.is_empty() {
        operation["parameters"] = parameters.into();
    }
}

fn reads_past_states(path: &str) -> bool {
    let prefixes_without_past = ["/v1/backup", "/v1/agents/{id}/tasks", "/v1/jobs/{id}/tasks"];
    path.starts_with("/v1/")
        && !prefixes_without_past.iter().any(|prefix| path.starts_with(prefix))
        && !WITHOUT_AT.contains(&path)
}

/// Returns whether a write bypasses the idempotency table, because it is idempotent anyway or records nothing.
fn ignores_idempotency_key(path: &str) -> bool {
    ["/v1/blobs", "/v1/groups", "/v1/worker-groups"].iter().any(|prefix| path.starts_with(prefix))
        || matches!(path, "/v1/plans" | "/v1/cluster/leader/transfer")
}

/// Returns the default description of the parameter `name` on the route `path`, for parameters that mean the same on
/// many routes.
///
/// # Panics
/// If the parameter has no default description. The handler then has to describe it.
fn usual_description(path: &str, name: &str) -> &'static str {
    let resource = path.split('/').nth(2).unwrap_or_default();
    match (name, resource) {
        ("id", "jobs") => "The job's ID, such as `j1842`",
        ("id", "shards") => "The job's ID and the number of its shard or task, such as `j1842.17`",
        ("id", "attempts") => {
            "The job's ID, the number of its shard or task, and the number of the attempt, such as `j1842.17.1`"
        }
        ("id", "groups") => "The group's ID, which each of its jobs has in `group.id`",
        ("id", "projects") => "The project's ID or name",
        ("id", _) => "The `id` that the object was created or listed with",
        ("digest", _) => "`blake3:` and the BLAKE3 digest of the contents, as `b3sum` prints it",
        ("code", _) => "The `code` of a problem, such as `not_found`",
        ("limit", _) => "Maximum number of items. Default: 50",
        ("page_token", _) => "`next_page_token` from the previous page, which must have used the same filters",
        ("from", "log") => "Index of the first event",
        ("to", "log") => "Index of the last event",
        ("provider", _) if path.contains("{provider}") => "The provider's ID",
        ("provider", _) => "List only the items of the provider with this ID",
        ("project", _) => "List only the items of the project with this ID or name",
        ("name" | "label" | "class" | "region" | "host", _) => {
            "List only the items in which this field has exactly this value"
        }
        ("kind" | "trust_level", _) => {
            "List only the items in which this field has one of these comma-separated values"
        }
        ("name_prefix", _) => "List only the items whose name starts with this text",
        ("created_after", _) => "List only the items that were created after this RFC 3339 timestamp",
        ("created_before", _) => "List only the items that were created before this RFC 3339 timestamp",
        ("Range", _) => "One range of bytes, such as `bytes=0-1023`",
        ("Upload-Offset", _) => "How many bytes an interrupted upload has stored. The body continues from there",
        ("Content-Disposition", _) => "Names the file, as in `attachment; filename=\"data.csv\"`",
        _ => panic!("the parameter `{name}` of {path} has no description"),
    }
}

//! The stable part of the REST API, which `hub/docs/reference/stability.md` describes to users.

use serde_json::Value;

/// The IDs of the stable operations, by purpose. Every other operation is unstable.
const STABLE_OPERATIONS: &[&[&str]] = &[
    // Running jobs
    &["submitJob", "listJobs", "getJob", "changeJob", "deleteJob", "cancelJob", "pauseJob", "resumeJob", "retryJob"],
    &["addTasks", "cancelTasks", "closeJob", "keepJobAlive", "getGroup", "cancelGroup", "deleteGroup"],
    &["createBlob", "putBlob", "findMissingBlobs", "listBlobs", "deleteBlob"],
    // Reading results
    &["getJobResult", "listTasks", "getTask", "getTaskFile", "getTaskLog", "getBlob"],
    // Operating nodes
    &["livez", "readyz", "version", "metrics", "getCluster", "inviteNode", "removeNode", "transferLeader"],
    &["upgradeCluster"],
    // Operating agents
    &["inviteAgent", "listEnrolments", "revokeEnrolment", "listAgents", "getAgent"],
    &["drainAgent", "undrainAgent", "quarantineAgent", "releaseAgent", "removeAgent"],
    // Auditing
    &["exportLog", "readLog"],
];

/// Fields of stable responses that show the hub's internals, by schema.
const UNSTABLE_FIELDS: &[(&str, &[&str])] = &[
    ("Agent", &["confirmed", "lease_limit", "epoch", "leases", "window", "position", "signed", "rates"]),
    ("Agent", &["slowdown_percent", "load_permille", "reliability_permille"]),
    ("Cluster", &["rules"]),
    ("Job", &["metadata", "plan_digest"]),
    ("LogEntry", &["data"]),
];

/// The `null` kind exists for benchmarks, and the spec of a Python job is private to the Python client.
const UNSTABLE_SCHEMAS: [&str; 3] = ["NullSpec", "NullResult", "PythonSpec"];

/// Adds `x-stability` to every operation of an OpenAPI description, and to the unstable fields and schemas.
pub fn mark(description: &mut Value) {
    for (_, item) in description["paths"].as_object_mut().into_iter().flatten() {
        for (_, operation) in item.as_object_mut().into_iter().flatten() {
            let is_stable = STABLE_OPERATIONS.iter().copied().flatten().any(|id| operation["operationId"] == *id);
            operation["x-stability"] = if is_stable { "stable" } else { "unstable" }.into();
        }
    }
    let mut pointers = Vec::from(UNSTABLE_SCHEMAS.map(|schema| format!("/{schema}")));
    for (schema, fields) in UNSTABLE_FIELDS {
        for field in *fields {
            pointers.push(format!("/{schema}/properties/{field}"));
            // A page has its own copy of its items' schema.
            pointers.push(format!("/Page_{schema}/properties/data/items/properties/{field}"));
        }
    }
    for pointer in pointers {
        if let Some(schema) = description["components"]["schemas"].pointer_mut(&pointer) {
            schema["x-stability"] = "unstable".into();
        }
    }
}

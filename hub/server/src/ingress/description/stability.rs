//! Which parts of the REST API others can rely on, as `hub/docs/reference/stability.md` describes to users.

use serde_json::Value;
use std::collections::BTreeSet;

/// The IDs of the operations that exist for our own clients, by purpose. They may change in any release, and the
/// reference leaves them out. Every other operation is stable.
const INTERNAL_OPERATIONS: &[&[&str]] = &[
    // The figures and charts of the dashboard and the CLI
    &["getActivity", "getUsage", "getBlobUsage", "getJobConvergence", "getAgentTasks", "listDisputes"],
    &["summarizeAgents", "summarizeCluster", "summarizeJobs", "getTaskSummary"],
    // Saving files, and running a task again on a client's machine
    &["listChanges", "getTaskFiles", "getTaskInputs", "getTaskInvocation"],
    // The Python client
    &["listValues", "retireWorkers"],
    // Joining a project, and letting a user's jobs run directly in that user's own folders
    &["acceptInvitation", "approveKey", "claimAgent", "trustProvider", "distrustProvider"],
    // Agents and pools
    &["getBlobBlockHashes", "listPools", "pollPool"],
    // Maintenance that takes several steps, and the tuning of spot checks
    &["getBackup", "getBackupObject", "getLogPruning", "pruneLog", "getStateDigest"],
    &["getVerification", "changeVerification"],
];

/// Fields of stable responses that show the hub's internals, by schema.
const UNSTABLE_FIELDS: &[(&str, &[&str])] = &[
    ("Agent", &["confirmed", "lease_limit", "epoch", "leases", "window", "position", "signed", "rates"]),
    ("Agent", &["slowdown_percent", "load_permille", "reliability_permille"]),
    ("Cluster", &["rules"]),
    ("ComparedAgent", &["cost"]),
    ("Explanation", &["funnel", "agents", "pools"]),
    ("Plan", &["replication", "capacity", "rejected_agents"]),
    ("Job", &["metadata", "plan_digest"]),
];

/// The schemas that are marked as unstable. The `null` kind exists for benchmarks, and the spec of a Python job is
/// private to the Python client.
const UNSTABLE_SCHEMAS: [&str; 4] = ["NullJobRequest", "NullSpec", "NullResult", "PythonSpec"];

/// Adds `x-stability` to every operation of an OpenAPI description, and to the unstable fields and schemas.
pub fn mark(description: &mut Value) {
    for (_, item) in description["paths"].as_object_mut().into_iter().flatten() {
        for (_, operation) in item.as_object_mut().into_iter().flatten() {
            let is_internal = INTERNAL_OPERATIONS.iter().copied().flatten().any(|id| operation["operationId"] == *id);
            operation["x-stability"] = if is_internal { "internal" } else { "stable" }.into();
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

/// Removes the internal operations from a description, along with the schemas that only they use.
pub fn without_internal(mut description: Value) -> Value {
    let paths = description["paths"].as_object_mut().expect("a description has paths");
    paths.retain(|_, item| {
        let operations = item.as_object_mut().expect("a path has operations");
        operations.retain(|_, operation| operation["x-stability"] != "internal");
        !operations.is_empty()
    });
    let mut used = BTreeSet::new();
    add_used_schemas(&description["paths"], &description["components"]["schemas"], &mut used);
    let schemas = description["components"]["schemas"].as_object_mut().expect("a description has schemas");
    schemas.retain(|name, _| used.contains(name));
    description
}

/// Collects the names of the schemas that `part` refers to, directly or through others.
fn add_used_schemas(part: &Value, schemas: &Value, used: &mut BTreeSet<String>) {
    match part {
        Value::String(text) => {
            if let Some(name) = text.strip_prefix("#/components/schemas/")
                && used.insert(name.into())
            {
                add_used_schemas(&schemas[name], schemas, used);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| add_used_schemas(item, schemas, used)),
        Value::Object(fields) => fields.values().for_each(|field| add_used_schemas(field, schemas, used)),
        _ => {}
    }
}

//! The examples of the reference: requests, and what a real hub has answered.
//!
//! `tests/system/test_rest_examples.py` sends the requests of `examples.json` to a hub, in their order, and compares the
//! responses. It also records new ones.

use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::LazyLock;

/// One request and its response.
#[derive(Deserialize)]
struct Exchange {
    operation: String,
    /// The title of the example. An exchange without one only prepares the later ones.
    summary: Option<String>,
    request: Option<Value>,
    status: u16,
    response: Option<Value>,
}

static EXCHANGES: LazyLock<Vec<Exchange>> =
    LazyLock::new(|| serde_json::from_str(include_str!("examples.json")).expect("the examples are well-formed"));

/// Adds an operation's examples to its request body and its responses.
pub fn add(operation: &mut Value) {
    let id = operation["operationId"].clone();
    for exchange in EXCHANGES.iter().filter(|exchange| id == exchange.operation) {
        let Some(summary) = &exchange.summary else { continue };
        let name = summary.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let response_pointer = match exchange.status {
            400..500 => "/responses/4XX/content/application~1problem+json".into(),
            status => format!("/responses/{status}/content/application~1json"),
        };
        let request_pointer = "/requestBody/content/application~1json";
        for (pointer, value) in [(request_pointer, &exchange.request), (&response_pointer, &exchange.response)] {
            if let Some(value) = value {
                let content = operation.pointer_mut(pointer).unwrap_or_else(|| panic!("{id} has no {pointer}"));
                content["examples"][&name] = json!({"summary": summary, "value": value});
            }
        }
    }
}

//! The JSON line that a hub prints once it is ready, for the process that started it.

use serde::Serialize;

/// How to reach a node or a dev cluster.
#[derive(Default, Serialize)]
pub struct Ready {
    /// Always `true`.
    pub ready: bool,
    pub context: String,
    /// The first of `urls`.
    pub url: String,
    pub urls: Vec<String>,
    pub agents: Vec<String>,
    /// Set only by `forge dev`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A one-time dashboard login link. Set only by `forge dev`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<String>,
    pub project: Option<String>,
    pub ca: Option<String>,
    pub data: String,
    pub pid: u32,
    /// Set only by `forge hub run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

impl Ready {
    pub fn new() -> Ready {
        Ready { ready: true, pid: std::process::id(), ..Ready::default() }
    }
}

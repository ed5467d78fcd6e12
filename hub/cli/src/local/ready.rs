//! The JSON line that a hub prints once it is ready, for the process that started it.

use crate::terminal::output;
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
    /// The API key. Set only by `forge dev`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A one-time dashboard login link. Set only by `forge dev`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dashboard: Option<String>,
    pub project: Option<String>,
    pub ca: Option<String>,
    pub data: String,
    pub pid: u32,
    /// The node's ID. Set only by `forge hub start`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The command that adds an agent. Set only when `forge hub start` has created the hub.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent_command: Option<String>,
}

impl Ready {
    pub fn new() -> Ready {
        Ready { ready: true, pid: std::process::id(), ..Ready::default() }
    }

    /// Tells the user of `forge dev` what is running, including this many agents.
    pub fn print_banner(&self, agents: usize) {
        output::err(&format!(" Forge Hub {}   (data in {}; press Ctrl-C to stop)", forge_event::RELEASE, self.data));
        for (url, agents_address) in self.urls.iter().zip(&self.agents) {
            output::err(&format!("  ✓ hub        REST {url}   agents {agents_address}/udp"));
        }
        output::err(&format!("  ✓ agents     {agents} ready"));
        output::err(&format!("  ✓ project    demo (1,000,000 credits); API key saved to context \"{}\"", self.context));
        if let Some(link) = &self.dashboard {
            output::err(&format!("  ✓ dashboard  {link} (works once; later, run `forge dashboard`)"));
        }
        output::err(" Next:  forge submit monte_carlo model=pi samples=1e8");
        output::err("        forge run --each n=1..3 -- echo {n}");
    }
}

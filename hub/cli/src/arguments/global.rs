//! The global options.

use super::time::point_in_time;
use crate::terminal::output::{Color, Format};
use clap::Args;
use std::convert::Infallible;

const GLOBAL: &str = "Global options";

/// Returns the base URL for an address. One without a scheme means HTTPS, so that an API key is never sent in clear
/// unless the user has written `http://`. An empty address, as from an empty environment variable, stays empty.
pub fn url_of(address: &str) -> String {
    let address = address.trim().trim_end_matches('/');
    if address.is_empty() || address.contains("://") { address.into() } else { format!("https://{address}") }
}

/// Options accepted by every command.
#[derive(Args, Clone, Debug, Default)]
pub struct Global {
    /// Output format: table, wide (more columns), json, ndjson, csv, or id (only IDs)
    // Listing the values with their descriptions would double the length of the page.
    #[arg(short = 'o', long, global = true, value_enum, default_value_t, help_heading = GLOBAL)]
    #[arg(value_name = "FORMAT", hide_possible_values = true)]
    pub format: Format,
    /// Context (saved hub URL and credentials) to use; see `forge context list`
    #[arg(long, global = true, env = "FORGE_CONTEXT", help_heading = GLOBAL)]
    pub context: Option<String>,
    /// Comma-separated node URLs; HOST:PORT means HTTPS (overrides the context)
    #[arg(long, global = true, env = "FORGE_URL", value_delimiter = ',', help_heading = GLOBAL)]
    #[arg(value_parser = |address: &str| Ok::<_, Infallible>(url_of(address)))]
    pub url: Vec<String>,
    /// API key (overrides the context)
    #[arg(long, global = true, env = "FORGE_KEY", hide_env_values = true, help_heading = GLOBAL)]
    pub key: Option<String>,
    /// Path to the cluster's CA certificate, in PEM format (overrides the context)
    #[arg(long, global = true, env = "FORGE_CA", help_heading = GLOBAL)]
    pub ca: Option<String>,
    /// Act on behalf of another project, given by ID or name (for operators and auditors)
    #[arg(long, global = true, value_name = "PROJECT", help_heading = GLOBAL)]
    pub in_project: Option<String>,
    /// Query a past state: an event index, a timestamp, a date, or a duration such as 2h (two hours ago)
    #[arg(long, global = true, value_name = "WHEN", value_parser = point_in_time, help_heading = GLOBAL)]
    pub at: Option<String>,
    /// Skip confirmation prompts
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub yes: bool,
    /// Reuse the idempotency key of an earlier command, so that a retry is applied at most once
    #[arg(long, global = true, value_name = "KEY", help_heading = GLOBAL)]
    pub idempotency_key: Option<String>,
    /// Control the use of color in output
    #[arg(long, global = true, value_enum, default_value_t, help_heading = GLOBAL)]
    pub color: Color,
    /// Use verbose output
    #[arg(short, long, global = true, help_heading = GLOBAL)]
    pub verbose: bool,
}

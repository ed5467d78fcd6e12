//! Telemetry: metrics, recent activity and log lines.

pub mod activity;
mod log_lines;
pub mod metrics;

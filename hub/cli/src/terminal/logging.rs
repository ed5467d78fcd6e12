//! Log lines of the commands that run nodes and agents.

use super::stdio::LogWriter;
use super::{output, systemd};

/// Sets up logging to stderr at `level`. Requests are logged only if `verbose`. `FORGE_LOG` overrides both.
pub fn init_logging(level: &str, verbose: bool) {
    let level = if verbose { "info" } else { level };
    let default = format!("{level},audit={}", if verbose { "info" } else { "warn" });
    let chosen = std::env::var("FORGE_LOG").ok().filter(|chosen| !chosen.trim().is_empty());
    let filter = tracing_subscriber::EnvFilter::try_new(log_filter(chosen.as_deref().unwrap_or(&default)));
    let filter = filter.unwrap_or_else(|_| log_filter(&default).into());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(output::stderr_has_color());
    let log = log.with_writer(LogWriter(tracing::Level::INFO));
    // The journal records the time itself.
    let _ = if systemd::logs_to_journal() { log.without_time().try_init() } else { log.try_init() };
}

/// Silences the Raft library unless the filter mentions it. It logs missed heartbeats and even an orderly stop as
/// errors, and the node reports real failures itself.
fn log_filter(filter: &str) -> String {
    let raft = forge_log::RAFT_TARGET;
    if filter.contains(raft) { filter.into() } else { format!("{filter},{raft}=off") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_is_silent_unless_the_filter_mentions_it() {
        assert_eq!(log_filter("info"), "info,openraft=off");
        assert_eq!(log_filter("info,openraft=debug"), "info,openraft=debug");
    }
}

//! What the user sees: results, errors, progress, prompts and log lines.

mod credentials;
pub mod diagnostics;
pub mod fail;
pub mod logging;
pub mod notices;
pub mod output;
pub mod progress;
pub mod prompt;
pub mod retry_command;
pub mod stdio;
pub mod systemd;

//! The file that holds the number (epoch) of the agent's last session. The hub uses that number to recognise an agent
//! that runs from an outdated copy of the data directory.
//!
//! It changes with every session, so it is kept apart from `agent.toml` and never synced. Losing it is harmless: the
//! agent then has to wait until its previous session has timed out.

use forge_event::Epoch;
use std::fs;
use std::path::Path;

pub(crate) const NAME: &str = "epoch";

pub(crate) fn load(folder: &Path) -> Epoch {
    fs::read_to_string(folder.join(NAME)).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

pub(crate) fn save(folder: &Path, epoch: Epoch) {
    let _ = fs::write(folder.join(NAME), format!("{epoch}\n"));
}

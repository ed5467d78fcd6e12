//! Logs what the agent's checks of its machine find. Each finding is logged when it first appears, and only once even
//! if several agents in this process report it.

use super::{Check, Subject};
use crate::machine::{Finding, Level};
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

/// For each finding about the machine, the number of periodic checks (probes) in this process that currently report it.
static HOLDERS: Mutex<BTreeMap<Check, usize>> = Mutex::new(BTreeMap::new());

/// The findings that one periodic check of the machine (a probe) currently reports, and that have been logged.
#[derive(Default)]
pub struct Logged(Vec<Check>);

impl Logged {
    /// Replaces this probe's findings, and logs each one that no probe in this process was already reporting.
    pub fn replace(&mut self, checks: Vec<Check>) {
        for Check { subject, finding: Finding { level, summary, remedy } } in self.exchange(checks) {
            // A login shell has no delegated cgroup, so a warning here would appear whenever `forge dev` starts on a
            // laptop.
            let level = if subject == Subject::Cgroups { Level::Note } else { level };
            let subject: &str = subject.into();
            let remedy = remedy.map_or(String::new(), |remedy| format!("; {remedy}"));
            match level {
                Level::Ok | Level::Note => {
                    tracing::info!(target: "forge_agent::monitor", "{subject}: {summary}{remedy}")
                }
                Level::Warning => tracing::warn!(target: "forge_agent::monitor", "{subject}: {summary}{remedy}"),
                Level::Error => tracing::error!(target: "forge_agent::monitor", "{subject}: {summary}{remedy}"),
            }
        }
    }

    /// Replaces this probe's findings, and returns the ones that are new to this process.
    fn exchange(&mut self, checks: Vec<Check>) -> Vec<Check> {
        // For each finding, this counts the probes that currently report it.
        let mut holders = HOLDERS.lock().unwrap_or_else(PoisonError::into_inner);
        let new = checks.iter().filter(|check| !holders.contains_key(*check)).cloned().collect();
        for check in &checks {
            *holders.entry(check.clone()).or_default() += 1;
        }

        // Count down the previous findings, and forget those that no probe reports any more.
        let previous = std::mem::replace(&mut self.0, checks);
        for check in previous {
            if let Some(count) = holders.remove(&check)
                && count > 1
            {
                holders.insert(check, count - 1);
            }
        }
        new
    }
}

impl Drop for Logged {
    fn drop(&mut self) {
        self.exchange(Vec::new());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_is_new_only_while_no_agent_has_it() {
        let checks = || vec![Check { subject: Subject::Files, finding: Finding::ok("shared") }];
        let mut agents = [Logged::default(), Logged::default()];
        assert_eq!([0, 0, 1].map(|at| agents[at].exchange(checks()).len()), [1, 0, 0]);
        drop(agents);
        assert_eq!(Logged::default().exchange(checks()), checks());
    }
}

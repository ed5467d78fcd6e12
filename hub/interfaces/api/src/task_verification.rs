//! The verification of a client's own program, and the words in which the CLI and the dashboard report it.

use crate::dispute::{DisputedRun, Disputes, ProductDifference};
use crate::set_aside::NamedAgent;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

named! {
    /// Who may confirm a task's result.
    #[derive(ToSchema)]
    pub enum Independence {
        /// An anchor, or an agent of another provider.
        Provider = "provider",
        /// Any other agent, because the job has only one provider.
        Machine = "machine",
        /// The same agent. Only a job with `recheck_of` has this.
        Run = "run",
        ..
    }
}

/// How the tasks of a job are verified. Once it has succeeded, its `result` has the figures.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskVerification {
    /// Null until the job has been admitted.
    pub independence: Option<Independence>,
    /// The agents whose results differed from a majority's. They have left the job, and their earlier results in the
    /// project are never reused.
    pub outvoted: Vec<NamedAgent>,
    /// Whether rows, values and files are hidden, because the job has not ended with its verification complete.
    pub withheld: bool,
}

impl TaskVerification {
    /// Returns a phrase for each thing that the job's owner should know.
    pub fn notes(&self, has_job_ended: bool) -> Vec<String> {
        let mut notes = Vec::new();
        if self.withheld && has_job_ended {
            notes.push("results withheld: the job ended before they were verified".into());
        } else if self.withheld {
            notes.push("results appear once the whole job has been verified".into());
        }
        match self.independence {
            Some(Independence::Machine) => notes.push("only one provider: its machines check each other".into()),
            Some(Independence::Run) => notes.push("only one machine: it checks its own results".into()),
            _ => {}
        }
        for machine in &self.outvoted {
            notes.push(format!("outvoted: {machine}; its earlier results in this project will not be reused"));
        }
        notes
    }
}

/// Describes each dispute without a majority, as `task 3 differs between node1 (a7) and node2 (a9): stdout`.
pub fn describe_undecided(disputes: &Disputes) -> Vec<String> {
    let mut lines = Vec::new();
    for dispute in &disputes.data {
        if dispute.results.iter().any(|run| run.outvoted) {
            continue;
        }
        let (agreeing, differing): (Vec<_>, Vec<_>) = dispute.results.iter().partition(|run| run.agrees_with_first);
        // The differences are those of the first result that disagrees.
        let (compared, others) = differing.split_at(differing.len().min(1));
        let mut line =
            format!("task {} differs between {} and {}", dispute.task, machines(&agreeing), machines(compared));
        let mut differences = Vec::from_iter(dispute.outcomes.clone());
        differences.extend(dispute.differences.iter().map(product_name));
        if !differences.is_empty() {
            line += &format!(": {}", differences.join(", "));
        }
        if !others.is_empty() {
            line += &format!("; it also differs on {}", machines(others));
        }
        lines.push(line);
    }
    lines
}

fn machines(runs: &[&DisputedRun]) -> String {
    let named =
        runs.iter().map(|run| NamedAgent { agent: run.agent.clone(), host: run.host.clone().unwrap_or_default() });
    Vec::from_iter(named.map(|machine| machine.to_string())).join(", ")
}

fn product_name(difference: &ProductDifference) -> String {
    match &difference.name {
        Some(name) => format!("{} `{name}`", difference.product),
        None => difference.product.to_string(),
    }
}

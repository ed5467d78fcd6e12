//! What differs between runs of a task that disagree.

use crate::set_aside::NamedAgent;
use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of differences that are listed for one task.
pub const DIFFERENCES_MAX: usize = 50;

named! {
    /// A kind of output that is compared between two runs of a task.
    #[derive(ToSchema)]
    pub enum Product {
        /// An output file, link or empty folder. Modification times are not compared.
        File = "file",
        Field = "field",
        /// All that a command has printed to stdout.
        Stdout = "stdout",
        /// The pickle of what a Python call has returned.
        Value = "value",
    }
}

named! {
    /// How an output of a task's second run differs from that of the first run.
    #[derive(ToSchema)]
    pub enum ProductChange {
        Changed = "changed",
        Missing = "missing",
        Added = "added",
        ..
    }
}

/// One output, such as a file or stdout, that differs between two runs of a task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProductDifference {
    pub product: Product,
    /// The path of a file or the name of a field.
    pub name: Option<String>,
    pub change: ProductChange,
}

/// One run of a task whose runs on different agents produced different results.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DisputedRun {
    pub agent: String,
    pub host: Option<String>,
    pub cpu_class: Option<String>,
    /// The attempt's number.
    pub attempt: u16,
    /// Whether this run was outvoted: a majority of the runs on the same class of CPU agreed on a different result.
    pub outvoted: bool,
    pub agrees_with_first: bool,
}

/// A task that ran on several agents for verification, and produced different results.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskDispute {
    pub task: u32,
    /// The runs, starting with those that had the most frequent result.
    pub results: Vec<DisputedRun>,
    /// Up to 50 outputs that differ between the first run and the first run that disagrees with it. They are listed
    /// only if both runs ended in the same way; otherwise, see `outcomes`.
    pub differences: Vec<ProductDifference>,
    /// How the first run and the first run that disagrees with it ended, if they ended differently. Otherwise null.
    #[schema(example = "exit 0, but exit 1")]
    pub outcomes: Option<String>,
}

impl TaskDispute {
    /// Says what differed, as in `differs between node1 (a7) and node2 (a9): stdout`.
    pub fn describe(&self) -> String {
        let (agreeing, differing): (Vec<_>, Vec<_>) = self.results.iter().partition(|run| run.agrees_with_first);
        // The differences are those of the first result that disagrees.
        let (compared, others) = differing.split_at(differing.len().min(1));
        let mut line = format!("differs between {} and {}", self.machines(&agreeing), self.machines(compared));
        let mut differences = Vec::from_iter(self.outcomes.clone());
        differences.extend(self.differences.iter().map(|difference| match &difference.name {
            Some(name) => format!("{} `{name}`", difference.product),
            None => difference.product.to_string(),
        }));
        if !differences.is_empty() {
            line += &format!(": {}", differences.join(", "));
        }
        if !others.is_empty() {
            line += &format!("; it also differs on {}", self.machines(others));
        }
        line
    }

    /// Lists the machines of some runs, with their classes of CPU unless all runs had the same.
    fn machines(&self, runs: &[&DisputedRun]) -> String {
        let has_mixed_classes = self.results.iter().any(|run| run.cpu_class != self.results[0].cpu_class);
        let names = runs.iter().map(|run| {
            let machine = NamedAgent { agent: run.agent.clone(), host: run.host.clone().unwrap_or_default() };
            match &run.cpu_class {
                Some(class) if has_mixed_classes => format!("{machine} with CPU class {class}"),
                _ => machine.to_string(),
            }
        });
        Vec::from_iter(names).join(", ")
    }
}

/// The tasks of a job whose runs produced different results, in the order in which these disputes ended. Of more than
/// 200, only the first 199 and the last one are listed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Disputes {
    pub data: Vec<TaskDispute>,
}

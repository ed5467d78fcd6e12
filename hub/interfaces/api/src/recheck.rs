//! Running a sample of a finished job's tasks again, and what differs between runs that disagree.

use crate::fields::request;
use forge_adapters::command::{TaskOptions, WRITABLE};
use forge_adapters::fields::Type;
use forge_event::{Recheck, named};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The number of tasks that a recheck runs again by default.
pub const SAMPLE_DEFAULT: u32 = 20;
/// Maximum number of differences that are listed for one task.
pub const DIFFERENCES_MAX: usize = 50;
/// The member of a problem that lists a job's [`side_effects`].
pub const SIDE_EFFECTS: &str = "side_effects";

request! {
    /// Body of `POST /v1/jobs/{id}/recheck`.
    pub struct RecheckRequest {
        /// How many of the tasks that succeeded to run again. They are drawn at random.
        sample: Option<u32> = with_default(Type::Integer(1..=Recheck::TASKS_MAX as u64), SAMPLE_DEFAULT),
        /// Run them even though they could change something outside their folders.
        allow_side_effects: Option<bool> = with_default(Type::Boolean, false),
    }
}

/// Returns the means by which tasks could change something outside their folders.
pub fn side_effects(options: &TaskOptions, may_be_unconfined: bool) -> Vec<String> {
    let mut means = Vec::new();
    if options.network {
        means.push("the network".to_owned());
    }
    let writable = options.volumes.iter().filter_map(|volume| volume.strip_suffix(WRITABLE));
    means.extend(writable.map(|name| format!("the writable volume `{name}`")));
    means.extend(options.secrets.iter().map(|name| format!("the secret `{name}`")));
    if may_be_unconfined {
        means.push("an agent without a sandbox".to_owned());
    }
    means
}

named! {
    /// What a recheck has found out about a task.
    #[derive(ToSchema)]
    pub enum RecheckVerdict {
        Identical = "identical",
        Different = "different",
        /// The task's program failed in the second run.
        Failed = "failed",
        /// The task's check has not finished, was cancelled, or could not be run.
        NotCompared = "not_compared",
        ..
    }
}

named! {
    /// Something that a task produces.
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
    /// How the second run differs from the first.
    #[derive(ToSchema)]
    pub enum ProductChange {
        Changed = "changed",
        Missing = "missing",
        Added = "added",
        ..
    }
}

/// One product that differs between the two runs of a task.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProductDifference {
    pub product: Product,
    /// The path of a file or the name of a field.
    pub name: Option<String>,
    pub change: ProductChange,
}

/// One task of a recheck.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RecheckedTask {
    /// The task's number, which is the same in the original job and in the recheck.
    pub task: u32,
    pub verdict: RecheckVerdict,
    /// The reason for the verdict, unless `differences` has it.
    pub detail: Option<String>,
    pub first_agent: String,
    /// The agent of the second run, which is `first_agent` only if no other could run it.
    pub second_agent: Option<String>,
    /// The agents whose result differs from that of a majority.
    #[serde(default)]
    pub outvoted: Vec<String>,
    /// The first 50 differences between the two runs. `difference_count` is the total.
    pub differences: Vec<ProductDifference>,
    pub difference_count: u64,
}

/// What a recheck has found so far.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RecheckReport {
    /// The recheck's own ID.
    pub job: String,
    pub recheck_of: String,
    /// The number of tasks in the original job.
    pub task_count: u64,
    /// The sample, in ascending order.
    pub tasks: Vec<RecheckedTask>,
}

/// One of the runs in a dispute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DisputedRun {
    pub agent: String,
    pub host: Option<String>,
    /// The attempt's number. The first run in a recheck is an attempt of the original job.
    pub attempt: u16,
    /// Whether a majority had another result.
    pub outvoted: bool,
    pub agrees_with_first: bool,
}

/// A task whose runs have disagreed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TaskDispute {
    pub task: u32,
    /// The run that was checked, followed by its copies.
    pub results: Vec<DisputedRun>,
    /// Up to 50 differences between the first run and the first that disagrees with it, if they have ended alike.
    pub differences: Vec<ProductDifference>,
    /// How those two runs have ended, if that differs.
    #[schema(example = "exit 0, but exit 1")]
    pub outcomes: Option<String>,
}

/// A job's first 199 disputes and its last one, in the order in which they ended.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Disputes {
    pub data: Vec<TaskDispute>,
}

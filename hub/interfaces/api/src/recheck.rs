//! Running a sample of a finished job's tasks again, and what differs between the two runs.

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
        /// The second run has not finished, was cancelled, or could not be started.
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
    /// Why the task failed or was not compared.
    pub detail: Option<String>,
    pub first_agent: String,
    /// The agent of the second run, which is `first_agent` only if no other could run it.
    pub second_agent: Option<String>,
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

//! What differs between runs of a task that disagree.

use forge_event::named;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of differences that are listed for one task.
pub const DIFFERENCES_MAX: usize = 50;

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

/// One of the runs in a dispute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DisputedRun {
    pub agent: String,
    pub host: Option<String>,
    /// The attempt's number.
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

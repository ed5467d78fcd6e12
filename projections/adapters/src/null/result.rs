//! The result document of a `null` job.

use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, required};
use forge_spec::results::format::grouped;
use forge_spec::results::report::{Report, Summary};
use forge_spec::results::{Document, Numbers, unsigned};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The result document of a `null` job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NullResult {
    pub shards: u64,
}

impl Document for NullResult {
    const KIND: &'static str = "null";

    fn fields() -> Vec<Field> {
        vec![required("shards", unsigned(), "Number of completed shards.")]
    }

    fn numbers(&self, _spec_json: &[u8]) -> Numbers {
        vec![("shards".into(), self.shards as f64)]
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
        Summary::count(self.shards, "shard")
    }

    fn report(&self, _spec: &Value, _metadata: &Metadata) -> Report {
        let mut report = Report::default();
        report.statistic("Shards", grouped(self.shards));
        report
    }
}

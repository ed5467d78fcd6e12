//! Runs a job stage by stage, so that a test can choose the hints and look at or change each result.

use forge_conformance::{Kernel, MemoryBlobs, MemoryHost, finished_stages};
use forge_contract::adapter::{Accumulator, Fault, JobProgress, Plan, PlanHints, Reducer};
use forge_event::{FailureCode, ShardIndex};
use forge_kernels::host::Stop;
use serde_json::Value;

/// How a job has ended.
#[derive(PartialEq, Debug)]
pub enum End {
    Document(Value),
    /// The hub has rejected a result on arrival.
    Rejected,
    /// The final check has failed, and suspects these shards. They are numbered through all stages.
    Traced(Vec<ShardIndex>),
    Failed(FailureCode, String),
}

impl End {
    fn of(fault: Fault) -> End {
        if fault.suspects.is_empty() {
            End::Failed(fault.code, fault.detail)
        } else {
            End::Traced(fault.suspects.iter().collect())
        }
    }

    #[track_caller]
    pub fn document(self) -> Value {
        let End::Document(document) = self else { panic!("the job has not succeeded: {self:?}") };
        document
    }
}

/// A shard that has been computed.
pub struct Computed<'a> {
    pub stage: usize,
    pub plan: &'a [u8],
    pub shard: ShardIndex,
    /// The shard's number through all stages.
    pub number: ShardIndex,
    pub result: &'a mut Vec<u8>,
}

pub struct StagedJob<'a> {
    pub adapter: &'a dyn Reducer,
    pub spec: Value,
    pub hints: PlanHints,
    pub blobs: &'a MemoryBlobs,
    pub run: Kernel<'a>,
}

impl StagedJob<'_> {
    /// Runs the job with honest agents, and returns its document.
    #[track_caller]
    pub fn document(&self) -> Value {
        self.run(&mut |_| {}).document()
    }

    /// Runs the job, and passes each result to `visit` before the hub gets it.
    pub fn run(&self, visit: &mut dyn FnMut(Computed<'_>)) -> End {
        let StagedJob { adapter, blobs, .. } = *self;
        let spec = &adapter.check_spec(&self.spec, self.hints.shard_cells).expect("valid spec").spec;
        let mut done: Vec<(Plan, Box<dyn Accumulator>)> = Vec::new();
        let mut number = 0;
        loop {
            let past = JobProgress { spec, stages: &finished_stages(&done) };
            if done.last().is_some_and(|(plan, _)| plan.last) {
                let parse = |document: Vec<u8>| End::Document(serde_json::from_slice(&document).expect("JSON"));
                return adapter.reduce(&past, blobs).map_or_else(End::of, parse);
            }
            let plan = match adapter.plan(&past, self.hints, blobs) {
                Ok(plan) => plan,
                Err(fault) => return End::of(fault),
            };
            let mut accumulator = adapter.new_accumulator(spec, &plan.body);
            for shard in 0..plan.shard_count as ShardIndex {
                let mut result =
                    match (self.run)(&adapter.payload(spec, &plan.body, shard), &mut MemoryHost::new(blobs)) {
                        Ok(result) => result,
                        Err(Stop::Failed { code, detail }) => return End::Failed(code, detail),
                        Err(other) => return End::Failed(FailureCode::BadPayload, format!("{other:?}")),
                    };
                visit(Computed { stage: done.len(), plan: &plan.body, shard, number, result: &mut result });
                let is_valid = adapter.check_result(spec, &plan.body, shard, &result) == 0
                    && adapter.check_blobs(spec, &plan.body, shard, &result, blobs) == Ok(0);
                if !is_valid {
                    return End::Rejected;
                }
                accumulator.fold(shard, &result);
                number += 1;
            }
            done.push((plan, accumulator));
        }
    }
}

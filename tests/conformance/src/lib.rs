//! The conformance suite for adapters. It checks every property that the hub relies on, given a spec and its kernel.
//! A failed check panics with the rule that was violated.

mod coverage;
mod memory_blobs;

pub use coverage::assert_coverage;
pub use memory_blobs::MemoryBlobs;

use forge_contract::adapter::{Accumulator, Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints, Reducer};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, FailureCode, Resources, ShardIndex};
use forge_kernels::host::{Host, Stop};
use serde_json::Value;
use std::cell::RefCell;
use std::fmt;
use std::ops::Range;

/// Maximum number of shards in a stage of a test job.
const SHARDS_MAX: u64 = 4096;
/// Maximum size of a result or a checkpoint. The log records these, and it holds decisions, not data.
pub const RESULT_BYTES_MAX: usize = 2048;
/// Maximum number of stages, so that an adapter that never finishes planning fails the test.
const STAGES_MAX: usize = 256;

/// A [`Host`] that stores blobs in memory.
#[derive(Debug)]
pub struct MemoryHost<'a> {
    blobs: &'a MemoryBlobs,
    /// The blobs that the shard may read; `None` allows all.
    readable: Option<Vec<Digest>>,
    resources: Resources,
    stored: RefCell<Vec<Digest>>,
    /// The shard's checkpoints, as pairs of completed cells and partial result.
    checkpoints: Vec<(u64, Vec<u8>)>,
}

impl<'a> MemoryHost<'a> {
    pub fn new(blobs: &'a MemoryBlobs) -> MemoryHost<'a> {
        let resources = Resources::one_cpu(0);
        MemoryHost { blobs, readable: None, resources, stored: RefCell::default(), checkpoints: Vec::new() }
    }

    /// Sets the shard's reservation, which limits its sandboxed tasks.
    pub fn with_resources(self, resources: Resources) -> MemoryHost<'a> {
        MemoryHost { resources, ..self }
    }

    fn assert_within(&self, limit: forge_contract::adapter::UploadLimit) {
        let stored = self.stored.borrow();
        let bytes: u64 = stored.iter().map(|digest| self.blobs.bytes(digest).expect("it was stored")).sum();
        let blobs = stored.len() as u64;
        assert!(bytes <= limit.bytes && blobs <= limit.blobs, "{bytes} bytes in {blobs} blobs exceed {limit:?}");
    }

    fn assert_readable(&self, digest: &Digest) {
        let allowed = self.readable.as_ref().is_none_or(|readable| readable.contains(digest));
        assert!(allowed, "a shard may only read the blobs listed by `shard_blobs`");
    }
}

impl Blobs for MemoryHost<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.assert_readable(digest);
        self.blobs.bytes(digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.assert_readable(digest);
        self.blobs.read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let (digest, bytes) = self.blobs.put(parts)?;
        self.stored.borrow_mut().push(digest);
        Ok((digest, bytes))
    }
}

impl Host for MemoryHost<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }

    fn resources(&self) -> Resources {
        self.resources
    }

    /// Checkpoints at exponentially growing intervals, so that a long shard produces only a few.
    fn wants_checkpoint(&mut self, cells_done: u64, _: u64) -> bool {
        self.checkpoints.last().is_none_or(|(last, _)| cells_done >= 2 * last)
    }

    fn checkpoint(&mut self, cells_done: u64, result: Vec<u8>) {
        self.checkpoints.push((cells_done, result));
    }
}

/// A function that executes a shard's payload.
pub type Kernel<'a> = &'a dyn Fn(&[u8], &mut dyn Host) -> Result<Vec<u8>, Stop>;

/// A job under test: an adapter, a spec and a kernel.
pub struct TestJob<'a> {
    pub adapter: &'a dyn Reducer,
    /// The spec as a client would submit it.
    pub spec: Value,
    /// Values of `shard_cells` to try; `None` lets the planner choose.
    pub groupings: Vec<Option<u64>>,
    pub blobs: &'a MemoryBlobs,
    pub run: Kernel<'a>,
}

/// How the shards of a job are run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunMode {
    Plain,
    /// Also tests checkpoints and corrupted results.
    WithChecks,
    /// The first few shards are interrupted and resumed from a checkpoint.
    Resumed,
}

/// A successful job.
#[derive(Debug)]
pub struct FinishedJob {
    pub document: Vec<u8>,
    /// The total estimated cost in nanoseconds, and the number of shards.
    pub cost: (u128, u64),
    /// Whether any stage can be resumed from a checkpoint.
    resumable: bool,
}

/// A stage that was planned and run.
struct StageRun {
    plan: Plan,
    results: Vec<Vec<u8>>,
    accumulator: Box<dyn Accumulator>,
}

impl TestJob<'_> {
    /// Runs all checks and returns the result document.
    pub fn check(&self) -> Vec<u8> {
        self.check_with_cost().document
    }

    /// Like [`TestJob::check`], but also returns the cost of the job.
    pub fn check_with_cost(&self) -> FinishedJob {
        self.canonicalization_is_idempotent();
        let run = |grouping: &Option<u64>| self.run_job(*grouping, RunMode::WithChecks).expect("the test job succeeds");
        let mut finished: Vec<FinishedJob> = self.groupings.iter().map(run).collect();
        let first = finished.first().expect("`groupings` must not be empty").document.clone();
        assert!(
            finished.iter().all(|job| job.document == first),
            "the result document must not depend on the sharding"
        );
        finished.iter().for_each(|job| assert_equal_cost(job.cost, finished[0].cost));
        if finished.iter().any(|job| job.resumable) {
            let coarsest = self.groupings.iter().copied().max().flatten();
            let resumed = self.run_job(coarsest, RunMode::Resumed).expect("the job succeeds with resumed shards");
            assert_eq!(resumed.document, first, "the result document must not depend on where a shard was resumed");
        }
        finished.swap_remove(0)
    }

    /// Runs the job once. If `checked` is set, also tests checkpoints and corrupted results.
    ///
    /// # Errors
    /// Returns the code and detail of the first fault.
    pub fn job(&self, shard_cells: Option<u64>, checked: bool) -> Result<Vec<u8>, (FailureCode, String)> {
        let mode = if checked { RunMode::WithChecks } else { RunMode::Plain };
        self.run_job(shard_cells, mode).map(|job| job.document)
    }

    fn run_job(&self, shard_cells: Option<u64>, mode: RunMode) -> Result<FinishedJob, (FailureCode, String)> {
        let fault = |f: Fault| (f.code, f.detail);
        let checked = self.adapter.check_spec(&self.spec, shard_cells).expect("the test spec is valid");
        self.adapter.check_inputs(&checked.spec, self.blobs).expect("the test inputs are valid");
        let mut done: Vec<StageRun> = Vec::new();
        loop {
            assert!(done.len() < STAGES_MAX, "planning exceeds {STAGES_MAX} stages");
            let plan = with_progress(&checked.spec, &done, |progress| {
                self.adapter.plan(progress, PlanHints { shard_cells, cpus: 2, ..PlanHints::default() }, self.blobs)
            });
            let plan = plan.map_err(fault)?;
            assert!((1..=SHARDS_MAX).contains(&plan.shard_count), "a stage must have 1 to {SHARDS_MAX} shards");
            assert!(plan.body.len() <= INLINE_BYTES_MAX, "a plan must fit inline");
            let stage_run = self.stage(&checked.spec, plan, mode)?;
            let last = stage_run.plan.last;
            done.push(stage_run);
            if last {
                break;
            }
        }
        let plans: Vec<&[u8]> = done.iter().map(|stage_run| stage_run.plan.body.as_slice()).collect();
        let mut metadata = (0..=plans.len()).map(|stages| self.adapter.metadata(&checked.spec, &plans[..stages]));
        assert!(metadata.all(|metadata| !metadata.is_empty()), "an adapter must return metadata at every stage");
        let document =
            with_progress(&checked.spec, &done, |progress| self.adapter.reduce(progress, self.blobs)).map_err(fault)?;
        let again =
            with_progress(&checked.spec, &done, |progress| self.adapter.reduce(progress, self.blobs)).map_err(fault)?;
        assert_eq!(document, again, "the reduction must be deterministic");
        let is_resumable = |stage_run: &StageRun| {
            self.adapter.resumable_cells(&checked.spec, &stage_run.plan.body, 0).is_some_and(|cells| cells > 1)
        };
        let costs = done
            .iter()
            .map(|stage_run| (self.adapter.shard_costs(&checked.spec, &stage_run.plan), stage_run.plan.shard_count));
        let cost = costs.fold((0, 0), |(ns, count), (costs, shards)| {
            let priced: u64 = costs.runs().map(|(count, _)| count).sum();
            assert_eq!(priced, shards, "every shard must have a cost");
            (ns + costs.total(), count + shards)
        });
        Ok(FinishedJob { document, cost, resumable: done.iter().any(is_resumable) })
    }

    fn stage(&self, spec: &[u8], plan: Plan, mode: RunMode) -> Result<StageRun, (FailureCode, String)> {
        let checked = mode == RunMode::WithChecks;
        let resources = self.adapter.shard_resources(spec, &plan);
        let mut results = Vec::new();
        for shard in 0..plan.shard_count as ShardIndex {
            let mut readable = self.adapter.shard_blobs(spec, &plan.body, shard);
            if self.adapter.reads_any_input(spec, &plan.body) {
                readable.extend(self.inputs(spec));
            }
            let mut agent = MemoryHost { readable: Some(readable), resources, ..MemoryHost::new(self.blobs) };
            let result = (self.run)(&self.adapter.payload(spec, &plan.body, shard), &mut agent);
            let result = result.map_err(|stop| match stop {
                Stop::Failed { code, detail } => (code, detail),
                other => panic!("the kernel stopped unexpectedly: {other:?}"),
            })?;
            assert_eq!(
                self.adapter.check_result(spec, &plan.body, shard, &result),
                0,
                "an honest result must pass its checks (shard {shard})"
            );
            let referenced = self.adapter.result_blobs(spec, &plan.body, &result);
            assert!(
                referenced.iter().all(|d| agent.stored.borrow().contains(d)),
                "a result may only reference blobs that its agent stored"
            );
            agent.assert_within(self.adapter.shard_uploads(spec, &plan.body, shard));
            let bits = self.adapter.check_blobs(spec, &plan.body, shard, &result, self.blobs);
            assert_eq!(bits, Ok(0), "an honest result must pass its blob checks (shard {shard})");
            for logged in agent.checkpoints.iter().map(|(_, checkpoint)| checkpoint).chain([&result]) {
                assert!(logged.len() <= RESULT_BYTES_MAX, "a result of {} bytes belongs in a blob", logged.len());
            }
            if checked {
                self.checkpoints_match_partial_results(spec, &plan, shard, &agent.checkpoints);
            }
            results.push(result);
        }
        if checked {
            self.corruption_is_detected(spec, &plan, &results);
            self.arbitrary_bytes_never_panic(spec, &plan);
        }
        let accumulator = match mode {
            RunMode::Resumed => self.fold_resumed(spec, &plan, &results),
            _ => self.order_does_not_matter(spec, &plan, &results),
        };
        let limit = self.adapter.accumulator_bytes_max(spec, &plan);
        assert!(
            accumulator.bytes() as u64 <= limit,
            "the accumulator exceeds its size limit: {} > {limit}",
            accumulator.bytes()
        );
        Ok(StageRun { plan, results, accumulator })
    }

    /// Returns the blobs that the spec or its manifest names.
    fn inputs(&self, spec: &[u8]) -> Vec<Digest> {
        let listed = self.adapter.manifest(spec).map(|manifest| self.adapter.listed_inputs(&manifest, self.blobs));
        let named = self.adapter.check_spec(&self.spec, None).expect("the test spec is valid").inputs;
        [named, listed.transpose().expect("the manifest is valid").unwrap_or_default()].concat()
    }

    fn canonicalization_is_idempotent(&self) {
        for grouping in &self.groupings {
            let checked = self.adapter.check_spec(&self.spec, *grouping).expect("the test spec is valid");
            let value = serde_json::from_slice(&checked.spec).expect("a canonical spec is JSON");
            let again = self.adapter.check_spec(&value, *grouping).expect("a canonical spec is valid");
            assert_eq!(checked, again, "canonicalization must be idempotent");
            assert!(checked.inputs.is_sorted_by(|a, b| a < b), "inputs must be sorted and unique");
        }
    }

    /// Truncated and extended results must be rejected, as must most results with a flipped bit. None may cause a panic.
    fn corruption_is_detected(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) {
        let result = &results[0];
        let bits = |result: &[u8]| match self.adapter.check_result(spec, &plan.body, 0, result) {
            // A result that references a missing blob is also rejected.
            0 => {
                self.adapter.result_blobs(spec, &plan.body, result).iter().any(|d| self.blobs.bytes(d).is_err()).into()
            }
            bits => bits,
        };
        for cut in (0..result.len()).rev().take(64).chain(0..result.len().min(64)) {
            assert_ne!(bits(&result[..cut]), 0, "a result truncated to {cut} bytes must be rejected");
        }
        let mut extended = result.clone();
        extended.push(0);
        assert_ne!(bits(&extended), 0, "a result with a trailing byte must be rejected");
        let mut flipped_count = 0u32;
        let mut flagged = 0u32;
        // An odd step covers every bit position within a byte.
        for bit in (0..result.len().min(256) * 8).step_by(7) {
            let mut flipped = result.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped_count += 1;
            flagged += u32::from(bits(&flipped) != 0);
        }
        // A result of only a few numbers has no structure that would reveal a flipped bit. It is exempt if the adapter
        // marks it as decisive, which makes the hub have another provider confirm it.
        let is_plain = result.len() < 32 && self.adapter.reliance(spec, &plan.body).needs_confirmation();
        assert!(is_plain || flagged * 2 >= flipped_count, "only {flagged} of {flipped_count} bit flips were detected");
    }

    fn arbitrary_bytes_never_panic(&self, spec: &[u8], plan: &Plan) {
        let mut state = 0x9E37_79B9_7F4A_7C15u64;
        for length in (0..200).chain([1000, 5000, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1]) {
            let bytes: Vec<u8> = (0..length).map(|_| random_byte(&mut state)).collect();
            self.adapter.check_result(spec, &plan.body, 0, &bytes);
            self.adapter.decode_accumulator(spec, &plan.body, &bytes);
        }
    }

    /// Folds the results in several orders, encoding and decoding the accumulator along the way.
    fn order_does_not_matter(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) -> Box<dyn Accumulator> {
        let count = results.len();
        let ascending: Vec<usize> = (0..count).collect();
        let descending: Vec<usize> = (0..count).rev().collect();
        let interleaved: Vec<usize> = (0..count).step_by(2).chain((1..count).step_by(2)).collect();
        let mut accumulators = Vec::new();
        for (order, round_trip) in [(&ascending, false), (&descending, true), (&interleaved, true)] {
            let mut accumulator = self.adapter.new_accumulator(spec, &plan.body);
            for (i, shard) in order.iter().enumerate() {
                accumulator.fold(*shard as ShardIndex, &results[*shard]);
                if round_trip && (i < 8 || i % 64 == 0) {
                    accumulator = self.encode_and_decode(spec, plan, accumulator.as_ref());
                }
            }
            let copy = accumulator.clone_box();
            assert_eq!(copy.encode(), accumulator.encode(), "a clone must equal the original");
            accumulators.push(accumulator);
        }
        let first = accumulators[0].encode();
        let document = accumulators[0].finish();
        let same = accumulators.iter().all(|other| other.encode() == first && other.finish() == document);
        assert!(same, "the fold order must not affect the accumulator");
        self.fold_many_matches_fold(spec, plan, results);
        self.merge_matches_fold(spec, plan, results, accumulators[0].as_ref());
        accumulators.remove(0)
    }

    /// Distributes the results randomly over several accumulators and merges those in random order. The outcome must
    /// equal `whole`, into which all results were folded.
    fn merge_matches_fold(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>], whole: &dyn Accumulator) {
        let mut state = 0x6A09_E667_F3BC_C908;
        for count in [2, 3, 8, 40] {
            let mut parts: Vec<_> = (0..count).map(|_| self.adapter.new_accumulator(spec, &plan.body)).collect();
            for (shard, result) in (0..).zip(results) {
                // Squared, so that the accumulators differ in size and some may stay empty.
                let random = usize::from(random_byte(&mut state));
                parts[(random * random * count) >> 16].fold(shard, result);
            }
            while parts.len() > 1 {
                let part = parts.swap_remove(usize::from(random_byte(&mut state)) % parts.len());
                let into = usize::from(random_byte(&mut state)) % parts.len();
                parts[into].merge(&part.encode());
            }
            let merged = &parts[0];
            let same = merged.encode() == whole.encode() && merged.finish() == whole.finish();
            assert!(same, "merging {count} accumulators must equal folding all results into one");
            assert_eq!(merged.bytes(), whole.bytes(), "merging must not change the memory footprint");
        }
    }

    /// Runs a range of a shard's cells and checks the partial result.
    fn partial_result(&self, spec: &[u8], plan: &Plan, shard: ShardIndex, cells: Range<u64>) -> Vec<u8> {
        let part = self.adapter.plan_of_cells(spec, &plan.body, shard, cells);
        let result = (self.run)(&self.adapter.payload(spec, &part, 0), &mut MemoryHost::new(self.blobs));
        let result = result.expect("a partial shard runs successfully");
        assert_eq!(self.adapter.check_result(spec, &part, 0, &result), 0, "a partial result must pass its checks");
        let bits = self.adapter.check_blobs(spec, &part, 0, &result, self.blobs);
        assert_eq!(bits, Ok(0), "a partial result must pass its blob checks");
        result
    }

    fn checkpoints_match_partial_results(
        &self,
        spec: &[u8],
        plan: &Plan,
        shard: ShardIndex,
        checkpoints: &[(u64, Vec<u8>)],
    ) {
        for (cells, result) in checkpoints {
            let all = self
                .adapter
                .resumable_cells(spec, &plan.body, shard)
                .expect("only resumable shards produce checkpoints");
            assert!(*cells < all, "a checkpoint must not cover the whole shard");
            let part = self.adapter.plan_of_cells(spec, &plan.body, shard, 0..*cells);
            assert_eq!(
                self.adapter.check_result(spec, &part, 0, result),
                0,
                "a checkpoint must pass the checks for its cell range"
            );
        }
        if let Some((cells, result)) = checkpoints.first() {
            assert_eq!(
                self.partial_result(spec, plan, shard, 0..*cells),
                *result,
                "a checkpoint must equal the result for its cell range"
            );
        }
    }

    /// Folds the results into two accumulators and merges them. The first four shards are split in two if resumable.
    fn fold_resumed(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) -> Box<dyn Accumulator> {
        let mut accumulator = self.adapter.new_accumulator(spec, &plan.body);
        let mut other = accumulator.clone_box();
        let mut state = 0x2545_F491_4F6C_DD1D;
        for (shard, result) in (0..).zip(results) {
            core::mem::swap(&mut accumulator, &mut other);
            let cells = self.adapter.resumable_cells(spec, &plan.body, shard).filter(|cells| shard < 4 && *cells > 1);
            let Some(cells) = cells else {
                accumulator.fold(shard, result);
                continue;
            };
            let at = 1 + (u64::from(random_byte(&mut state)) * 256 + u64::from(random_byte(&mut state))) % (cells - 1);
            for range in [0..at, at..cells] {
                accumulator.fold(shard, &self.partial_result(spec, plan, shard, range));
                accumulator = self.encode_and_decode(spec, plan, accumulator.as_ref());
            }
        }
        accumulator.merge(&other.encode());
        accumulator
    }

    fn encode_and_decode(&self, spec: &[u8], plan: &Plan, accumulator: &dyn Accumulator) -> Box<dyn Accumulator> {
        let bytes = accumulator.encode();
        let decoded =
            self.adapter.decode_accumulator(spec, &plan.body, &bytes).expect("an encoded accumulator can be decoded");
        assert_eq!(decoded.encode(), bytes, "an accumulator must survive an encoding round trip");
        decoded
    }

    /// `fold_many` on identical results must be equivalent to folding them one by one.
    fn fold_many_matches_fold(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) {
        let mut each = self.adapter.new_accumulator(spec, &plan.body);
        let mut many = self.adapter.new_accumulator(spec, &plan.body);
        let mut at = 0;
        while at < results.len() {
            let result = &results[at];
            let run = results[at..].iter().take_while(|r| *r == result).count();
            let shards = at as ShardIndex..(at + run) as ShardIndex;
            many.fold_many(&mut shards.clone(), result);
            shards.for_each(|shard| each.fold(shard, result));
            at += run;
        }
        assert_eq!(each.encode(), many.encode(), "`fold_many` must equal repeated `fold`");
    }
}

/// Compares the costs of two shardings of a job, each given as nanoseconds and shard count.
///
/// # Panics
/// If the costs differ by more than one nanosecond per shard.
pub fn assert_equal_cost(a: (u128, u64), b: (u128, u64)) {
    let rounding = u128::from(a.1 + b.1);
    assert!(a.0.abs_diff(b.0) <= rounding, "the cost must not depend on the sharding: {a:?}, {b:?} (ns, shards)");
}

/// Passes the finished stages to `call` as a [`JobProgress`].
fn with_progress<R>(spec: &[u8], done: &[StageRun], call: impl FnOnce(&JobProgress<'_>) -> R) -> R {
    let stages: Vec<FinishedStage<'_>> = done
        .iter()
        .map(|stage_run| FinishedStage {
            plan: &stage_run.plan.body,
            shard_count: stage_run.results.len() as u64,
            accumulator: stage_run.accumulator.as_ref(),
        })
        .collect();
    call(&JobProgress { spec, stages: &stages })
}

impl fmt::Debug for TestJob<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.adapter.kind(), self.spec)
    }
}

fn random_byte(state: &mut u64) -> u8 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    (*state >> 32) as u8
}

/// Borrows plans and their complete accumulators as the stages of a [`JobProgress`].
pub fn finished_stages(done: &[(Plan, Box<dyn Accumulator>)]) -> Vec<FinishedStage<'_>> {
    let stages = done.iter().map(|(plan, accumulator)| FinishedStage {
        plan: &plan.body,
        shard_count: plan.shard_count,
        accumulator: accumulator.as_ref(),
    });
    stages.collect()
}

//! The conformance suite for workload families: everything that the hub relies on, checked with one spec and its kernel.
//! Each check panics with the rule that was broken.

mod memory_blobs;

pub use memory_blobs::MemoryBlobs;

use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, ShardIndex};
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::{Accumulator, Adapter, Blobs, Fault, FinishedStage, JobProgress, Plan, PlanHints};
use serde_json::Value;
use std::cell::RefCell;
use std::fmt;
use std::ops::Range;

/// Most shards of a test job.
const SHARDS_MAX: u64 = 4096;
/// Most stages. A family that never ends planning fails the test.
const STAGES_MAX: usize = 256;

/// The services of an agent, with blobs in memory.
#[derive(Debug)]
pub struct MemoryHost<'a> {
    blobs: &'a MemoryBlobs,
    /// The blobs that the shard may read; `None` allows all.
    readable: Option<Vec<Digest>>,
    kept: RefCell<Vec<Digest>>,
    /// Checkpoints of the shard: cells done, and the result so far.
    checkpoints: Vec<(u64, Vec<u8>)>,
}

impl<'a> MemoryHost<'a> {
    pub fn new(blobs: &'a MemoryBlobs) -> MemoryHost<'a> {
        MemoryHost { blobs, readable: None, kept: RefCell::default(), checkpoints: Vec::new() }
    }

    fn assert_readable(&self, digest: &Digest) {
        let allowed = self.readable.as_ref().is_none_or(|readable| readable.contains(digest));
        assert!(allowed, "a shard reads only the blobs that `shard_blobs` names");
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
        self.kept.borrow_mut().push(digest);
        Ok((digest, bytes))
    }
}

impl Host for MemoryHost<'_> {
    fn progress(&mut self, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }

    /// At doubling distances, so that a long shard leaves few.
    fn wants_checkpoint(&mut self, cells_done: u64, _: u64) -> bool {
        self.checkpoints.last().is_none_or(|(last, _)| cells_done >= 2 * last)
    }

    fn checkpoint(&mut self, cells_done: u64, result: Vec<u8>) {
        self.checkpoints.push((cells_done, result));
    }
}

/// Runs a payload.
pub type Kernel<'a> = &'a dyn Fn(&[u8], &mut dyn Host) -> Result<Vec<u8>, Stop>;

/// A job to test: a family, a spec and a kernel.
pub struct TestJob<'a> {
    pub adapter: &'a dyn Adapter,
    /// The spec of a client.
    pub spec: Value,
    /// Values of `shard_cells` to try; `None` is the planner's choice.
    pub groupings: Vec<Option<u64>>,
    pub blobs: &'a MemoryBlobs,
    pub run: Kernel<'a>,
}

/// How the shards of a job are run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunMode {
    Plain,
    /// With all checks.
    WithChecks,
    /// The first shards are interrupted, and resumed from a checkpoint.
    InParts,
}

/// A successful job.
#[derive(Debug)]
pub struct FinishedJob {
    pub document: Vec<u8>,
    /// Estimated cost of all shards, in nanoseconds, and their number.
    pub cost: (u128, u64),
    /// True if a shard could be resumed from a checkpoint.
    resumable: bool,
}

/// A stage that was planned and run.
struct StageRun {
    plan: Plan,
    results: Vec<Vec<u8>>,
    accumulator: Box<dyn Accumulator>,
}

impl TestJob<'_> {
    /// Runs all checks, and gives the result document.
    pub fn check(&self) -> Vec<u8> {
        self.check_with_cost().document
    }

    /// As [`TestJob::check`], with the cost of the job.
    pub fn check_with_cost(&self) -> FinishedJob {
        self.a_canonical_spec_is_its_own_canonical_form();
        let run = |grouping: &Option<u64>| self.run_job(*grouping, RunMode::WithChecks).expect("the test job succeeds");
        let mut finished: Vec<FinishedJob> = self.groupings.iter().map(run).collect();
        let first = finished.first().expect("the test names at least one value of shard_cells").document.clone();
        assert!(finished.iter().all(|job| job.document == first), "the document does not depend on the sharding");
        finished.iter().for_each(|job| assert_equal_cost(job.cost, finished[0].cost));
        if finished.iter().any(|job| job.resumable) {
            let coarsest = self.groupings.iter().copied().max().flatten();
            let in_parts =
                self.run_job(coarsest, RunMode::InParts).expect("the job also succeeds if shards are resumed");
            assert_eq!(in_parts.document, first, "the document does not depend on where a shard was resumed");
        }
        finished.swap_remove(0)
    }

    /// Runs the job. With `checked`, all checks are done.
    ///
    /// # Errors
    /// Code and detail of the first fault.
    pub fn job(&self, shard_cells: Option<u64>, checked: bool) -> Result<Vec<u8>, (&'static str, String)> {
        let mode = if checked { RunMode::WithChecks } else { RunMode::Plain };
        self.run_job(shard_cells, mode).map(|job| job.document)
    }

    fn run_job(&self, shard_cells: Option<u64>, mode: RunMode) -> Result<FinishedJob, (&'static str, String)> {
        let fault = |f: Fault| (f.code, f.detail);
        let checked = self.adapter.check_spec(&self.spec, shard_cells).expect("the test spec is valid");
        self.adapter.check_inputs(&checked.spec, self.blobs).expect("the test inputs are valid");
        let mut done: Vec<StageRun> = Vec::new();
        loop {
            assert!(done.len() < STAGES_MAX, "planning a job comes to an end");
            let plan = with_progress(&checked.spec, &done, |progress| {
                self.adapter.plan(progress, PlanHints { shard_cells, slots: 2 }, self.blobs)
            });
            let plan = plan.map_err(fault)?;
            assert!((1..=SHARDS_MAX).contains(&plan.shard_count), "the test job has few shards");
            assert!(plan.body.len() <= INLINE_BYTES_MAX, "a plan is inline");
            let ran = self.stage(&checked.spec, plan, mode)?;
            let last = ran.plan.last;
            done.push(ran);
            if last {
                break;
            }
        }
        let plans: Vec<&[u8]> = done.iter().map(|ran| ran.plan.body.as_slice()).collect();
        let mut metadata = (0..=plans.len()).map(|stages| self.adapter.metadata(&checked.spec, &plans[..stages]));
        assert!(metadata.all(|metadata| !metadata.is_empty()), "a family describes a job at any stage");
        let document =
            with_progress(&checked.spec, &done, |progress| self.adapter.reduce(progress, self.blobs)).map_err(fault)?;
        let again =
            with_progress(&checked.spec, &done, |progress| self.adapter.reduce(progress, self.blobs)).map_err(fault)?;
        assert_eq!(document, again, "a reduction gives the same bytes again");
        let is_resumable = |ran: &StageRun| {
            self.adapter.resumable_cells(&checked.spec, &ran.plan.body, 0).is_some_and(|cells| cells > 1)
        };
        let costs = done.iter().map(|ran| (self.adapter.shard_costs(&checked.spec, &ran.plan), ran.plan.shard_count));
        let cost = costs.fold((0, 0), |(ns, count), (costs, shards)| {
            let priced: u64 = costs.runs().map(|(count, _)| count).sum();
            assert_eq!(priced, shards, "each shard has its cost");
            (ns + costs.total(), count + shards)
        });
        Ok(FinishedJob { document, cost, resumable: done.iter().any(is_resumable) })
    }

    fn stage(&self, spec: &[u8], plan: Plan, mode: RunMode) -> Result<StageRun, (&'static str, String)> {
        let checked = mode == RunMode::WithChecks;
        let mut results = Vec::new();
        for shard in 0..plan.shard_count as ShardIndex {
            let readable = self.adapter.shard_blobs(spec, &plan.body, shard);
            let mut agent = MemoryHost { readable: Some(readable), ..MemoryHost::new(self.blobs) };
            let result = (self.run)(&self.adapter.payload(spec, &plan.body, shard), &mut agent);
            let result = result.map_err(|stop| match stop {
                Stop::Failed { code, detail } => (code, detail),
                other => panic!("an honest agent runs its payload: {other:?}"),
            })?;
            assert_eq!(
                self.adapter.check_result(spec, &plan.body, shard, &result),
                0,
                "an honest result passes its checks (shard {shard})"
            );
            let named = self.adapter.result_blobs(spec, &plan.body, &result);
            assert!(
                named.iter().all(|d| agent.kept.borrow().contains(d)),
                "a result names only blobs that its agent kept"
            );
            let bits = self.adapter.check_blobs(spec, &plan.body, shard, &result, self.blobs);
            assert_eq!(bits, Ok(0), "an honest result passes the checks of its blobs (shard {shard})");
            assert!(result.len() <= INLINE_BYTES_MAX, "a result is inline");
            if checked {
                self.a_checkpoint_is_the_result_of_a_part(spec, &plan, shard, &agent.checkpoints);
            }
            results.push(result);
        }
        if checked {
            self.damage_is_flagged_without_panic(spec, &plan, &results);
            self.arbitrary_bytes_never_panic(spec, &plan);
        }
        let accumulator = match mode {
            RunMode::InParts => self.folded_in_parts(spec, &plan, &results),
            _ => self.order_does_not_matter(spec, &plan, &results),
        };
        let most = self.adapter.accumulator_bytes_max(spec, &plan);
        assert!(
            accumulator.bytes() as u64 <= most,
            "an accumulator stays below its size limit: {} of {most}",
            accumulator.bytes()
        );
        Ok(StageRun { plan, results, accumulator })
    }

    fn a_canonical_spec_is_its_own_canonical_form(&self) {
        for grouping in &self.groupings {
            let checked = self.adapter.check_spec(&self.spec, *grouping).expect("the test spec is valid");
            let value = serde_json::from_slice(&checked.spec).expect("a canonical spec is JSON");
            let again = self.adapter.check_spec(&value, *grouping).expect("a canonical spec has no fault");
            assert_eq!(checked, again, "a canonical spec is its own canonical form");
            assert!(checked.inputs.is_sorted_by(|a, b| a < b), "inputs ascend");
        }
    }

    /// Results that are too short or too long must be rejected, and most of those with a flipped bit. None may cause a
    /// panic.
    fn damage_is_flagged_without_panic(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) {
        let result = &results[0];
        let bits = |result: &[u8]| match self.adapter.check_result(spec, &plan.body, 0, result) {
            // A result whose blob is missing is rejected, too.
            0 => {
                self.adapter.result_blobs(spec, &plan.body, result).iter().any(|d| self.blobs.bytes(d).is_err()).into()
            }
            bits => bits,
        };
        for cut in (0..result.len()).rev().take(64).chain(0..result.len().min(64)) {
            assert_ne!(bits(&result[..cut]), 0, "a result cut at {cut} is flagged");
        }
        let mut grown = result.clone();
        grown.push(0);
        assert_ne!(bits(&grown), 0, "a grown result is flagged");
        let (mut flipped_count, mut flagged) = (0u32, 0u32);
        // An odd step reaches every bit of a byte.
        for bit in (0..result.len().min(256) * 8).step_by(7) {
            let mut flipped = result.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped_count += 1;
            flagged += u32::from(bits(&flipped) != 0);
        }
        assert!(flagged * 2 >= flipped_count, "most flipped bits are flagged: {flagged} of {flipped_count}");
    }

    fn arbitrary_bytes_never_panic(&self, spec: &[u8], plan: &Plan) {
        let mut state = 0x9E37_79B9_7F4A_7C15u64;
        for length in (0..200).chain([1000, 5000, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1]) {
            let bytes: Vec<u8> = (0..length).map(|_| noise(&mut state)).collect();
            self.adapter.check_result(spec, &plan.body, 0, &bytes);
            self.adapter.decode_accumulator(spec, &plan.body, &bytes);
        }
    }

    /// Merges results in several orders, with the accumulator encoded and decoded in between.
    fn order_does_not_matter(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) -> Box<dyn Accumulator> {
        let count = results.len();
        let ascending: Vec<usize> = (0..count).collect();
        let descending: Vec<usize> = (0..count).rev().collect();
        let interleaved: Vec<usize> = (0..count).step_by(2).chain((1..count).step_by(2)).collect();
        let mut ends = Vec::new();
        for (order, freeze) in [(&ascending, false), (&descending, true), (&interleaved, true)] {
            let mut accumulator = self.adapter.new_accumulator(spec, &plan.body);
            for (i, shard) in order.iter().enumerate() {
                accumulator.fold(*shard as ShardIndex, &results[*shard]);
                if freeze && (i < 8 || i % 64 == 0) {
                    accumulator = self.decoded_again(spec, plan, accumulator.as_ref());
                }
            }
            let copy = accumulator.clone_box();
            assert_eq!(copy.encode(), accumulator.encode(), "a copy is equal");
            ends.push(accumulator);
        }
        let (first, document) = (ends[0].encode(), ends[0].finish());
        let same = ends.iter().all(|end| end.encode() == first && end.finish() == document);
        assert!(same, "the order of folding does not matter");
        self.folding_many_is_folding_each(spec, plan, results);
        self.merging_is_folding_all(spec, plan, results, ends[0].as_ref());
        ends.remove(0)
    }

    /// Spreads the results over several accumulators at random and merges these in random order. `whole` has all results.
    fn merging_is_folding_all(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>], whole: &dyn Accumulator) {
        let mut state = 0x6A09_E667_F3BC_C908;
        for count in [2, 3, 8, 40] {
            let mut parts: Vec<_> = (0..count).map(|_| self.adapter.new_accumulator(spec, &plan.body)).collect();
            for (shard, result) in (0..).zip(results) {
                // Squared, so that the accumulators differ in size and some may stay empty.
                let random = usize::from(noise(&mut state));
                parts[(random * random * count) >> 16].fold(shard, result);
            }
            while parts.len() > 1 {
                let part = parts.swap_remove(usize::from(noise(&mut state)) % parts.len());
                let into = usize::from(noise(&mut state)) % parts.len();
                parts[into].merge(&part.encode());
            }
            let merged = &parts[0];
            let same = merged.encode() == whole.encode() && merged.finish() == whole.finish();
            assert!(same, "merging {count} accumulators is folding all results into one");
            assert_eq!(merged.bytes(), whole.bytes(), "a merged accumulator takes no more memory");
        }
    }

    /// Runs some cells of a shard, and checks the result.
    fn result_of_part(&self, spec: &[u8], plan: &Plan, shard: ShardIndex, cells: Range<u64>) -> Vec<u8> {
        let part = self.adapter.plan_of_cells(spec, &plan.body, shard, cells);
        let result = (self.run)(&self.adapter.payload(spec, &part, 0), &mut MemoryHost::new(self.blobs));
        let result = result.expect("a part of a shard runs like the whole shard");
        assert_eq!(self.adapter.check_result(spec, &part, 0, &result), 0, "a part's result passes its checks");
        let bits = self.adapter.check_blobs(spec, &part, 0, &result, self.blobs);
        assert_eq!(bits, Ok(0), "a part's result passes the checks of its blobs");
        result
    }

    fn a_checkpoint_is_the_result_of_a_part(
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
                .expect("only shards that can be resumed leave checkpoints");
            assert!(*cells < all, "the end of a shard is its result");
            let part = self.adapter.plan_of_cells(spec, &plan.body, shard, 0..*cells);
            assert_eq!(
                self.adapter.check_result(spec, &part, 0, result),
                0,
                "a checkpoint passes the checks of its part"
            );
        }
        if let Some((cells, result)) = checkpoints.first() {
            assert_eq!(
                self.result_of_part(spec, plan, shard, 0..*cells),
                *result,
                "a checkpoint is the result of its part"
            );
        }
    }

    /// Folds the results, with the first shards in two parts each if they can be resumed, into two accumulators and merges them.
    fn folded_in_parts(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) -> Box<dyn Accumulator> {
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
            let at = 1 + (u64::from(noise(&mut state)) * 256 + u64::from(noise(&mut state))) % (cells - 1);
            for range in [0..at, at..cells] {
                accumulator.fold(shard, &self.result_of_part(spec, plan, shard, range));
                accumulator = self.decoded_again(spec, plan, accumulator.as_ref());
            }
        }
        accumulator.merge(&other.encode());
        accumulator
    }

    fn decoded_again(&self, spec: &[u8], plan: &Plan, accumulator: &dyn Accumulator) -> Box<dyn Accumulator> {
        let bytes = accumulator.encode();
        let decoded =
            self.adapter.decode_accumulator(spec, &plan.body, &bytes).expect("an encoded accumulator can be decoded");
        assert_eq!(decoded.encode(), bytes, "an accumulator keeps its bytes");
        decoded
    }

    /// Merging equal results at once must equal merging them one by one.
    fn folding_many_is_folding_each(&self, spec: &[u8], plan: &Plan, results: &[Vec<u8>]) {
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
        assert_eq!(each.encode(), many.encode(), "folding many is folding each");
    }
}

/// Compares the costs of a job that is cut in two ways: nanoseconds and number of shards.
///
/// # Panics
/// If the costs differ by more than a nanosecond for each shard.
pub fn assert_equal_cost(a: (u128, u64), b: (u128, u64)) {
    let rounding = u128::from(a.1 + b.1);
    assert!(a.0.abs_diff(b.0) <= rounding, "a job costs the same however it is cut: {a:?}, {b:?} (ns, shards)");
}

/// Calls a method of a family that needs the finished stages.
fn with_progress<R>(spec: &[u8], done: &[StageRun], call: impl FnOnce(&JobProgress<'_>) -> R) -> R {
    let stages: Vec<FinishedStage<'_>> = done
        .iter()
        .map(|ran| FinishedStage {
            plan: &ran.plan.body,
            shard_count: ran.results.len() as u64,
            accumulator: ran.accumulator.as_ref(),
        })
        .collect();
    call(&JobProgress { spec, stages: &stages })
}

impl fmt::Debug for TestJob<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.adapter.kind(), self.spec)
    }
}

fn noise(state: &mut u64) -> u8 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    (*state >> 32) as u8
}

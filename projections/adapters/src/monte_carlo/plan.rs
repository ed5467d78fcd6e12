//! Splits a job's samples into shards, and bounds how much data each shard stores.

use super::expr::Variable;
use super::model::Model;
use super::payload::{self, Payload};
use super::quantiles::interval_ranks;
use super::spec::Spec;
use super::tail::{self, TAIL_SAMPLES_MAX};
use crate::shard_size::{EqualShards, cells_per_gpu_shard, cells_per_shard};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::{Plan, PlanHints};
use forge_event::limits::JOB_SHARDS_MAX;
use forge_event::{FailureCode, ShardIndex};
use forge_spec::faults::Faults;
use serde::{Deserialize, Serialize};

/// Maximum number of shards when the planner chooses the shard size.
pub const SHARDS_PLANNED_MAX: u64 = 1 << 20;
/// Maximum number of shards if each shard stores a blob with its histogram or quantile data. Those blobs count against
/// the project's quota, and the hub reads them all to compute the result.
const BLOB_SHARDS_MAX: u64 = 1 << 16;
/// Upper bound on the encoded size of a shard's statistics, apart from the extreme values that it keeps. It allows up
/// to 9 bytes for each histogram bin and each bucket of the quantile sketch.
const DISTRIBUTION_BYTES_MAX: u64 = 256 << 10;

/// Returns the estimated time per sample for the model and its moments, at least 1 ns.
///
/// `column_length` is the length of the bootstrap column.
pub fn cell_cost_ns(model: &Model, antithetic: bool, column_length: u64) -> u64 {
    // The costs are in tenths of a nanosecond, on a CPU with AVX-512 on which NumPy prices a European call in 20 ns per
    // sample.
    const STATISTICS: u64 = 18;
    const UNIFORM: u64 = 13;
    const NORMAL: u64 = 30;
    const EXP: u64 = 22;
    let steps = u64::from(model.steps());
    let (draws, arithmetic) = match model {
        Model::Pi => (2 * UNIFORM, 2),
        Model::European(_) => (NORMAL, EXP),
        Model::Barrier { .. } | Model::Asian { geometric: true, .. } => (steps * NORMAL, steps * 5 + 2 * EXP),
        Model::Asian { .. } => (steps * NORMAL, (steps + 1) * EXP),
        Model::Heston(heston) if heston.can_reach_zero() => (steps * (2 * NORMAL + UNIFORM), steps * 110 + EXP),
        Model::Heston(_) => (steps * 2 * NORMAL, steps * 75 + EXP),
        Model::Integral { .. } | Model::Expr { .. } => {
            let program = model.program().expect("the model has been validated");
            let draw = |v: &Variable| if matches!(v, Variable::Normal(_)) { NORMAL } else { UNIFORM };
            (program.variables().iter().map(draw).sum(), 10 * program.cost_ns())
        }
        Model::PortfolioVar { .. } | Model::PortfolioVarBlob { .. } => (NORMAL, 2),
        // A value costs 2.5 ns while the column fits into the CPU's cache (up to 2¹⁸ values), and 13 ns beyond.
        Model::Bootstrap { .. } => (300 + column_length * if column_length <= 1 << 18 { 25 } else { 130 }, 0),
    };
    // An antithetic pair shares its draws, but does the arithmetic twice.
    (STATISTICS + draws + if antithetic { 2 } else { 1 } * arithmetic).div_ceil(10)
}

/// Returns the estimated run time per sample, including the requested outputs.
pub fn sample_cost_ns(spec: &Spec, values: u64) -> u64 {
    let hist = spec.edges().map_or(0, |edges| 1 + u64::from(edges.len().ilog2()));
    let tails = tail_lengths(spec).into_iter().filter(|length| *length > 0).count() as u64;
    let quantiles = if spec.needs_sketch() { 4 + tails } else { 0 };
    cell_cost_ns(&spec.model(), spec.antithetic, values) + hist + quantiles
}

/// The body of a plan: how samples map to shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardLayout {
    /// Samples per shard; the last shard may have fewer.
    pub cells: u64,
    /// Length of the bootstrap column, or 0 for other models.
    pub values: u64,
    /// The first sample and sample count, if this plan covers part of a resumed shard. Such a plan has only shard 0.
    pub part: Option<(u64, u64)>,
}

impl ShardLayout {
    /// Encodes the body of a plan.
    pub fn encode(self) -> Vec<u8> {
        forge_spec::encoding::encode(&self)
    }

    /// Decodes the body of a plan, or returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<ShardLayout> {
        forge_spec::encoding::decode(body).filter(|layout: &ShardLayout| layout.cells > 0)
    }

    /// Returns a shard's first sample and sample count, or `None` if the shard is out of range.
    pub fn range(self, samples: u64, shard: ShardIndex) -> Option<(u64, u64)> {
        if let Some((first, count)) = self.part {
            let fits = count > 0 && first.checked_add(count).is_some_and(|end| end <= samples);
            return if shard == 0 && fits { Some((first, count)) } else { None };
        }
        EqualShards { cells: samples, cells_per_shard: self.cells }.range(shard)
    }
}

/// Plans a job. `values` is the length of the bootstrap column.
pub fn plan(spec: &Spec, values: u64, hints: PlanHints) -> Plan {
    let cells = match hints.shard_cells {
        Some(cells) => cells.clamp(1, spec.samples),
        None => choose_cells(spec, values, hints),
    };
    let body = ShardLayout { cells, values, part: None }.encode();
    Plan { shard_count: spec.samples.div_ceil(cells), body, last: true }
}

fn choose_cells(spec: &Spec, values: u64, hints: PlanHints) -> u64 {
    let cost = sample_cost_ns(spec, values);
    let shards_max = if spec.needs_distribution() { BLOB_SHARDS_MAX } else { SHARDS_PLANNED_MAX };
    let size = if spec.model().runs_on_gpus() { cells_per_gpu_shard } else { cells_per_shard };
    size(spec.samples, cost, hints).max(spec.samples.div_ceil(shards_max))
}

/// Returns the payload of a shard.
pub fn payload(spec: &Spec, layout: ShardLayout, shard: ShardIndex) -> Payload {
    let (first, count) = layout.range(spec.samples, shard).expect("the shard is in the plan");
    Payload {
        format: payload::FORMAT,
        model: spec.model(),
        seed: spec.seed,
        stream: spec.stream,
        antithetic: spec.antithetic,
        first,
        count,
        edges: spec.edges().cloned(),
        sketch: spec.needs_sketch(),
        tail_lengths: tail_lengths(spec),
        samples: spec.samples,
    }
}

/// Returns the zero-based rank of quantile `q` among `count` values, as defined by NumPy's `lower` method.
///
/// Like NumPy, this rounds the product to a double first, so quantile 0.7 of 11 values has rank 7, not 6.
pub fn rank(q: f64, count: u64) -> u64 {
    let last = count.saturating_sub(1);
    ((q * last as f64) as u64).min(last)
}

/// Returns the tail that quantile `q` is in, 0 for the lower or 1 for the upper, and its zero-based rank from that end.
/// The median is in neither.
pub fn place_in_tail(q: f64, count: u64) -> Option<(usize, u64)> {
    if q == 0.5 {
        return None;
    }
    let rank = rank(q, count);
    Some(if q < 0.5 { (0, rank) } else { (1, count.saturating_sub(1 + rank)) })
}

/// Returns how many of the smallest and of the largest samples the job has to keep to compute its quantiles exactly. A
/// length is 0 if that tail is not needed.
pub fn tail_lengths(spec: &Spec) -> [u64; 2] {
    let mut lengths = [0; 2];
    if !spec.exact_tail {
        return lengths;
    }
    for &q in spec.quantiles() {
        let Some((tail, rank)) = place_in_tail(q, spec.samples) else { continue };
        if rank + 1 < TAIL_SAMPLES_MAX {
            // The tail reaches the inner end of the quantile's interval, and at least the value just inside the
            // quantile, to which the expected shortfall can give a fractional weight.
            let [low, high] = interval_ranks(q, spec.samples);
            let interval_length = if tail == 0 { high + 1 } else { spec.samples as i64 - low };
            let length = (interval_length as u64).max(rank + 2).min(spec.samples);
            lengths[tail] = lengths[tail].max(length);
        }
    }
    lengths
}

/// Returns how many of its smallest and of its largest values a shard of `count` samples keeps, at most, for the job's
/// exact quantiles.
pub fn tail_shares(spec: &Spec, count: u64) -> [u64; 2] {
    tail_lengths(spec).map(|length| tail::share(length, count, spec.samples))
}

/// Returns an upper bound on the encoded size of a shard's statistics, if they include this many of its smallest and of
/// its largest values.
pub fn distribution_bytes_max(tail_lengths: [u64; 2]) -> u64 {
    DISTRIBUTION_BYTES_MAX + 8 * (tail_lengths[0] + tail_lengths[1])
}

/// Adds a fault if the client's shard size would make too many shards.
pub fn check_shard_count(spec: &Spec, shard_cells: Option<u64>, faults: &mut Faults) {
    let shards_max = if spec.needs_distribution() { BLOB_SHARDS_MAX } else { JOB_SHARDS_MAX };
    let shard_cells_min = spec.samples.div_ceil(shards_max);
    if let Some(cells) = shard_cells.filter(|cells| *cells < shard_cells_min) {
        let detail = format!("{cells} cells per shard would exceed the limit of {shards_max} shards");
        faults.add("/shard_cells", FailureCode::OutOfRange, detail, &format!("use at least {shard_cells_min}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn spec(volatility: f64, more: Value) -> Spec {
        let mut value = json!({"model": "european", "samples": 1000000, "seed": 1, "params": {"spot": 100, "strike": 100,
            "rate": 0.05, "dividend_yield": 0, "volatility": volatility, "maturity": 1, "option": "call"}});
        for (key, field) in more.as_object().expect("fields") {
            value[key] = field.clone();
        }
        Spec::read(&value, &mut Faults::default()).expect("valid spec")
    }

    fn hints(cpus: u32) -> PlanHints {
        PlanHints { shard_cells: None, cpus, ..PlanHints::default() }
    }

    #[test]
    fn shards_take_about_a_second_and_every_cpu_gets_several() {
        let large = spec(0.2, json!({"samples": 10_000_000_000u64}));
        let count = plan(&large, 0, hints(8)).shard_count;
        let seconds = 10_000_000_000 * cell_cost_ns(&large.model(), false, 0) / 1_000_000_000;
        assert!((seconds..=seconds + 1).contains(&count), "{count} shards for {seconds} s");
        assert_eq!(plan(&spec(0.2, json!({"samples": 100_000_000})), 0, hints(4)).shard_count, 16);
        assert_eq!(plan(&spec(0.2, json!({"samples": 1000})), 0, hints(64)).shard_count, 1);
        let most = spec(0.2, json!({"samples": 1u64 << 40}));
        assert!(plan(&most, 0, hints(1_000_000)).shard_count <= SHARDS_PLANNED_MAX);
    }

    #[test]
    fn gpus_get_larger_shards_unless_cpus_would_idle() {
        let with_gpus = |cpus| PlanHints { has_gpus: true, ..hints(cpus) };
        let large = spec(0.2, json!({"samples": 1_000_000_000_000u64}));
        assert_eq!([hints(16), with_gpus(16)].map(|hints| plan(&large, 0, hints).shard_count), [7000, 350]);
        assert_eq!(plan(&large, 0, with_gpus(1000)).shard_count, 4000);
    }

    #[test]
    fn exact_tail_does_not_multiply_the_shards() {
        let exact = spec(0.2, json!({"samples": 1_000_000_000, "quantiles": [0.9995], "exact_tail": true}));
        assert_eq!(tail_lengths(&exact), [0, 501_387]);
        assert_eq!(plan(&exact, 0, hints(1)).shard_count, 12);
    }

    #[test]
    fn shards_cover_the_samples_once() {
        for (samples, cells) in [(10, 3), (9, 3), (1, 1), (7, 100)] {
            let spec = spec(0.2, json!({"samples": samples}));
            let plan = plan(&spec, 0, PlanHints { shard_cells: Some(cells), cpus: 1, ..PlanHints::default() });
            let layout = ShardLayout::decode(&plan.body).expect("valid plan");
            let mut next = 0;
            for shard in 0..plan.shard_count as u32 {
                let (first, count) = layout.range(samples, shard).expect("the shard is in the plan");
                assert!(first == next && count > 0);
                next += count;
            }
            assert_eq!((next, layout.range(samples, plan.shard_count as u32)), (samples, None));
        }
    }

    #[test]
    fn rank_matches_numpy() {
        assert_eq!(rank(0.7, 11), 7);
        assert_eq!([rank(0.0, 5), rank(1.0, 5), rank(0.5, 1), rank(0.5, 0)], [0, 4, 0, 0]);
        assert_eq!(rank(1.0, 1 << 40), (1 << 40) - 1);
    }
}

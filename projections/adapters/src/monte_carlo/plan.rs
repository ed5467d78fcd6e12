//! Splits samples into shards whose results are small enough to store inline.

use super::expr::Variable;
use super::fine_sketch;
use super::model::Model;
use super::payload::{self, Payload};
use super::sketch::{BUCKETS_MAX, KEYS};
use super::spec::{Output, Spec};
use super::tail::TAIL_LENGTH_MAX;
use crate::exact_sum::{SQUARE_LIMBS, SUM_LIMBS};
use crate::faults::Faults;
use crate::shard_size::{EqualShards, cells_per_shard, largest_fit};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::{Plan, PlanHints};
use forge_event::limits::{INLINE_BYTES_MAX, JOB_SHARDS_MAX};
use forge_event::{FailureCode, ShardIndex};
use serde::{Deserialize, Serialize};

/// Maximum number of shards when the planner chooses the shard size.
pub const SHARDS_PLANNED_MAX: u64 = 1 << 20;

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
    let tails = keep(spec).into_iter().filter(|length| *length > 0).count() as u64;
    let quantiles = if spec.wants(Output::Quantiles) { 4 + tails } else { 0 };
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
        crate::encoding::encode(&self)
    }

    /// Decodes the body of a plan, or returns `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<ShardLayout> {
        crate::encoding::decode(body).filter(|layout: &ShardLayout| layout.cells > 0)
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
    let cells = cells_per_shard(spec.samples, cost, hints).max(spec.samples.div_ceil(SHARDS_PLANNED_MAX));
    cells.min(cells_max(spec).expect("a checked spec fits inline"))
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
        sketch: spec.wants(Output::Quantiles),
        keep: keep(spec),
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

/// Returns the lengths of the exact lower and upper tail, or 0 for one that is not needed.
pub fn keep(spec: &Spec) -> [u64; 2] {
    let mut lengths = [0; 2];
    if !spec.exact_tail {
        return lengths;
    }
    for (tail, rank) in spec.quantiles().iter().filter_map(|q| place_in_tail(*q, spec.samples)) {
        // Reaching the zero-based `rank` takes `rank + 1` values. Keep one more, because the expected shortfall can
        // give a fractional weight to the value just beyond the quantile.
        let length = rank + 2;
        if length <= TAIL_LENGTH_MAX {
            lengths[tail] = length.min(spec.samples).max(lengths[tail]);
        }
    }
    lengths
}

/// Returns the largest shard size whose result is guaranteed to fit inline, or `None` if not even one sample does.
pub fn cells_max(spec: &Spec) -> Option<u64> {
    let fits = |cells: u64| result_bytes_max(spec, cells) <= INLINE_BYTES_MAX as u64;
    if fits(spec.samples) {
        return Some(spec.samples);
    }
    match largest_fit(spec.samples, fits) {
        0 => None,
        cells => Some(cells),
    }
}

/// Adds a fault if a shard result might not fit inline, or if there would be too many shards.
pub fn check_sizes(spec: &Spec, shard_cells: Option<u64>, faults: &mut Faults) {
    let inline = INLINE_BYTES_MAX;
    let shard_cells_max = cells_max(spec).filter(|cells| spec.samples.div_ceil(*cells) <= SHARDS_PLANNED_MAX);
    let Some(shard_cells_max) = shard_cells_max else {
        let (pointer, fix) = match (keep(spec) != [0; 2], spec.edges()) {
            (true, _) => ("/spec/exact_tail", "use `exact_tail=false`, or request quantiles closer to 0 or 1"),
            (false, Some(_)) => ("/spec/hist/edges", "use fewer bins or fewer samples"),
            (false, None) => ("/spec/quantiles", "use fewer samples, or omit `quantiles`"),
        };
        let detail = format!("shard results could exceed {inline} bytes, even with {SHARDS_PLANNED_MAX} shards");
        faults.add(pointer, FailureCode::TooLargeInline, detail, fix);
        return;
    };
    let Some(cells) = shard_cells else { return };
    let shard_cells_min = spec.samples.div_ceil(JOB_SHARDS_MAX).max(1);
    if cells < shard_cells_min {
        let detail = format!("{cells} cells per shard would exceed the limit of {JOB_SHARDS_MAX} shards");
        faults.add("/shard_cells", FailureCode::OutOfRange, detail, &format!("use at least {shard_cells_min}"));
    } else if cells.min(spec.samples) > shard_cells_max {
        let detail = format!("the result of a shard with {cells} cells could exceed {inline} bytes");
        faults.add(
            "/shard_cells",
            FailureCode::TooLargeInline,
            detail,
            &format!("use at most {shard_cells_max}, or omit it"),
        );
    }
}

/// Returns an upper bound on the size of a shard's result.
pub fn result_bytes_max(spec: &Spec, cells: u64) -> u64 {
    // 64 bytes cover the summary's counts, minimum, maximum and option tags. The exact sum and the sum of squares take
    // 4 bytes per limb, plus 16 for their headers.
    let fixed = 64 + 4 * (SUM_LIMBS + SQUARE_LIMBS) as u64 + 16;
    let hist = spec.edges().map_or(0, |edges| 4 + (edges.len() as u64 + 1) * number_bytes(cells));
    let sketch = if spec.wants(Output::Quantiles) { sketch_bytes_max(&spec.model(), cells) } else { 0 };
    let tails = keep(spec).map(|k| number_bytes(k) + k.min(cells) * (8 + number_bytes(spec.samples)));
    fixed + hist + sketch + tails[0] + tails[1]
}

/// Returns an upper bound on the encoded size of the sketches of `cells` samples.
fn sketch_bytes_max(model: &Model, cells: u64) -> u64 {
    // A payoff is never negative, so it uses the bucket keys of only one sign. A sample of π has only two values.
    let keys = if model.is_payoff() { 1 } else { 2 } * u64::from(KEYS);
    let buckets = cells.min(if *model == Model::Pi { 2 } else { BUCKETS_MAX as u64 });
    // A key delta takes one byte below 128, two below 16384, and three otherwise.
    let gap_bytes = buckets + (keys / 128).min(buckets) + (keys / 16_384).min(buckets);
    // The counts sum to `cells`. In the worst case, as many as possible need an extra varint byte.
    let mut count_bytes = buckets;
    let mut samples_left = cells - buckets;
    for bits in [7, 14, 21, 28, 35] {
        let samples_per_extra_byte = (1u64 << bits) - (1u64 << (bits - 7));
        let longer_counts = (samples_left / samples_per_extra_byte).min(buckets);
        count_bytes += longer_counts;
        samples_left -= longer_counts * samples_per_extra_byte;
    }
    // Clustered values have few coarse buckets, but also have a fine sketch, whose key deltas take up to six bytes.
    let clustered_bytes = cells.min(fine_sketch::BUCKETS_MAX as u64 + fine_sketch::SPAN) * (6 + number_bytes(cells));
    32 + clustered_bytes.max(gap_bytes + count_bytes)
}

/// Returns the size of a postcard varint that can hold values up to `most`.
fn number_bytes(most: u64) -> u64 {
    u64::from(64 - most.max(1).leading_zeros()).div_ceil(7)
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
        PlanHints { shard_cells: None, cpus }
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
    fn shards_cover_the_samples_once() {
        for (samples, cells) in [(10, 3), (9, 3), (1, 1), (7, 100)] {
            let spec = spec(0.2, json!({"samples": samples}));
            let plan = plan(&spec, 0, PlanHints { shard_cells: Some(cells), cpus: 1 });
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

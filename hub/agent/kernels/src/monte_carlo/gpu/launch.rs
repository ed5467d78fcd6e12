//! Prepares one launch of a shard's program, and adds its output to the shard's statistics.

use super::Program;
use super::layout::*;
use crate::gpu::{Launch, Output};
use crate::monte_carlo::ShardRun;
use crate::monte_carlo::exact_sums::Scale;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::monte_carlo::order;

/// The most samples of one launch. More could overflow the totals.
pub const SAMPLES_MAX: u64 = 1 << 32;
/// A launch has at least this many work-groups if it has enough samples, so that all multiprocessors of a large GPU
/// finish at about the same time.
const GROUPS_MIN: u64 = 16_384;

/// A launch for a shard's next samples, with what is needed to read its output.
pub struct Batch {
    pub launch: Launch,
    samples: Range<u64>,
    scale: Scale,
}

/// The output of a launch, sorted into its parts.
pub struct Gathered {
    totals: Vec<i128>,
    extremes: Vec<f64>,
    /// The length of the longest list, including the entries that did not fit.
    pub listed_count: u64,
    pub declined: Vec<u64>,
    tail_values: Vec<f64>,
    fine_values: Vec<f64>,
    /// The index and the count of each counter that is not zero.
    counters: Vec<(usize, u64)>,
}

impl Gathered {
    /// Returns whether the output is incomplete, because a list was too short.
    pub fn has_overflowed(&self) -> bool {
        self.listed_count > LIST_ENTRIES_MAX as u64
    }
}

impl Batch {
    /// Prepares the launch for the next `count` samples of a shard. Both the first sample and `count` must be even.
    pub fn new(run: &mut ShardRun, program: &Program, scale: Scale, count: u64) -> Batch {
        let first = run.payload.first + run.done;
        assert!(first.is_multiple_of(2) && count.is_multiple_of(2), "a launch computes whole pairs of samples");
        assert!((1..=SAMPLES_MAX).contains(&count), "a launch must not overflow its totals");
        let pairs = count / 2;
        let rounds = (pairs / (GROUPS_MIN * GROUP_SIZE as u64)).clamp(1, ROUNDS_MAX);

        let mut header = [0; HEADER_WORDS];
        header[FIRST_PAIR] = first / 2;
        header[END_PAIR] = first / 2 + pairs;
        header[ROUNDS] = rounds;
        header[LIMIT] = scale.limit().to_bits();
        header[ROUNDERS..][..3].copy_from_slice(&scale.rounders().map(f64::to_bits));
        header[THRESHOLDS..][..2].copy_from_slice(&run.statistics.tails.each_ref().map(|tail| tail.threshold() as u64));
        let mut tables = Vec::from_iter(run.payload.edges.iter().flatten().map(|edge| edge.to_bits()));
        header[EDGE_COUNT] = tables.len() as u64;
        if let Some(fine_sketch) = run.statistics.fine_sketch.current() {
            let (shift, keys) = fine_sketch.keys();
            tables.extend(keys);
            header[FINE_KEY_COUNT] = fine_sketch.len() as u64;
            header[FINE_SHIFT] = shift.into();
        }
        let launch = Launch {
            source: program.source.clone(),
            parameters: [&header[..], &program.parameters].concat(),
            tables,
            groups: pairs.div_ceil(rounds * GROUP_SIZE as u64) as u32,
            output_words: if run.payload.sketch { OUTPUT_WORDS } else { SKETCH_COUNTERS } as u32,
        };
        Batch { launch, samples: first..first + count, scale }
    }

    /// Sorts the launch's output into its parts. Returns `None` if it cannot be the output of a working GPU.
    pub fn gather(&self, run: &ShardRun, output: &Output) -> Option<Gathered> {
        let mut totals = vec![0; TOTAL_COUNT];
        let mut extremes = Vec::new();
        let mut lengths = [0; 3];
        let mut lists = [const { Vec::new() }; 3];
        let mut counters = Vec::new();
        for &[index, word] in output {
            match usize::try_from(index).ok().filter(|index| *index < self.launch.output_words as usize)? {
                index @ ..DECLINED_LIST => {
                    let value = f64::from_bits(order::bits(word as i64 ^ i64::MIN));
                    match index / COPIES {
                        LARGEST => extremes.push(value),
                        LARGEST_NEGATED => extremes.push(-value),
                        total => totals[total] += i128::from(word as i64),
                    }
                }
                index @ DECLINED_LIST..HISTOGRAM_COUNTERS => {
                    let offset = index - DECLINED_LIST;
                    let list = offset / (1 + LIST_ENTRIES_MAX);
                    if offset.is_multiple_of(1 + LIST_ENTRIES_MAX) {
                        lengths[list] = word;
                    } else {
                        lists[list].push(!word);
                    }
                }
                index => counters.push((index, word)),
            }
        }
        let has_whole_lists =
            lists.iter().zip(lengths).all(|(list, length)| list.len() as u64 == length.min(LIST_ENTRIES_MAX as u64));
        let [declined, tail_values, fine_values] = lists;
        let doubles = |list: Vec<u64>| Vec::from_iter(list.into_iter().map(f64::from_bits));
        let gathered = Gathered {
            totals,
            extremes,
            listed_count: lengths.into_iter().max()?,
            declined,
            tail_values: doubles(tail_values),
            fine_values: doubles(fine_values),
            counters,
        };
        let is_valid = has_whole_lists && (gathered.has_overflowed() || self.adds_up(run, &gathered));
        if is_valid { Some(gathered) } else { None }
    }

    /// Returns whether an output accounts for each sample exactly once, in counters that exist.
    fn adds_up(&self, run: &ShardRun, gathered: &Gathered) -> bool {
        let sample_count = i128::from(self.samples.end - self.samples.start);
        let value_count = sample_count - gathered.declined.len() as i128 - gathered.totals[NAN_COUNT];
        let counted = |first: usize, length: u64| -> i128 {
            let counters =
                gathered.counters.iter().filter(|(index, _)| (first..first + length as usize).contains(index));
            counters.map(|(_, count)| i128::from(*count)).sum()
        };
        let header = &self.launch.parameters;
        let in_histogram = counted(HISTOGRAM_COUNTERS, header[EDGE_COUNT] + 1);
        let in_fine_buckets = counted(FINE_COUNTERS, header[FINE_KEY_COUNT]);
        let in_sketch = counted(SKETCH_COUNTERS, (OUTPUT_WORDS - SKETCH_COUNTERS) as u64);
        let expected = |is_wanted: bool| if is_wanted { value_count } else { 0 };
        let special_counts = &gathered.totals[NAN_COUNT..=NEGATIVE_INFINITE_COUNT];
        gathered.totals[SAMPLE_COUNT] == sample_count
            && special_counts.iter().all(|count| (0..=sample_count).contains(count))
            && gathered.declined.iter().all(|sample| self.samples.contains(sample))
            && in_histogram == expected(run.payload.edges.is_some())
            && in_sketch == expected(run.payload.sketch)
            && in_fine_buckets + gathered.fine_values.len() as i128
                == expected(run.payload.sketch && header[FINE_SHIFT] > 0)
            && counted(0, OUTPUT_WORDS as u64) == in_histogram + in_fine_buckets + in_sketch
    }

    /// Adds the launch's samples to the shard, which must not have advanced since the launch was prepared.
    pub fn add_to(&self, run: &mut ShardRun, gathered: &Gathered) {
        let Gathered { totals, .. } = gathered;
        let statistics = &mut run.statistics;
        let sums = &mut statistics.sums;
        sums.nan += totals[NAN_COUNT] as u64;
        sums.positive_infinite += totals[POSITIVE_INFINITE_COUNT] as u64;
        sums.negative_infinite += totals[NEGATIVE_INFINITE_COUNT] as u64;
        let limb_sum = |i: usize| totals[LIMB_SUMS + 2 * i] + (totals[LIMB_SUMS + 2 * i + 1] << 32);
        sums.add_limb_sums(self.scale, core::array::from_fn(limb_sum));
        for (position, digit) in (0..).zip(&totals[SUM_DIGITS..SQUARE_DIGITS]) {
            sums.add_to_sum(*digit, 32 * position);
        }
        for (position, digit) in (0..).zip(&totals[SQUARE_DIGITS..]) {
            sums.add_to_squares(*digit, 32 * position);
        }
        statistics.range.add(&gathered.extremes);

        for &(index, count) in &gathered.counters {
            if index >= SKETCH_COUNTERS {
                let were_subnormal = index >= SUBNORMAL_COUNTERS;
                let leading = index - if were_subnormal { SUBNORMAL_COUNTERS } else { SKETCH_COUNTERS };
                let sketch = statistics.sketch.as_mut().expect("the counters add up");
                sketch.add_counted(leading as u64, were_subnormal, count);
            } else if index >= FINE_COUNTERS {
                let fine_sketch = statistics.fine_sketch.current().expect("the counters add up");
                fine_sketch.add_to_bucket(index - FINE_COUNTERS, count);
            } else {
                let hist = statistics.hist.as_mut().expect("the counters add up");
                match (index - HISTOGRAM_COUNTERS).checked_sub(1) {
                    None => hist.under += count,
                    Some(bin) if bin < hist.counts.len() => hist.counts[bin] += count,
                    Some(_) => hist.over += count,
                }
            }
        }
        // New values can renumber the fine sketch's buckets, so they come after its counters.
        statistics.fine_sketch.add(&gathered.fine_values);
        statistics.add_to_tails(&run.payload, &gathered.tail_values);
        for sample in &gathered.declined {
            run.run_batch(*sample, &mut [0.0]);
        }
        run.done += self.samples.end - self.samples.start;
    }
}

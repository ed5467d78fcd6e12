//! Where things are in a launch's parameters and output. `statistics.cl` gets each of these constants as a macro.

use crate::monte_carlo::{exact_sums, sketch};
use forge_adapters::monte_carlo::{fine_sketch, hist};

macro_rules! shared {
    ($($(#[$doc:meta])* $name:ident = $value:expr;)*) => {
        $($(#[$doc])* pub const $name: usize = $value;)*

        /// The name and the value of each constant.
        pub const DEFINITIONS: &[(&str, usize)] = &[$((stringify!($name), $name)),*];
    };
}

shared! {
    GROUP_SIZE = crate::gpu::GROUP_SIZE;
    PARAMETER_WORDS = crate::gpu::PARAMETER_WORDS;
    IGNORED_BITS = sketch::IGNORED_BITS as usize;
    SUBNORMAL_SCALE = sketch::SUBNORMAL_SCALE as usize;

    // The header of the parameters.
    /// The first pair of samples, and the one after the last.
    FIRST_PAIR = 0;
    END_PAIR = 1;
    /// The number of pairs that each work-item computes, at most [`ROUNDS_MAX`].
    ROUNDS = 2;
    /// The fixed-point scale, as its limit and its three rounders.
    LIMIT = 3;
    ROUNDERS = 4;
    /// The thresholds of the lower and the upper tail.
    THRESHOLDS = 7;
    /// The tables hold this many edges of the histogram, and then `FINE_KEY_COUNT` keys of the fine sketch.
    EDGE_COUNT = 9;
    FINE_KEY_COUNT = 10;
    /// The number of bits that those keys leave out, or 0 if there is no fine sketch.
    FINE_SHIFT = 11;
    HEADER_WORDS = 12;

    // The output starts with totals. Each has this many consecutive words, so that work-items seldom update the same.
    COPIES = 32;
    /// The number of samples, including those that were handed back.
    SAMPLE_COUNT = 0;
    NAN_COUNT = 1;
    POSITIVE_INFINITE_COUNT = 2;
    NEGATIVE_INFINITE_COUNT = 3;
    /// The order keys of the largest value and of the largest negated value, with their sign bits flipped.
    LARGEST = 4;
    LARGEST_NEGATED = 5;
    /// The nine sums of limbs, each as its low 32 bits and its signed high bits.
    LIMB_SUMS = 6;
    /// The sum and the sum of squares of the values that do not fit the scale, as signed multiples of powers of 2³².
    SUM_DIGITS = LIMB_SUMS + 18;
    SQUARE_DIGITS = SUM_DIGITS + 66;
    TOTAL_COUNT = SQUARE_DIGITS + 132;

    // Lists follow. Each is a length, which counts on when the list is full, and the inverted bits of its entries.
    LIST_ENTRIES_MAX = 1 << 17;
    /// The indexes of the samples that the CPU has to compute.
    DECLINED_LIST = TOTAL_COUNT * COPIES;
    /// The values beyond the threshold of a tail.
    TAIL_LIST = DECLINED_LIST + 1 + LIST_ENTRIES_MAX;
    /// The values for which the fine sketch has no bucket yet.
    FINE_LIST = TAIL_LIST + 1 + LIST_ENTRIES_MAX;

    // Counters of values come last.
    /// One counter for each number of edges that a value can reach, from none to all.
    HISTOGRAM_COUNTERS = FINE_LIST + 1 + LIST_ENTRIES_MAX;
    FINE_COUNTERS = HISTOGRAM_COUNTERS + hist::EDGES_MAX + 1;
    /// One counter for each combination of leading bits, and the same again for scaled subnormal values.
    SKETCH_COUNTERS = FINE_COUNTERS + fine_sketch::BUCKETS_MAX;
    SUBNORMAL_COUNTERS = SKETCH_COUNTERS + (1 << (64 - IGNORED_BITS));
    OUTPUT_WORDS = SUBNORMAL_COUNTERS + (1 << (64 - IGNORED_BITS));
}

/// The most pairs of samples whose limbs a work-item can sum without overflow.
pub const ROUNDS_MAX: u64 = exact_sums::FIXED_POINT_VALUES_MAX as u64 / 2;

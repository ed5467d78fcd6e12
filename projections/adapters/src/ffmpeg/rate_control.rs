//! Bitrate targets and caps that hold for a whole video, although its segments are encoded independently.

use super::outline::Outline;
use super::spec::Args;
use alloc::vec::Vec;

/// In a two-pass encode, the first pass encodes each segment at these constant rate factors (`crf`), to measure how its
/// size depends on quality. They are percentages of the codec's highest `crf`.
pub const TRIAL_CRF_PERCENTS: [u64; 3] = [100, 55, 15];
/// The lowest bitrate, in bits per second. Encoders take whole kbit/s.
pub const BITRATE_MIN: u32 = 2_000;
/// Maximum bitrate, in bits per second.
pub const BITRATE_MAX: u32 = 2_000_000_000;

/// The size in bytes of a video segment at each of the three quality settings that the first pass tries
/// ([`TRIAL_CRF_PERCENTS`]).
pub type TrialSizes = [u64; 3];

/// Divides `budget` bytes among the segments of a video so that all have about the same quality. Each segment is given
/// as its sizes in three trial encodes, and a cap that it must not exceed.
///
/// Sizes are interpolated linearly between the trials, and extrapolated in proportion beyond them. So a still scene
/// gets no more than it can use, and what a capped segment cannot take goes to the others.
///
/// # Examples
/// ```
/// use forge_adapters::ffmpeg::rate_control::allocate;
///
/// let still = [10, 10, 10];
/// let busy = [20, 500, 5000];
/// assert_eq!(allocate(2000, &[(still, u64::MAX), (busy, u64::MAX), (busy, 600)]), [10, 1390, 600]);
/// ```
pub fn allocate(budget: u64, segments: &[(TrialSizes, u64)]) -> Vec<u64> {
    /// The search uses a fine scale of quality levels. This is the number of levels from one trial encode to the next.
    const STEP: u64 = 1 << 32;
    let size_at = |level: u64, ([low, middle, high], cap): (TrialSizes, u64)| {
        // The levels run through five sizes: zero, the three trials, and a far extrapolation. `max` keeps them
        // ascending even if a trial at a higher quality came out smaller.
        let high = high.max(middle).max(low);
        let sizes = [0, low, middle.max(low), high, high.saturating_mul(1000)];
        let interval = (level / STEP) as usize;
        let increase = u128::from(sizes[interval + 1] - sizes[interval]) * u128::from(level % STEP) / u128::from(STEP);
        (sizes[interval] + increase as u64).min(cap)
    };
    let sizes_at = |level| segments.iter().map(move |segment| size_at(level, *segment));

    // Find the highest level that fits the budget by binary search.
    let mut level = 0;
    for bit in (0..(4 * STEP).ilog2()).rev() {
        let higher = level | (1 << bit);
        if sizes_at(higher).fold(0, u64::saturating_add) <= budget {
            level = higher;
        }
    }
    sizes_at(level).collect()
}

/// The decoder buffer model (video buffering verifier, VBV) that limits each segment's peak bitrate. It is part of the
/// codec's headers, so it must be the same for all segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Buffer {
    /// The rate at which the buffer fills, in bits per second.
    pub rate: u32,
    pub bits: u32,
    pub initial_bits: u32,
}

impl Buffer {
    /// Returns a buffer that keeps the joined video within `maxrate` and `bufsize`, if those are set.
    ///
    /// Each segment is encoded on its own, as if the decoder's buffer started with `initial_bits`. The previous segment
    /// may really have left it empty. To make up for that, the rate is lowered by enough to repay those bits within
    /// one segment, and the buffer's size by enough to hold them.
    pub fn of(args: &Args, outline: &Outline) -> Option<Buffer> {
        let rate = args.maxrate?;
        let bits = args.bufsize?;
        // The last segment is left out, because none follows it. A single segment has nothing to repay.
        let Some(shortest_us) = outline.segment_us.iter().rev().skip(1).min().map(|us| u128::from(*us)) else {
            return Some(Buffer { rate, bits, initial_bits: bits / 4 * 3 });
        };
        // Start with at most a third of the buffer, and with no more than 5% of the rate can repay.
        let initial_bits = u128::from(bits / 3).min(u128::from(rate / 20) * shortest_us / 1_000_000);
        let repayment_rate = initial_bits * 1_000_000 / shortest_us;
        Some(Buffer {
            rate: rate - repayment_rate as u32,
            bits: bits - initial_bits as u32,
            initial_bits: initial_bits as u32,
        })
    }
}

/// Returns the size in bytes of `duration_us` of video at `bitrate` bits per second.
pub fn bytes_at(bitrate: u32, duration_us: u64) -> u64 {
    (u128::from(bitrate) * u128::from(duration_us) / 8_000_000) as u64
}

/// Returns the bitrate at which `duration_us` of video takes `bytes`, clamped to the range that encoders accept.
pub fn bitrate_of(bytes: u64, duration_us: u64) -> u32 {
    (u128::from(bytes) * 8_000_000 / u128::from(duration_us)).clamp(BITRATE_MIN.into(), BITRATE_MAX.into()) as u32
}

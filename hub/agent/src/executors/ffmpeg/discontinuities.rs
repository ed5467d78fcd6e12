//! Detects and removes timestamp discontinuities, which are common in broadcasts and concatenated recordings.
//!
//! ffmpeg removes a discontinuity by shifting all later packets, by an amount that depends on which streams it reads.
//! To get the same shift everywhere, every shard first remuxes the same streams into a continuous file.

use super::tool::{self, INPUT, INPUT_GUARDS, Meter, QUIET_FLAGS};
use crate::runner::Scratch;
use forge_kernels::host::{Host, Stop};

/// Forward jump in seconds that counts as a discontinuity. Matches ffmpeg's `dts_delta_threshold`.
const AHEAD_S: f64 = 10.0;
/// Backward jump in seconds that counts as a discontinuity.
const BACK_S: f64 = 0.1;

/// Whether ffmpeg corrects discontinuities in this container, which it does for MPEG-TS and MPEG-PS.
pub fn can_jump(demuxer: &str) -> bool {
    demuxer.starts_with("mpeg")
}

/// Takes each packet's `(DTS, PTS)` in seconds and returns the number of discontinuities and the offset of the first.
pub fn find_jumps(times: impl Iterator<Item = (f64, f64)>) -> (u32, f64) {
    let (mut count, mut first) = (0, 0.0);
    let mut before: Option<(f64, f64)> = None;
    for (time, shown) in times {
        let (start, last) = before.unwrap_or((time, time));
        // A PTS far from its DTS is corrupt.
        if time - last > AHEAD_S || last - time > BACK_S || (shown - time).abs() > AHEAD_S {
            first = if count == 0 { last - start } else { first };
            count += 1;
        }
        before = Some((start, time));
    }
    (count, first)
}

/// Replaces the source with a copy of `streams` whose timestamps are continuous and start at 0.
///
/// # Errors
/// Fails with `unsupported-input` if a stream cannot be copied.
pub fn remux(streams: &[u32], scratch: &Scratch, host: &mut dyn Host) -> Result<(), Stop> {
    if streams.is_empty() {
        return Ok(());
    }
    let streams: String = streams.iter().map(|stream| format!(" -map 0:{stream}")).collect();
    let args = format!(
        "{QUIET_FLAGS} {INPUT_GUARDS} -fflags +genpts -i file:{INPUT} {streams} -c copy \
        -bsf setts=pts=if(gt(abs(PTS-DTS)*TB\\,{AHEAD_S})\\,DTS\\,PTS) -map_metadata -1 -fflags +bitexact -f nut copy"
    );
    tool::ffmpeg(&args, scratch, Meter::NONE, host)?.map_err(|c| c.into_stop("unsupported-input"))?;
    scratch.rename("copy", INPUT)
}

#[cfg(test)]
mod tests {

    #[test]
    fn large_forward_jumps_and_backward_jumps_are_discontinuities() {
        let jumps = |times: &[f64]| super::find_jumps(times.iter().map(|time| (*time, *time)));
        assert_eq!(jumps(&[0.0, 0.04, 9.0, 8.95, 18.9]), (0, 0.0));
        assert_eq!(jumps(&[1.5, 2.5, 1.5, 2.5, 3600.0]), (2, 1.0));
        assert_eq!(jumps(&[]), (0, 0.0));
        assert_eq!(super::find_jumps([(1.0, 1.1), (2.0, 95.0), (3.0, 3.1)].into_iter()), (1, 0.0));
    }
}

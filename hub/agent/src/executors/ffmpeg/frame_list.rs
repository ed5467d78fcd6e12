//! Parses the output of ffmpeg's `framemd5` and `framecrc` muxers, which write one line per frame.

use super::timestamps::seconds;
use forge_event::digest::unhex;
use std::io::BufRead;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameLine {
    /// In the stream's time base.
    pub pts: i64,
    pub duration: u64,
    pub bytes: u64,
    /// Zero in `framecrc` output.
    pub md5: [u8; 16],
}

/// The frames of one stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FrameList {
    /// `(numerator, denominator)`, or `(0, 0)` if there was no stream.
    pub time_base: (u32, u32),
    pub lines: Vec<FrameLine>,
}

/// The start and gaps of an audio track, in seconds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct AudioSpan {
    pub start: f64,
    /// Number of gaps above the threshold.
    pub gaps: u32,
    pub first_gap: f64,
}

/// Streams through an audio frame list, counting gaps longer than `pause` seconds. Returns `None` if it is empty.
pub fn span(list: impl BufRead, pause: f64) -> Option<AudioSpan> {
    let mut span: Option<AudioSpan> = None;
    let (mut time_base, mut end) = ((0, 0), 0.0);
    for line in list.lines().map_while(Result::ok) {
        let listing = read(&line)?;
        if listing.time_base != (0, 0) {
            time_base = listing.time_base;
        }
        for line in listing.lines {
            let start = seconds(line.pts, time_base);
            let span = span.get_or_insert(AudioSpan { start, gaps: 0, first_gap: 0.0 });
            if start - end > pause && start > span.start {
                span.first_gap = if span.gaps == 0 { end } else { span.first_gap };
                span.gaps += 1;
            }
            end = seconds(line.pts.saturating_add_unsigned(line.duration), time_base);
        }
    }
    span
}

/// Parses a frame list, or returns `None` if it is malformed.
pub fn read(text: &str) -> Option<FrameList> {
    let mut listing = FrameList::default();
    for line in text.lines() {
        if let Some(comment) = line.strip_prefix('#') {
            if let Some(scale) = comment.strip_prefix("tb 0: ") {
                let (num, den) = scale.split_once('/')?;
                listing.time_base = (num.trim().parse().ok()?, den.trim().parse().ok()?);
            }
            continue;
        }
        let mut fields = line.split(',').map(str::trim);
        let (_, _) = (fields.next()?, fields.next()?);
        let (pts, duration, bytes) = (fields.next()?, fields.next()?, fields.next()?);
        listing.lines.push(FrameLine {
            pts: pts.parse().ok()?,
            duration: duration.parse().ok()?,
            bytes: bytes.parse().ok()?,
            md5: unhex(fields.next()?).unwrap_or_default(),
        });
    }
    Some(listing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_list_is_parsed() {
        let text = "#format: frame checksums\n#tb 0: 1/30000\n#dimensions 0: 160x120\n\
            0,          0,       -512,     1001,    28800, b9976a5ae935f148f107deaa7f8e92c3\n";
        let listing = read(text).expect("a list");
        assert_eq!(listing.time_base, (1, 30000));
        let line = listing.lines[0];
        assert_eq!((line.pts, line.duration, line.bytes, line.md5[0]), (-512, 1001, 28800, 0xb9));
    }

    #[test]
    fn audio_gaps_are_found() {
        let text = "#tb 0: 1/10\n0, 5, 5, 2, 4, 0x0\n0, 7, 7, 2, 4, 0x0\n0, 12, 12, 2, 4, 0x0\n0, 30, 30, 2, 4, 0x0\n";
        assert_eq!(span(text.as_bytes(), 0.2), Some(AudioSpan { start: 0.5, gaps: 2, first_gap: 0.9 }));
        assert_eq!(span("#tb 0: 1/10\n".as_bytes(), 0.2), None);
    }

    #[test]
    fn invalid_lists_are_rejected() {
        assert_eq!(read("0, 1, N/A, 1, 1, 00"), None);
        assert_eq!(read("what"), None);
    }
}

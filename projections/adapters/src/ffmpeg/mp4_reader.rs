//! Parses MP4 and MOV boxes. Never panics on malformed input.
//!
//! The `mp4-atom` crate is not an option: it requires `std`, and we need to copy sample entries verbatim.
//!
//! Source: ISO/IEC 14496-12; QuickTime File Format.

/// Reads big-endian fields from the front of a slice.
pub struct ByteReader<'a>(pub &'a [u8]);

impl<'a> ByteReader<'a> {
    pub fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.bytes(4).map(|b| u32::from_be_bytes([b[0], b[1], b[2], b[3]]))
    }

    pub fn u64(&mut self) -> Option<u64> {
        Some(u64::from(self.u32()?) << 32 | u64::from(self.u32()?))
    }

    /// Reads a field that is 64 bits wide in version 1 of a box and 32 bits wide in version 0.
    pub fn u64_or_u32(&mut self, version: u8) -> Option<u64> {
        if version == 1 { self.u64() } else { self.u32().map(u64::from) }
    }
}

/// Iterates over the type and body of each box in `bytes`, stopping at the first truncated box.
pub fn children(bytes: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = ByteReader(bytes);
    core::iter::from_fn(move || {
        let size = rest.u32()?;
        let name = rest.bytes(4)?;
        let body = match size {
            0 => rest.0.len(),
            1 => usize::try_from(rest.u64()?.checked_sub(16)?).ok()?,
            size => (size as usize).checked_sub(8)?,
        };
        Some((name, rest.bytes(body)?))
    })
}

pub fn child<'a>(bytes: &'a [u8], name: &[u8; 4]) -> Option<&'a [u8]> {
    children(bytes).find(|(n, _)| n == name).map(|(_, body)| body)
}

/// Splits a full box into its version and the bytes after its flags.
pub fn full(body: &[u8]) -> Option<(u8, ByteReader<'_>)> {
    let mut fields = ByteReader(body);
    let version = fields.bytes(4)?[0];
    Some((version, fields))
}

/// Whether a `moov` box describes any video.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VideoPresence {
    /// There is no video track.
    NoTrack,
    /// The video tracks have empty sample tables. The file may still be fragmented.
    NoSample,
    /// There may be video; only a demuxer can tell for sure.
    Some,
}

impl VideoPresence {
    /// Inspects a complete `moov` box, including its header.
    pub fn of(moov: &[u8]) -> VideoPresence {
        let Some(moov) = child(moov, b"moov").filter(|moov| child(moov, b"cmov").is_none()) else {
            return VideoPresence::Some;
        };
        let media = children(moov).filter(|(name, _)| name == b"trak").filter_map(|(_, trak)| child(trak, b"mdia"));
        let mut found = VideoPresence::NoTrack;
        for mdia in media.filter(|mdia| child(mdia, b"hdlr").and_then(|hdlr| hdlr.get(8..12)) == Some(b"vide")) {
            let stbl = child(mdia, b"minf").and_then(|minf| child(minf, b"stbl"));
            let sizes = stbl.and_then(|stbl| child(stbl, b"stsz").or_else(|| child(stbl, b"stz2")));
            // The sample count follows the version, the flags and the default sample size.
            if sizes.and_then(|sizes| sizes.get(8..12)) != Some(&[0; 4]) {
                return VideoPresence::Some;
            }
            found = VideoPresence::NoSample;
        }
        found
    }
}

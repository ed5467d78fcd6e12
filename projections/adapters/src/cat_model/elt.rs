//! The event loss table (ELT) and its binary and CSV encodings.

use super::formats::TrackBlob;
use super::tracks::ID_BYTES;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::csv;
use forge_spec::json::write;

/// Size of an encoded row.
pub const ROW_BYTES: usize = 36;
/// The CSV header line.
pub const HEADER: &str = "track,member,loss,loss_bits,max_wind,max_wind_bits,points_hit,rate,ground_up_loss,storm_id\n";

/// One row of the event loss table: the losses that a single simulated storm causes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Row {
    /// Index of the track in the input file.
    pub track: u32,
    /// 0 for the historical track; 1 and up for its perturbed ensemble members.
    pub member: u32,
    /// Gross loss, after deductibles and limits, in the currency of the exposure.
    pub loss: f64,
    /// Ground-up loss, before deductibles and limits.
    pub ground_up: f64,
    /// Maximum wind speed over all exposure points, in m/s.
    pub max_wind: f64,
    /// Number of exposure points where the wind reaches the threshold.
    pub points_hit: u32,
}

impl Row {
    /// Encodes the fields in order, little-endian.
    pub fn encode(&self) -> [u8; ROW_BYTES] {
        let mut bytes = [0; ROW_BYTES];
        bytes[..4].copy_from_slice(&self.track.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.member.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.loss.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.ground_up.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.max_wind.to_le_bytes());
        bytes[32..].copy_from_slice(&self.points_hit.to_le_bytes());
        bytes
    }

    /// Decodes the fixed-size binary form.
    pub fn decode(bytes: &[u8; ROW_BYTES]) -> Row {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let [loss, ground_up, max_wind] = floats(&bytes[8..32]);
        Row { track: word(0), member: word(4), loss, ground_up, max_wind, points_hit: word(32) }
    }

    /// Appends the row as a CSV line, given the event's annual rate and storm ID.
    pub fn csv(&self, rate: f64, id: &str, out: &mut String) {
        let Row { track, member, loss, ground_up, max_wind, points_hit } = self;
        write(out, format_args!("{track},{member},{loss:?},0x{:016x},", loss.to_bits()));
        write(out, format_args!("{max_wind:?},0x{:016x},{points_hit},{rate:?},{ground_up:?},", max_wind.to_bits()));
        out.push_str(&csv::cell(id));
        out.push('\n');
    }
}

/// Reads the storm IDs of a range of tracks.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn storm_ids(blobs: &dyn Blobs, tracks: &TrackBlob, range: Range<u32>) -> Result<Vec<String>, Fault> {
    let mut ids = alloc::vec![[0; ID_BYTES]; range.len()];
    blobs.read(&tracks.blob, tracks.ids_start() + u64::from(range.start) * ID_BYTES as u64, ids.as_flattened_mut())?;
    Ok(ids.iter().map(|id| String::from_utf8_lossy(id.trim_ascii_end()).into()).collect())
}

/// Decodes the rows of a blob.
pub fn rows(bytes: &[u8]) -> Vec<Row> {
    bytes.as_chunks::<ROW_BYTES>().0.iter().map(Row::decode).collect()
}

/// Reads the first `count` records of a blob in pieces, so that memory does not grow with the blob.
pub fn pieces<const BYTES: usize>(
    blobs: &dyn Blobs,
    digest: Digest,
    count: u64,
) -> impl Iterator<Item = Result<Vec<[u8; BYTES]>, Fault>> {
    pieces_from(blobs, digest, 0, count)
}

/// Like [`pieces`], for records that start at the offset `start`.
pub fn pieces_from<const BYTES: usize>(
    blobs: &dyn Blobs,
    digest: Digest,
    start: u64,
    count: u64,
) -> impl Iterator<Item = Result<Vec<[u8; BYTES]>, Fault>> {
    const PIECE_RECORDS: u64 = 8192;
    (0..count).step_by(PIECE_RECORDS as usize).map(move |first| {
        let mut records = alloc::vec![[0; BYTES]; (count - first).min(PIECE_RECORDS) as usize];
        blobs.read(&digest, start + first * BYTES as u64, records.as_flattened_mut())?;
        Ok(records)
    })
}

/// Decodes `N` little-endian floats.
pub fn floats<const N: usize>(bytes: &[u8]) -> [f64; N] {
    let mut floats = [0.0; N];
    for (float, bytes) in floats.iter_mut().zip(bytes.as_chunks::<8>().0) {
        *float = f64::from_le_bytes(*bytes);
    }
    floats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_round_trips_and_csv_includes_exact_bits() {
        let row = Row { track: 3, member: 9, loss: 528.5, ground_up: 600.0, max_wind: 70.25, points_hit: 50 };
        assert_eq!(rows(&row.encode()), [row]);
        let mut line = String::new();
        row.csv(0.25, "AL041992", &mut line);
        assert_eq!(line, "3,9,528.5,0x4080840000000000,70.25,0x4051900000000000,50,0.25,600.0,AL041992\n");
    }
}

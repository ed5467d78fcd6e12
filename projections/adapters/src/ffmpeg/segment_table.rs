//! The lengths of a job's segments. There can be millions, so they are a blob, and the plan has only a total per shard.

use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

const ROW_BYTES: usize = size_of::<u32>();

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SegmentTable {
    /// The frame count of each segment, as little-endian `u32`.
    pub blob: Digest,
    pub count: u32,
    /// Segments per group. One shard encodes a group.
    pub group_len: u32,
    /// The frame count of each group.
    pub group_frames: Vec<u32>,
}

/// The rows of a [`SegmentTable`] that belong to one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SegmentRows {
    blob: Digest,
    rows: Range<u32>,
}

impl SegmentTable {
    /// Stores the frame counts of all segments.
    ///
    /// # Errors
    /// If the blob cannot be stored.
    pub fn store(segments: &[u32], group_len: u32, blobs: &dyn Blobs) -> Result<SegmentTable, Fault> {
        let groups = || segments.chunks(group_len as usize);
        let encode = |group: &[u32]| Ok(group.iter().flat_map(|frames| frames.to_le_bytes()).collect());
        let (blob, _) = blobs.put(&mut groups().map(encode))?;
        let group_frames = groups().map(|group| group.iter().sum()).collect();
        Ok(SegmentTable { blob, count: segments.len() as u32, group_len, group_frames })
    }

    /// Returns the number of frames in the groups before `group`.
    pub fn first_frame(&self, group: usize) -> u32 {
        self.group_frames[..group].iter().sum()
    }

    pub fn frame_count(&self) -> u32 {
        self.first_frame(self.group_frames.len())
    }

    /// Returns the rows of a group.
    ///
    /// # Panics
    /// If there is no such group.
    pub fn rows(&self, group: usize) -> SegmentRows {
        assert!(group < self.group_frames.len(), "shard index out of range");
        let first = group as u32 * self.group_len;
        SegmentRows { blob: self.blob, rows: first..self.count.min(first + self.group_len) }
    }
}

impl SegmentRows {
    /// Reads the frame count of each segment.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn read(&self, blobs: &dyn Blobs) -> Result<Vec<u32>, Fault> {
        let mut bytes = alloc::vec![0; self.rows.len() * ROW_BYTES];
        blobs.read(&self.blob, u64::from(self.rows.start) * ROW_BYTES as u64, &mut bytes)?;
        Ok(bytes.as_chunks().0.iter().map(|row| u32::from_le_bytes(*row)).collect())
    }
}

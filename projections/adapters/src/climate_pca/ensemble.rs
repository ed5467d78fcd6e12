//! Describes how each member's values are stored, so that agents do not need to parse file headers.

use super::blob_reader::BlobReader;
use super::gram::Basis;
use crate::number::Number;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_projections::adapter::Fault;
use serde::{Deserialize, Serialize};

/// Decoding rules derived from a NetCDF variable's attributes.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct ValueRules {
    /// Stored values outside this range are missing.
    pub valid: Option<(f64, f64)>,
    /// Whether to multiply by `scale_factor` in single precision.
    pub single_product: bool,
    /// Whether to add `add_offset` in single precision.
    pub single_sum: bool,
}

/// The storage layout of one member.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Member {
    pub blob: Digest,
    pub samples: u64,
    /// Byte offset of the first sample.
    pub first: u64,
    /// Bytes from one sample to the next.
    pub stride: u64,
    pub number: Number,
    /// `scale_factor` and `add_offset`. Unpacking rounds after both the multiplication and the addition.
    pub packing: Option<(f64, f64)>,
    /// Stored values that denote missing data, in addition to NaN.
    pub missing: Vec<f64>,
    /// If false, only NaN is missing data. Fill values then read as infinity, which fails the job.
    pub fill_is_missing: bool,
    pub rules: ValueRules,
}

impl Member {
    /// Reads `points` of one sample into `out`, with NaN for missing values. `bytes` is a scratch buffer.
    ///
    /// # Errors
    /// See [`BlobReader::read`].
    pub fn read<S: BlobReader>(
        &self,
        reader: &mut S,
        sample: u64,
        points: Range<u64>,
        bytes: &mut Vec<u8>,
        out: &mut [f64],
    ) -> Result<(), S::Error> {
        let first = self.first + sample * self.stride + points.start * self.number.bytes();
        bytes.resize(((points.end - points.start) * self.number.bytes()) as usize, 0);
        reader.read(&self.blob, first, bytes)?;
        self.number.decode(bytes, out);
        let marked = if self.fill_is_missing { f64::NAN } else { f64::INFINITY };
        // Adding −0 is the identity, even for −0.
        let (scale, offset) = self.packing.unwrap_or((1.0, -0.0));
        let ValueRules { valid, single_product, single_sum } = self.rules;
        let (low, high) = valid.unwrap_or((f64::NEG_INFINITY, f64::INFINITY));
        let round = |value: f64, single: bool| if single { f64::from(value as f32) } else { value };
        for stored in out.iter_mut() {
            let missing = *stored < low || *stored > high || self.missing.contains(stored);
            let value = round(round(*stored * scale, single_product) + offset, single_sum);
            *stored = if missing { marked } else { value };
        }
        Ok(())
    }
}

/// The members and their shared grid.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Ensemble {
    pub members: Vec<Member>,
    /// Shape of one sample, in row-major order.
    pub space: Vec<u64>,
    /// Whether each member is centered on its own mean.
    pub center_member: bool,
}

impl Ensemble {
    /// Total number of samples across members.
    pub fn samples(&self) -> u64 {
        self.members.iter().map(|m| m.samples).sum()
    }

    /// Number of grid points, including masked ones.
    pub fn points(&self) -> u64 {
        self.space.iter().product()
    }

    /// Returns the length of the axis that matrix entries sum over, and the length of the other axis.
    pub fn axes(&self, basis: Basis) -> (u64, u64) {
        match basis {
            Basis::Samples => (self.points(), self.samples()),
            Basis::Points => (self.samples(), self.points()),
        }
    }

    /// Number of means per grid point: one, or one per member.
    pub fn means_per_point(&self) -> usize {
        if self.center_member { self.members.len() } else { 1 }
    }

    /// Maps an ensemble-wide sample index to a member and a sample index within it.
    ///
    /// # Panics
    /// Panics if `sample` is out of range.
    pub fn locate(&self, sample: u64) -> (usize, u64) {
        let mut left = sample;
        for (i, member) in self.members.iter().enumerate() {
            if left < member.samples {
                return (i, left);
            }
            left -= member.samples;
        }
        panic!("sample {sample} is out of range");
    }

    /// The blob of each member.
    pub fn blobs_in_order(&self) -> Vec<Digest> {
        self.members.iter().map(|member| member.blob).collect()
    }

    /// Returns the blobs that contain these samples, sorted.
    pub fn blobs(&self, samples: &[Range<u64>]) -> Vec<Digest> {
        let mut blobs = Vec::new();
        let mut first = 0;
        for member in &self.members {
            let end = first + member.samples;
            if samples.iter().any(|range| range.start < end && first < range.end) {
                blobs.push(member.blob);
            }
            first = end;
        }
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }

    /// Returns `points` of one sample, with NaN for missing values.
    ///
    /// # Errors
    /// See [`BlobReader::read`].
    pub fn row<S: BlobReader>(&self, reader: &mut S, sample: u64, points: Range<u64>) -> Result<Vec<f64>, S::Error> {
        let (member, local) = self.locate(sample);
        let mut out = vec![0.0; (points.end - points.start) as usize];
        self.members[member].read(reader, local, points, &mut Vec::new(), &mut out)?;
        Ok(out)
    }
}

/// Why a value is invalid.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum InvalidKind {
    Infinite,
    /// Exceeds [`VALUE_MAX`] in magnitude.
    TooLarge,
    /// Missing in some samples but not all. Only an error in `strict` jobs, and never reported by a shard.
    MaskDiffers,
}

/// Maximum magnitude of an input value, chosen so that squared sums of squares stay finite.
pub const VALUE_MAX: f64 = 1e60;

/// The location of an invalid value. Ordered by sample, then by point.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct InvalidValue {
    /// Ensemble-wide sample index.
    pub sample: u64,
    pub point: u64,
    pub kind: InvalidKind,
}

impl InvalidKind {
    /// Classifies a value, returning `None` if it is valid or NaN.
    pub fn of(value: f64) -> Option<InvalidKind> {
        if value.is_infinite() {
            Some(InvalidKind::Infinite)
        } else if value.abs() > VALUE_MAX {
            Some(InvalidKind::TooLarge)
        } else {
            None
        }
    }
}

impl InvalidValue {
    /// Formats the location as a member, a sample and grid indices.
    pub fn position(&self, ensemble: &Ensemble) -> String {
        let (member, sample) = ensemble.locate(self.sample);
        let space = &ensemble.space;
        let along = |axis: usize| self.point / space[axis + 1..].iter().product::<u64>() % space[axis];
        let point: Vec<u64> = (0..space.len()).map(along).collect();
        format!("member {member}, sample {sample}, grid point {point:?}")
    }

    /// Builds the error to report.
    pub fn fault(&self, ensemble: &Ensemble) -> Fault {
        let index = self.position(ensemble);
        let (code, what) = match self.kind {
            InvalidKind::Infinite => {
                ("infinite-value", "is infinite or a fill value; to mask NetCDF fill values, set `mask` to `fill`")
            }
            InvalidKind::TooLarge => {
                ("value-too-large", "exceeds 1e60 in magnitude; it may be an undeclared fill value")
            }
            InvalidKind::MaskDiffers => {
                ("mask-differs", "is missing, but present in other samples; `strict` requires a constant mask")
            }
        };
        Fault::new(code, format!("{index} {what}"))
    }
}

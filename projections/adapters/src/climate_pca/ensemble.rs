//! Describes where and how the values of each member are stored, so that agents need not parse file headers.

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

/// Rarely used decoding rules from a variable's attributes. Plans contain them only if some member has any.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct ValueRules {
    /// Stored numbers outside this range are missing.
    pub valid: Option<(f64, f64)>,
    /// Round the product with `scale_factor` to single precision.
    pub single_product: bool,
    /// Round the sum with `add_offset` to single precision.
    pub single_sum: bool,
}

/// Storage of one member.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Member {
    pub blob: Digest,
    pub samples: u64,
    /// Offset of the first sample. Units: bytes.
    pub first: u64,
    /// Distance between samples. Units: bytes.
    pub stride: u64,
    pub number: Number,
    /// `scale_factor` and `add_offset`: value = RN(RN(stored · scale) + offset).
    pub packing: Option<(f64, f64)>,
    /// Stored numbers that mark missing values, in addition to NaN.
    pub missing: Vec<f64>,
    /// If false, the job accepts only NaN as missing; numbers in `missing` are then read as infinite, which is
    /// invalid.
    pub fill_is_missing: bool,
    /// Encoded after the plan, only if some member has rules.
    #[serde(skip)]
    pub rules: ValueRules,
}

impl Member {
    /// Values of `points` in one sample; NaN where missing. `bytes` is a reusable buffer.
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
        // Neutral values that preserve even −0.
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

/// All members, and their common shape.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Ensemble {
    pub members: Vec<Member>,
    /// Lengths of a sample's axes; the last one varies fastest.
    pub space: Vec<u64>,
    /// Whether each member has its own mean.
    pub center_member: bool,
}

impl Ensemble {
    /// Number of samples of all members.
    pub fn samples(&self) -> u64 {
        self.members.iter().map(|m| m.samples).sum()
    }

    /// Number of points of a sample, including masked ones.
    pub fn points(&self) -> u64 {
        self.space.iter().product()
    }

    /// Length of the axis that matrix entries are sums over, and of the other one.
    pub fn axes(&self, basis: Basis) -> (u64, u64) {
        match basis {
            Basis::Samples => (self.points(), self.samples()),
            Basis::Points => (self.samples(), self.points()),
        }
    }

    /// Number of means of each point: one, or one per member.
    pub fn means_per_point(&self) -> usize {
        if self.center_member { self.members.len() } else { 1 }
    }

    /// Member, and sample within it, of a sample numbered through all members.
    ///
    /// # Panics
    /// If there are fewer samples.
    pub fn locate(&self, sample: u64) -> (usize, u64) {
        let mut left = sample;
        for (i, member) in self.members.iter().enumerate() {
            if left < member.samples {
                return (i, left);
            }
            left -= member.samples;
        }
        panic!("sample {sample} is past the last one");
    }

    /// The blob of each member.
    pub fn blobs_in_order(&self) -> Vec<Digest> {
        self.members.iter().map(|member| member.blob).collect()
    }

    /// Blobs that contain these samples, ascending.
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

    /// Values of `points` in one sample; NaN where missing.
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
    /// Beyond [`VALUE_MAX`].
    TooLarge,
    /// Missing here but not in all samples. Invalid only if the job is `strict`; never reported by a shard.
    MaskDiffers,
}

/// Largest magnitude for which squares of sums of squares stay finite.
pub const VALUE_MAX: f64 = 1e60;

/// An invalid value, ordered by sample and then by point.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct InvalidValue {
    /// Numbered through all members.
    pub sample: u64,
    pub point: u64,
    pub kind: InvalidKind,
}

impl InvalidKind {
    /// Checks a value that is not missing.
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
    /// Position in terms of the member.
    pub fn position(&self, ensemble: &Ensemble) -> String {
        let (member, sample) = ensemble.locate(self.sample);
        let space = &ensemble.space;
        let along = |axis: usize| self.point / space[axis + 1..].iter().product::<u64>() % space[axis];
        let point: Vec<u64> = (0..space.len()).map(along).collect();
        format!("member {member}, sample {sample}, point {point:?}")
    }

    /// Code and explanation.
    pub fn fault(&self, ensemble: &Ensemble) -> Fault {
        let place = self.position(ensemble);
        let (code, what) = match self.kind {
            InvalidKind::Infinite => {
                ("infinite-value", "is infinite, or a fill value that mask \"nan\" would take for data")
            }
            InvalidKind::TooLarge => ("value-too-large", "is beyond 1e60 in size: is it a fill value?"),
            InvalidKind::MaskDiffers => {
                ("mask-differs", "is missing, but not in every sample; without `strict` such a point is left out")
            }
        };
        Fault::new(code, format!("{place} {what}"))
    }
}

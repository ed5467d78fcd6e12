//! The *design* of a job, which tells agents how to get Y, the matrix of weighted anomalies, from the input files.
//!
//! Every shard loads the design, so it leaves out what only some of them need. Each file's [`Storage`]
//! precedes it in the same blob.

use super::catalog::Span;
use super::describe::Inputs;
use super::grid::PointOrder;
use super::means::bits_of;
use super::spec::{Mask, Spec};
use super::stage::Size;
use super::storage::Storage;
use super::trailer;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_spec::encoding::encode;
use serde::{Deserialize, Serialize};

/// An input file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct File {
    pub blob: Digest,
    /// The samples that the file holds.
    pub samples: Range<u64>,
    /// The index of the order of its points, in [`Design::orders`].
    pub order: usize,
    /// Where its [`Storage`] is in the design's blob.
    storage: Range<u64>,
}

/// How to get Y from the input files.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Design {
    pub size: Size,
    pub mask: Mask,
    /// The manifest of input files. It is read only to name a file in an error.
    pub manifest: Option<Digest>,
    pub files: Vec<File>,
    /// The first order is that of the first file, whose grid the outputs use.
    pub orders: Vec<PointOrder>,
    pub spans: Vec<Span>,
    /// For each sample, the index of the group of samples whose mean is subtracted from it, such as all Januaries.
    pub groups: Vec<u32>,
    /// If trends are removed, the time of each sample minus the mean time of its group.
    trend_times: Vec<f64>,
    /// The weights of the points in canonical order, as runs. Each has the point at which it ends, and the weight's bits.
    weights: Vec<(u64, u64)>,
}

fn malformed() -> Fault {
    Fault::new(FailureCode::BlobUnreadable, "the job's stored description of its input files is malformed")
}

impl Design {
    /// Stores the design for these inputs. Returns its digest, and the memory that it takes once it is loaded.
    ///
    /// # Errors
    /// If the blob cannot be stored.
    pub fn store(spec: &Spec, inputs: &Inputs, blobs: &dyn Blobs) -> Result<(Digest, u64), Fault> {
        let catalog = &inputs.catalog;
        let mut blob = Vec::new();
        let mut append = |bytes: Vec<u8>| {
            blob.extend_from_slice(&bytes);
            (blob.len() - bytes.len()) as u64..blob.len() as u64
        };
        let mut files = Vec::new();
        let spans_by_file = catalog.spans.chunk_by(|one, other| one.file == other.file);
        for ((file, (digest, _)), spans) in inputs.files.iter().zip(&inputs.members.files).zip(spans_by_file) {
            let samples = spans[0].first..spans[0].first + spans.len() as u64 * spans[0].samples;
            files.push(File { blob: *digest, samples, order: file.order, storage: append(encode(&file.storage)) });
        }
        let mut weights = Vec::new();
        let mut end = 0;
        for run in catalog.weights.chunk_by(|one, other| bits_of(*one) == bits_of(*other)) {
            end += run.len() as u64;
            weights.push((end, bits_of(run[0])));
        }
        let design = Design {
            size: catalog.size,
            mask: spec.mask,
            manifest: spec.manifest,
            files,
            orders: inputs.orders.clone(),
            spans: catalog.spans.clone(),
            groups: catalog.groups.clone(),
            trend_times: catalog.trend_times.clone(),
            weights,
        };
        trailer::append(&mut blob, &design);
        let (digest, _) = blobs.put(&mut core::iter::once(Ok(blob)))?;
        Ok((digest, design.memory_bytes()))
    }

    /// Loads a design.
    ///
    /// # Errors
    /// If the blob cannot be read or is malformed.
    pub fn load(blobs: &dyn Blobs, blob: &Digest) -> Result<Design, Fault> {
        let (design, _) = trailer::read(blobs, blob, u64::MAX)?.ok_or_else(malformed)?;
        Ok(design)
    }

    /// Returns an upper bound on the memory for loading this design. Lists grow by doubling while they are decoded.
    fn memory_bytes(&self) -> u64 {
        let orders: usize = self.orders.iter().map(PointOrder::memory_bytes).sum();
        let lists = size_of_val(&self.files[..])
            + size_of_val(&self.spans[..])
            + size_of_val(&self.groups[..])
            + size_of_val(&self.trend_times[..])
            + size_of_val(&self.weights[..]);
        5 * (orders + lists) as u64
    }

    /// Loads how a file stores its values. `blob` is the design's.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn storage(&self, file: usize, blobs: &dyn Blobs, blob: &Digest) -> Result<Storage, Fault> {
        let range = &self.files[file].storage;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        blobs.read(blob, range.start, &mut bytes)?;
        postcard::from_bytes(&bytes).map_err(|_| malformed())
    }

    /// Returns the weights of some points. A weight is NaN if it is unknown.
    pub fn weights(&self, points: Range<u64>) -> Vec<f64> {
        let mut weights = Vec::with_capacity((points.end - points.start) as usize);
        let first_run = self.weights.partition_point(|(end, _)| *end <= points.start);
        for (end, bits) in &self.weights[first_run..] {
            weights.resize((points.end.min(*end) - points.start) as usize, f64::from_bits(*bits));
            if *end >= points.end {
                break;
            }
        }
        weights
    }

    /// Returns the index of the member (an input file, or one ensemble member within a file) that a sample belongs to.
    #[inline]
    pub fn member_of(&self, sample: u64) -> usize {
        self.spans.partition_point(|span| span.first <= sample) - 1
    }

    /// Returns what is needed to remove the trend from a sample: the index of the trend's slope among the values fitted
    /// at each grid point, and the time to multiply the slope by. Returns `None` if the job removes no trends.
    #[inline]
    pub fn trend_of(&self, sample: u64) -> Option<(u32, f64)> {
        let time = *self.trend_times.get(sample as usize)?;
        let trend = if self.size.trends > 1 { self.member_of(sample) } else { 0 };
        Some((self.size.groups as u32 + trend as u32, time))
    }

    /// Returns the indices of the means and slopes that some samples use, in ascending order.
    #[inline]
    pub fn coefficients_of(&self, samples: Range<u64>) -> Vec<u32> {
        let mut indices = Vec::from(&self.groups[samples.start as usize..samples.end as usize]);
        indices.extend(samples.filter_map(|sample| self.trend_of(sample)).map(|(slope, _)| slope));
        indices.sort_unstable();
        indices.dedup();
        indices
    }
}

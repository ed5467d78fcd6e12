//! Loads the blocks of a shard, from the agent's memory if an earlier stage has left them there.

use super::Netcdf;
use super::describe::blame;
use super::reader::{FileReader, Value};
use crate::host::{Host, Stop};
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;
use forge_adapters::blas::gemm::{length, pieces};
use forge_adapters::climate_pca::attributes::Decoding;
use forge_adapters::climate_pca::design::Design;
use forge_adapters::climate_pca::spec::Mask;
use forge_adapters::climate_pca::stage::Matrix;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;
use forge_spec::encoding::encode;

/// The values of a block, in the narrowest type that holds all of them exactly.
#[derive(Debug)]
pub enum Values {
    Single(Vec<f32>),
    Double(Vec<f64>),
}

/// Evaluates an expression with the values of a block, whatever their type.
macro_rules! with_values {
    ($block:expr, $values:ident => $work:expr) => {
        match &$block.values {
            $crate::climate_pca::block::Values::Single($values) => $work,
            $crate::climate_pca::block::Values::Double($values) => $work,
        }
    };
}
pub(super) use with_values;

/// The values of some samples at some points, in the units of their files. There is a row for each sample, and a missing
/// value is NaN.
#[derive(Debug)]
pub struct Block {
    pub samples: Range<u64>,
    pub points: Range<u64>,
    pub values: Values,
    /// The index of each file that the samples come from, and how its values were stored.
    pub files: Vec<(usize, Decoding)>,
}

/// Loads the blocks of one shard.
pub struct BlockReader<'a> {
    pub matrix: &'a Matrix,
    pub design: Design,
    pub lines: Range<u64>,
    netcdf: &'a dyn Netcdf,
}

impl<'a> BlockReader<'a> {
    /// Loads the job's design.
    ///
    /// # Errors
    /// If its blob cannot be read.
    pub fn new(
        matrix: &'a Matrix,
        shard: u64,
        netcdf: &'a dyn Netcdf,
        blobs: &dyn Blobs,
    ) -> Result<BlockReader<'a>, Fault> {
        Ok(BlockReader { matrix, design: Design::load(blobs, &matrix.design)?, lines: matrix.lines_of(shard), netcdf })
    }

    /// Calls `visit` with each of the shard's blocks in turn.
    ///
    /// # Errors
    /// If the shard is cancelled, a file cannot be read, or `visit` fails.
    pub fn for_each(
        &self,
        host: &mut dyn Host,
        mut visit: impl FnMut(&Block, &mut dyn Host) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        for lines in pieces(self.lines.clone(), self.matrix.blocks.block_lines) {
            host.progress(lines.start - self.lines.start, length(&self.lines))?;
            let [samples, points] = self.matrix.blocks.extent(lines);
            let key = Digest::of(&encode(&("climate_pca block", self.matrix.design, &samples, &points)));
            let block = match host.kept(&key).and_then(|kept| kept.downcast::<Block>().ok()) {
                Some(block) => block,
                None => {
                    let bytes = self.matrix.value_bytes * length(&samples) * length(&points);
                    let block = Arc::new(self.read(samples, points, host)?);
                    host.keep(key, self.matrix.design, block.clone(), bytes);
                    block
                }
            };
            visit(&block, host)?;
        }
        Ok(())
    }

    /// Reads any block from the files.
    ///
    /// # Errors
    /// If the shard is cancelled, or a file cannot be read.
    pub fn read(&self, samples: Range<u64>, points: Range<u64>, host: &mut dyn Host) -> Result<Block, Stop> {
        let mut files = Vec::new();
        let values = if self.matrix.value_bytes == 4 {
            Values::Single(self.read_values(&samples, &points, &mut files, host)?)
        } else {
            Values::Double(self.read_values(&samples, &points, &mut files, host)?)
        };
        Ok(Block { samples, points, values, files })
    }

    fn read_values<T: Value>(
        &self,
        samples: &Range<u64>,
        points: &Range<u64>,
        files: &mut Vec<(usize, Decoding)>,
        host: &mut dyn Host,
    ) -> Result<Vec<T>, Stop> {
        let design = &self.design;
        let width = length(points);
        let mut values = vec![T::default(); (length(samples) * width) as usize];
        // Unless fill values are masked, they become infinite, so that the survey rejects them.
        let marker = if design.mask == Mask::Fill { f64::NAN } else { f64::INFINITY };
        let mut reader = FileReader::new(points.clone(), marker, self.netcdf);
        let first_file = design.files.partition_point(|file| file.samples.end <= samples.start);
        for (index, file) in design.files.iter().enumerate().skip(first_file) {
            if file.samples.start >= samples.end {
                break;
            }
            let start = samples.start.max(file.samples.start);
            let end = samples.end.min(file.samples.end);
            let rows =
                &mut values[((start - samples.start) * width) as usize..((end - samples.start) * width) as usize];
            let storage = design.storage(index, host.blobs(), &self.matrix.design)?;
            let in_file = start - file.samples.start..end - file.samples.start;
            let read = reader.read(&file.blob, &storage, &design.orders[file.order], in_file, rows, host);
            read.map_err(|stop| blame(stop, design.manifest, index, host.blobs()))?;
            files.push((index, storage.decoding));
        }
        Ok(values)
    }
}

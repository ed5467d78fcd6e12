//! Undoes HDF5's filters.
//!
//! Unlike parsing, this also runs outside the sandbox. The decoders do not recurse, and their output is limited.

use super::unreadable;
use forge_adapters::climate_pca::storage::{CHUNK_BYTES_MAX, Filter};
use forge_spec::faults::FileFault;
use hdf5_reader::FilterRegistry;
use hdf5_reader::filters::FILTER_DEFLATE;
use hdf5_reader::messages::filter_pipeline::FilterDescription;
use ruzstd::decoding::StreamingDecoder;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;

/// HDF5 filter ID of Zstandard.
const ZSTANDARD: u16 = 32015;

static BUILT_IN: LazyLock<FilterRegistry> = LazyLock::new(FilterRegistry::new);

/// Returns the library's filters plus Zstandard.
pub fn registry() -> FilterRegistry {
    let mut filters = FilterRegistry::new();
    filters.register(ZSTANDARD, Box::new(|_, bytes, _| Ok(zstandard(bytes, CHUNK_BYTES_MAX as usize)?)));
    filters
}

fn zstandard(bytes: &[u8], bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::new();
    StreamingDecoder::new(bytes).map_err(io::Error::other)?.take(bytes_max as u64).read_to_end(&mut chunk)?;
    Ok(chunk)
}

/// Implements [`Netcdf::unfilter`](forge_kernels::climate_pca::Netcdf::unfilter).
///
/// # Errors
/// If the filter is unknown, or the chunk is corrupt.
pub fn unfilter(
    filter: &Filter,
    chunk: &[u8],
    value_bytes: usize,
    bytes_max: usize,
    out: &mut Vec<u8>,
) -> Result<(), FileFault> {
    match filter.id {
        FILTER_DEFLATE => {
            out.resize(bytes_max, 0);
            let mut decoder = sirocco::inflate::Decoder::new(sirocco::Format::Zlib);
            let progress = decoder.decompress(chunk, out, true).map_err(unreadable)?;
            if !progress.done {
                return Err(unreadable("a compressed chunk is longer than its dimensions allow"));
            }
            let bytes = progress.output.len();
            out.truncate(bytes);
        }
        ZSTANDARD => *out = zstandard(chunk, bytes_max).map_err(unreadable)?,
        id => {
            let description = FilterDescription { id, name: None, client_data: filter.parameters.clone() };
            let apply = || BUILT_IN.apply_with_limit(&description, chunk, value_bytes, Some(bytes_max));
            let applied = catch_unwind(AssertUnwindSafe(apply)).map_err(|_| unreadable("a chunk is corrupt"))?;
            *out = applied.map_err(unreadable)?;
        }
    }
    Ok(())
}

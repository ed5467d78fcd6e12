//! Finds where a NetCDF file stores the values of a variable.

use super::{fault, truncated, unreadable};
use forge_adapters::climate_pca::source::Source;
use forge_adapters::climate_pca::storage::{CHUNK_BYTES_MAX, CHUNKS_MAX, Chunk, Filter, Storage};
use forge_event::FailureCode;
use forge_spec::faults::FileFault;
use hdf5_reader::btree_v1::{BTreeV1Key, collect_btree_v1_leaves_storage};
use hdf5_reader::chunk_index::{self, ChunkEntry};
use hdf5_reader::extensible_array::collect_extensible_array_chunk_entries_storage;
use hdf5_reader::fixed_array::collect_fixed_array_chunk_entries_storage;
use hdf5_reader::io::Cursor;
use hdf5_reader::messages::HdfMessage;
use hdf5_reader::messages::layout::{ChunkIndexing, DataLayout};
use hdf5_reader::{ByteOrder, Dataset, Datatype, Hdf5File};
use netcdf_reader::NcFile;
use netcdf_reader::classic::data::compute_record_stride;

/// Returns how a classic file stores the variable `name`, which `source` describes.
///
/// # Errors
/// If the header is malformed.
pub fn of_classic(file: &NcFile, name: &str, source: &Source) -> Result<Storage, FileFault> {
    let variable = file.variable(name).map_err(fault)?;
    let mut storage = Storage::contiguous(&source.roles, source.decoding.clone(), variable.data_offset);
    if variable.is_record_var {
        // The records of all variables are interleaved.
        storage.axes[0].stride_bytes = file.variables().and_then(compute_record_stride).map_err(fault)?;
        storage.chunks[0].bytes = storage.chunk_bytes();
    }
    Ok(storage)
}

/// Returns how an HDF5 file stores the variable `name`, which `source` describes.
///
/// # Errors
/// If the metadata is malformed, or the chunks exceed a limit.
pub fn of_hdf5(file: &Hdf5File, name: &str, source: &Source) -> Result<Storage, FileFault> {
    let dataset = file.dataset(name).map_err(unreadable)?;
    let mut storage = Storage::contiguous(&source.roles, source.decoding.clone(), 0);
    let value_bytes = storage.decoding.number.bytes();
    match dataset.dtype() {
        Datatype::FixedPoint { size, byte_order, .. } | Datatype::FloatingPoint { size, byte_order }
            if u64::from(*size) == value_bytes && dataset.ndim() == storage.axes.len() =>
        {
            if *byte_order == ByteOrder::LittleEndian {
                storage.decoding.number = storage.decoding.number.little_endian();
            }
        }
        _ => return Err(unreadable("the variable's type or rank contradicts its data")),
    }
    storage.axes.iter_mut().zip(dataset.shape()).for_each(|(axis, length)| axis.written = *length);
    if let Some(fill) = dataset.fill_value().and_then(|fill| fill.value.clone()).filter(|fill| !fill.is_empty()) {
        storage.fill = fill;
    }
    let header = file.get_or_parse_header(dataset.address()).map_err(unreadable)?;
    let mut layout = None;
    let mut filters = Vec::new();
    for message in &header.messages {
        match message {
            HdfMessage::DataLayout(message) => layout = Some(&message.layout),
            HdfMessage::FilterPipeline(pipeline) => {
                filters.extend(
                    pipeline
                        .filters
                        .iter()
                        .map(|filter| Filter { id: filter.id, parameters: filter.client_data.clone() }),
                );
            }
            HdfMessage::ExternalFiles(_) => return Err(unreadable("the variable's values are in other files")),
            _ => {}
        }
    }
    let is_whole = storage.axes.iter().all(|axis| axis.written == axis.length);
    match layout {
        Some(DataLayout::Compact { data }) if is_whole && !data.is_empty() => storage.inline.clone_from(data),
        Some(DataLayout::Contiguous { address, .. }) if is_whole => match offset_of(file, *address) {
            Some(offset) => storage.chunks[0].offset = offset,
            None => storage.chunks[0] = Chunk::default(),
        },
        Some(DataLayout::Chunked { address, chunk_indexing, .. })
            if let Some(dims) = &dataset.chunks()
                && dims.len() == storage.axes.len()
                && !dims.contains(&0) =>
        {
            storage.filters = filters;
            storage.axes.iter_mut().zip(dims).for_each(|(axis, length)| axis.chunk_length = (*length).into());
            storage.pack_strides();
            check_limits(&storage)?;
            let entries = match offset_of(file, *address) {
                Some(_) => entries(file, &dataset, *address, dims, chunk_indexing.as_ref()).map_err(unreadable)?,
                None => Vec::new(),
            };
            storage.chunks = chunks(file, &storage, entries)?;
        }
        _ => return Err(unreadable("the variable's layout contradicts its dimensions")),
    }
    Ok(storage)
}

/// Returns the offset in the file for an HDF5 address, or `None` if the address is undefined.
fn offset_of(file: &Hdf5File, address: u64) -> Option<u64> {
    let superblock = file.superblock();
    (!Cursor::is_undefined_offset(address, superblock.offset_size))
        .then(|| superblock.base_address.saturating_add(address))
}

fn check_limits(storage: &Storage) -> Result<(), FileFault> {
    let detail = if storage.chunk_count() > CHUNKS_MAX as u64 {
        format!("the variable has {} chunks; the limit is {CHUNKS_MAX}", storage.chunk_count())
    } else if !storage.filters.is_empty() && storage.chunk_bytes() > CHUNK_BYTES_MAX {
        format!("a chunk of the variable has {} bytes; the limit is {CHUNK_BYTES_MAX}", storage.chunk_bytes())
    } else {
        return Ok(());
    };
    Err(FileFault::new(FailureCode::TooLarge, detail, "rewrite the file with other chunks, using `nccopy -c`"))
}

/// Reads the index of a dataset's chunks, which is at `address`.
fn entries(
    file: &Hdf5File,
    dataset: &Dataset,
    address: u64,
    chunk_shape: &[u32],
    indexing: Option<&ChunkIndexing>,
) -> hdf5_reader::error::Result<Vec<ChunkEntry>> {
    let bytes = file.storage();
    let offset_size = file.superblock().offset_size;
    let length_size = file.superblock().length_size;
    let shape = dataset.shape();
    let rank = shape.len();
    match indexing {
        None => {
            let leaves = collect_btree_v1_leaves_storage(
                bytes,
                address,
                offset_size,
                length_size,
                Some(rank as u32),
                chunk_shape,
                None,
            )?;
            let entry = |(key, address)| match key {
                BTreeV1Key::RawData { chunk_size, filter_mask, mut offsets } => {
                    offsets.truncate(rank);
                    Ok(ChunkEntry { address, size: chunk_size.into(), filter_mask, offsets })
                }
                BTreeV1Key::Group { .. } => {
                    Err(hdf5_reader::error::Error::InvalidData("the index of chunks lists a group".into()))
                }
            };
            leaves.into_iter().map(entry).collect()
        }
        Some(ChunkIndexing::SingleChunk { filtered_size, filters }) => {
            Ok(vec![chunk_index::single_chunk_entry(address, *filtered_size, *filters, rank)])
        }
        Some(ChunkIndexing::Implicit) => chunk_index::collect_implicit_chunk_entries(
            address,
            shape,
            chunk_shape,
            dataset.raw_element_size()?,
            None,
            bytes.len(),
        ),
        Some(ChunkIndexing::FixedArray { .. }) => {
            // The array has an entry for every chunk of the largest shape that the dataset may have.
            let shape = dataset.max_dims().unwrap_or(shape);
            collect_fixed_array_chunk_entries_storage(
                bytes,
                address,
                offset_size,
                length_size,
                shape,
                chunk_shape,
                None,
            )
        }
        Some(ChunkIndexing::ExtensibleArray { .. }) => collect_extensible_array_chunk_entries_storage(
            bytes,
            address,
            offset_size,
            length_size,
            shape,
            dataset.max_dims(),
            chunk_shape,
            None,
        ),
        Some(ChunkIndexing::BTreeV2) => chunk_index::collect_v2_chunk_entries_storage(
            bytes,
            address,
            offset_size,
            length_size,
            rank as u32,
            chunk_shape,
            None,
        ),
    }
}

/// Arranges the entries of an index as [`Storage::chunks`].
fn chunks(file: &Hdf5File, storage: &Storage, entries: Vec<ChunkEntry>) -> Result<Vec<Chunk>, FileFault> {
    let malformed = || unreadable("the index of the variable's chunks is malformed");
    let mut chunks = vec![Chunk::default(); storage.chunk_count() as usize];
    for entry in entries {
        let along = || storage.axes.iter().zip(&entry.offsets);
        if entry.offsets.len() != storage.axes.len()
            || along().any(|(axis, first)| !first.is_multiple_of(axis.chunk_length))
        {
            return Err(malformed());
        }
        // HDF5 may keep the chunks of a part that has been cut off.
        if along().any(|(axis, first)| *first >= axis.length) {
            continue;
        }
        let index = along().fold(0, |index, (axis, first)| {
            index * axis.length.div_ceil(axis.chunk_length) + first / axis.chunk_length
        });
        let offset = offset_of(file, entry.address).ok_or_else(truncated)?;
        let bytes = if storage.filters.is_empty() { storage.chunk_bytes() } else { entry.size };
        let chunk = &mut chunks[index as usize];
        if bytes == 0 || chunk.bytes > 0 {
            return Err(malformed());
        }
        *chunk = Chunk { offset, bytes, skipped_filters: entry.filter_mask };
    }
    Ok(chunks)
}

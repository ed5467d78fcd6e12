//! Parses a classic NetCDF or NetCDF-4 file, to describe one variable and find where its values are stored.
//!
//! This runs in the sandbox: a crafted file can make `netcdf-reader` overflow its stack or allocate without end.

mod filters;
mod layout;
mod remote;

pub use filters::unfilter;
pub(crate) use remote::serve;

use crate::machine::disk;
use forge_adapters::climate_pca::cf;
use forge_adapters::climate_pca::members::job_fault;
use forge_adapters::climate_pca::netcdf::{AttributeValue, Dimension, Header, Variable};
use forge_adapters::climate_pca::source::{Dataset, Slab, Source};
use forge_adapters::climate_pca::storage::{CHUNK_BYTES_MAX, Storage};
use forge_adapters::number::Number;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::encoding::encode;
use forge_spec::faults::FileFault;
use hdf5_reader::storage::DynStorage;
use hdf5_reader::{Attribute, Hdf5File, StorageBuffer};
use netcdf_reader::classic::data::compute_record_stride;
use netcdf_reader::nc4::attributes::is_internal_attribute;
use netcdf_reader::{
    BlockCacheStorage, Error, NcAttrValue, NcAttribute, NcFile, NcMetadataMode, NcOpenOptions, NcSliceInfo,
    NcSliceInfoElem, NcType,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The scratch file into which the reader writes its result.
pub(crate) const DESCRIPTION: &str = "description";
/// Block size and block count of the metadata cache.
const BLOCK_BYTES: usize = 16 << 10;
const BLOCKS_MAX: usize = 1024;
/// The maximum size and number of entries of the cache of decompressed chunks, which are those of coordinates.
const CHUNKS_BYTES_MAX: usize = 16 << 20;
const CHUNKS_MAX: usize = 1 << 16;
/// The lengths of the start of a classic file within which its header is looked for, one after another.
const HEADER_BYTES: [usize; 3] = [64 << 10, 2 << 20, 32 << 20];

/// What the sandboxed NetCDF reader prints to stdout, as JSON: success, or the code and message of its failure.
pub(crate) type Answer = Result<(), (FailureCode, String)>;

/// Builds the error for a file that the library cannot read.
pub(crate) fn unreadable(why: impl Display) -> FileFault {
    let why: String = why.to_string().chars().filter(|c| !c.is_control()).take(300).collect();
    // The C library reads a truncated classic file without an error, so a copy of one would hold false values.
    let fix = "check that the file is complete; if it is NetCDF-4 and `ncdump` reads it, rewrite it with `nccopy -d 1`";
    FileFault::new(FailureCode::NetcdfUnreadable, format!("failed to read the NetCDF file: {why}"), fix)
}

/// Converts an error of the library.
fn fault(error: Error) -> FileFault {
    match error {
        Error::UnexpectedEof { .. } => truncated(),
        Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => truncated(),
        other => unreadable(other),
    }
}

fn truncated() -> FileFault {
    FileFault::new(FailureCode::NetcdfTruncated, "the NetCDF file is truncated", "upload the complete file")
}

/// Turns a fault of a file into that of the job.
pub(crate) fn to_job_fault(fault: FileFault) -> Fault {
    job_fault(fault.at(""))
}

/// The main function of the sandboxed NetCDF reader. It reads a file of `file_bytes` from the agent at the other end of
/// `channel`, and writes the [`DESCRIPTION`] of `variable`. It then prints an [`Answer`] and returns the exit code.
pub(super) fn main(variable: Option<&str>, file_bytes: u64, channel: OwnedFd) -> i32 {
    let written = describe(Arc::new(remote::storage(channel.into(), file_bytes)), variable).and_then(|description| {
        let written = fs::write(DESCRIPTION, encode(&description));
        written.map_err(|error| disk::fault(FailureCode::ScratchUnwritable, "the scratch directory", &error))
    });
    let answer: Answer = written.map_err(|fault| (fault.code, fault.detail));
    let answer = serde_json::to_string(&answer).expect("an answer is JSON");
    i32::from(writeln!(io::stdout(), "{answer}").is_err())
}

/// Describes a variable of a NetCDF file, and how the file stores it. Outside the sandbox, call this only for a trusted
/// file.
///
/// # Errors
/// If the file is unreadable, or the variable is not a field, which is a series of samples on a grid.
pub fn describe(bytes: DynStorage, variable: Option<&str>) -> Result<(Source, Storage), Fault> {
    let file_bytes = bytes.len();
    let file = Netcdf::open(Arc::new(BlockCacheStorage::new(bytes, BLOCK_BYTES, BLOCKS_MAX)))
        .map_err(fault)
        .map_err(to_job_fault)?;
    let mut source = cf::describe(&file, variable).map_err(job_fault)?;
    source.inspect(&file).map_err(to_job_fault)?;
    let name = &file.header.variables[source.variable].name;
    let storage = match &file.hdf5 {
        Some(hdf5) => layout::of_hdf5(hdf5, name, &source),
        None => layout::of_classic(&file.file, name, &source),
    };
    let storage = storage.and_then(|storage| if storage.fits(file_bytes) { Ok(storage) } else { Err(truncated()) });
    Ok((source, storage.map_err(to_job_fault)?))
}

struct Netcdf {
    file: NcFile,
    /// The same file without the NetCDF data model, unless it is a classic one.
    hdf5: Option<Hdf5File>,
    bytes: DynStorage,
    /// The variables of all groups, named by their paths.
    header: Header,
}

impl Netcdf {
    /// Opens a file, and flattens the dimensions, variables and attributes of all its groups into one header.
    fn open(bytes: DynStorage) -> Result<Netcdf, Error> {
        let (file, is_lossy) = open(&bytes)?;
        let hdf5 = if file.as_classic().is_none() { Some(Hdf5File::from_storage(bytes.clone())?) } else { None };
        // Lenient parsing drops the attributes that NetCDF has no type for, so those are looked up in the HDF5 file.
        let lenient = hdf5.as_ref().filter(|_| is_lossy);
        let mut header = Header::default();
        let mut dimension_indices = BTreeMap::new();
        let mut groups = vec![(String::new(), file.root_group()?)];
        while let Some((prefix, group)) = groups.pop() {
            groups.extend(group.groups.iter().map(|group| (format!("{prefix}{}/", group.name), group)));
            let hdf5_attributes = lenient.and_then(|hdf5| hdf5.group(&prefix).ok()?.attributes().ok());
            header.attributes.extend(attributes(
                &group.attributes,
                &hdf5_attributes.unwrap_or_default(),
                &prefix.replace('/', "_"),
            ));
            for variable in &group.variables {
                let mut dimensions = Vec::new();
                for dimension in variable.dimensions() {
                    let index =
                        dimension_indices.entry((dimension.name.clone(), dimension.size)).or_insert_with(|| {
                            let name = dimension.name.clone();
                            header.dimensions.push(Dimension {
                                name,
                                length: dimension.size,
                                record: dimension.is_unlimited,
                            });
                            header.dimensions.len() - 1
                        });
                    dimensions.push(*index);
                }
                let name = format!("{prefix}{}", variable.name);
                let kind = kind(variable.dtype());
                let dataset = lenient.and_then(|hdf5| hdf5.dataset(&name).ok());
                let hdf5_attributes = dataset.map(|dataset| dataset.attributes()).unwrap_or_default();
                let attributes = attributes(variable.attributes(), &hdf5_attributes, "");
                header.variables.push(Variable { name, dimensions, kind, attributes });
            }
        }
        Ok(Netcdf { file, hdf5, bytes, header })
    }

    /// Returns the bytes of a character array in a classic file. The library would replace those that are not UTF-8.
    fn characters(&self, name: &str) -> Result<Vec<u8>, Error> {
        let variable = self.file.variable(name)?;
        let mut bytes = vec![0; variable.shape().iter().product::<u64>() as usize];
        let record_bytes = if variable.is_record_var { variable.record_size as usize } else { bytes.len() };
        let stride = compute_record_stride(self.file.variables()?)?;
        for (index, record) in bytes.chunks_mut(record_bytes).enumerate() {
            record.copy_from_slice(
                self.bytes.read_range(variable.data_offset + index as u64 * stride, record.len())?.as_ref(),
            );
        }
        Ok(bytes)
    }
}

impl Dataset for Netcdf {
    fn header(&self) -> &Header {
        &self.header
    }

    /// Returns a variable's values as big-endian bytes.
    fn read(&self, variable: &Variable, slab: &Slab) -> Result<Vec<u8>, FileFault> {
        let mut selections =
            vec![NcSliceInfoElem::Slice { start: 0, end: u64::MAX, step: 1 }; variable.dimensions.len()];
        let mut shape = self.header.shape(variable);
        for (axis, Range { start, end }) in slab.iter().cloned() {
            selections[axis] = NcSliceInfoElem::Slice { start, end, step: 1 };
            shape[axis] = end - start;
        }
        let path = &variable.name;
        let slice = NcSliceInfo { selections };
        macro_rules! read {
            ($number:ty) => {{
                let values = if shape.is_empty() {
                    self.file.read_variable::<$number>(path)
                } else {
                    self.file.read_variable_slice::<$number>(path, &slice)
                };
                let values = values.map_err(fault)?;
                if values.len() as u64 != shape.iter().product::<u64>() || !values.is_standard_layout() {
                    return Err(unreadable("a variable does not have the shape of its dimensions"));
                }
                let (values, _) = values.into_raw_vec_and_offset();
                Ok(values.into_iter().map(<$number>::to_be_bytes).collect::<Vec<_>>().into_flattened())
            }};
        }
        match variable.kind {
            Some(Number::BigI8) => read!(i8),
            Some(Number::BigI16) => read!(i16),
            Some(Number::BigI32) => read!(i32),
            Some(Number::BigI64) => read!(i64),
            Some(Number::BigU8) => read!(u8),
            Some(Number::BigU16) => read!(u16),
            Some(Number::BigU32) => read!(u32),
            Some(Number::BigU64) => read!(u64),
            Some(Number::BigF32) => read!(f32),
            _ => read!(f64),
        }
    }

    fn read_text(&self, variable: &Variable, width: usize) -> Result<String, FileFault> {
        let strings = if self.hdf5.is_none() {
            self.characters(&variable.name).map_err(fault)?.chunks(width).map(decode_text).collect()
        } else {
            self.file.read_variable_as_strings(&variable.name).map_err(fault)?
        };
        Ok(strings.join("\0"))
    }
}

/// Decodes a string that is padded with NUL. Text that is not UTF-8 is read as Latin-1, which keeps every byte.
fn decode_text(padded: &[u8]) -> String {
    let bytes = padded.split(|byte| *byte == 0).next().unwrap_or_default();
    match str::from_utf8(bytes) {
        Ok(text) => text.into(),
        Err(_) => bytes.iter().copied().map(char::from).collect(),
    }
}

/// A classic file that answers a read of its header with at least this many bytes. The library asks for 64 KiB, and takes
/// most headers that continue beyond those for malformed.
struct LongHeader(DynStorage, usize);

impl hdf5_reader::Storage for LongHeader {
    fn len(&self) -> u64 {
        self.0.len()
    }

    fn read_range(&self, offset: u64, count: usize) -> hdf5_reader::error::Result<StorageBuffer> {
        let LongHeader(bytes, header_bytes) = self;
        let is_header = offset == 0 && count >= HEADER_BYTES[0];
        bytes.read_range(offset, if is_header { count.max(*header_bytes).min(bytes.len() as usize) } else { count })
    }
}

fn open_classic(bytes: &DynStorage) -> Result<NcFile, Error> {
    let open = |header_bytes| NcFile::from_storage(Arc::new(LongHeader(bytes.clone(), header_bytes)));
    let file = open(HEADER_BYTES[0]).or_else(|_| open(HEADER_BYTES[1])).or_else(|_| open(HEADER_BYTES[2]))?;
    for variable in file.variables()? {
        // The library would read the wrong bytes for a variable whose record dimension is not its first.
        if variable.dimensions().iter().skip(1).any(|dimension| dimension.is_unlimited) {
            return Err(Error::InvalidData("the record dimension must be a variable's first dimension".into()));
        }
    }
    Ok(file)
}

/// Opens a file, falling back to lenient parsing for HDF5 files that are not strictly NetCDF-4. Also returns whether
/// it has fallen back.
fn open(bytes: &DynStorage) -> Result<(NcFile, bool), Error> {
    if bytes.read_range(0, 3)?.as_ref() == b"CDF" {
        return Ok((open_classic(bytes)?, false));
    }
    let open = |metadata_mode| -> Result<NcFile, Error> {
        let options = NcOpenOptions {
            chunk_cache_bytes: CHUNKS_BYTES_MAX,
            chunk_cache_slots: CHUNKS_MAX,
            max_read_bytes: CHUNK_BYTES_MAX as usize,
            max_chunk_bytes: CHUNK_BYTES_MAX as usize,
            filter_registry: Some(filters::registry()),
            metadata_mode,
            ..NcOpenOptions::default()
        };
        let file = NcFile::from_storage_with_options(bytes.clone(), options)?;

        // Parse the metadata now, so that an error in it leads to the fallback.
        file.root_group()?;
        Ok(file)
    };
    match open(NcMetadataMode::Strict) {
        Ok(file) => Ok((file, false)),
        Err(error) => open(NcMetadataMode::Lossy).map(|file| (file, true)).map_err(|_| error),
    }
}

/// Maps a NetCDF type to a number format, or `None` if it is not numeric.
fn kind(dtype: &NcType) -> Option<Number> {
    Some(match dtype {
        NcType::Byte => Number::BigI8,
        NcType::Short => Number::BigI16,
        NcType::Int => Number::BigI32,
        NcType::Float => Number::BigF32,
        NcType::Double => Number::BigF64,
        NcType::UByte => Number::BigU8,
        NcType::UShort => Number::BigU16,
        NcType::UInt => Number::BigU32,
        NcType::Int64 => Number::BigI64,
        NcType::UInt64 => Number::BigU64,
        _ => return None,
    })
}

/// Converts the `parsed` NetCDF attributes, and puts `prefix` before their names. An attribute that is `stored` in the
/// HDF5 file but that the library could not parse is included as having a user-defined type, so that it is not silently
/// lost.
fn attributes(parsed: &[NcAttribute], stored: &[Attribute], prefix: &str) -> Vec<(String, AttributeValue)> {
    let mut all = Vec::new();
    let mut names = BTreeSet::new();
    for attribute in parsed {
        names.insert(attribute.name.as_str());
        all.push((format!("{prefix}{}", attribute.name), attribute_value(&attribute.value)));
    }
    for attribute in stored {
        if !names.contains(attribute.name.as_str()) && !is_internal_attribute(&attribute.name) {
            all.push((format!("{prefix}{}", attribute.name), AttributeValue::UserDefined));
        }
    }
    all
}

/// Converts the value of an attribute.
fn attribute_value(value: &NcAttrValue) -> AttributeValue {
    let kind = match value {
        NcAttrValue::Chars(words) => return AttributeValue::Text(words.clone()),
        NcAttrValue::Strings(words) => return AttributeValue::Text(words.join(" ")),
        NcAttrValue::Bytes(_) => Number::BigI8,
        NcAttrValue::Shorts(_) => Number::BigI16,
        NcAttrValue::Ints(_) => Number::BigI32,
        NcAttrValue::Floats(_) => Number::BigF32,
        NcAttrValue::Doubles(_) => Number::BigF64,
        NcAttrValue::UBytes(_) => Number::BigU8,
        NcAttrValue::UShorts(_) => Number::BigU16,
        NcAttrValue::UInts(_) => Number::BigU32,
        NcAttrValue::Int64s(_) => Number::BigI64,
        NcAttrValue::UInt64s(_) => Number::BigU64,
        NcAttrValue::UserDefined { .. } => return AttributeValue::UserDefined,
    };
    AttributeValue::Numbers(kind, value.as_f64_vec().expect("the attribute is numeric"))
}

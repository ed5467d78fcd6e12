//! Reads a classic NetCDF or NetCDF-4 file as a [`Dataset`], and extracts the values of one variable in slabs. A slab
//! is a range of consecutive samples, such as time steps.
//!
//! This runs in the sandbox: a crafted file can make `netcdf-reader` overflow its stack or allocate without end.

use crate::machine::disk;
use forge_adapters::climate_pca::cf;
use forge_adapters::climate_pca::convert::{SLAB_BYTES, hdf5_slab_bytes_max};
use forge_adapters::climate_pca::members::job_fault;
use forge_adapters::climate_pca::netcdf::{AttributeValue, Dimension, Header, Variable};
use forge_adapters::climate_pca::source::{Dataset, Slab, Source};
use forge_adapters::number::Number;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::encoding::encode;
use forge_spec::faults::FileFault;
use hdf5_reader::{Attribute, FilterRegistry, Hdf5File};
use netcdf_reader::classic::data::compute_record_stride;
use netcdf_reader::nc4::attributes::is_internal_attribute;
use netcdf_reader::{
    BlockCacheStorage, Error, NcAttrValue, NcAttribute, NcFile, NcMetadataMode, NcOpenOptions, NcSliceInfo,
    NcSliceInfoElem, NcType, RangeRequestStorage,
};
use ruzstd::decoding::StreamingDecoder;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The scratch files that the reader reads and writes.
pub(crate) const INPUT: &str = "in";
pub(crate) const SOURCE: &str = "source";
pub(crate) const SLAB: &str = "slab";
/// Block size and block count of the metadata cache.
const BLOCK_BYTES: usize = 256 * 1024;
const BLOCKS_MAX: usize = 64;
/// The maximum size and number of entries of the cache of decompressed chunks of a NetCDF-4 file. The cache can be
/// small, because reading a range of samples needs each chunk only once.
const CHUNKS_BYTES_MAX: usize = 16 << 20;
const CHUNKS_MAX: usize = 1 << 16;
/// The maximum size of a decompressed chunk of a NetCDF-4 file, and of one read from such a file.
const CHUNK_BYTES_MAX: usize = 256 << 20;
/// The number of values that are read from a classic NetCDF file at a time. The limit counts values instead of bytes,
/// because the library needs memory for each value if they are not adjacent in the file.
const CLASSIC_SLAB_VALUES: u64 = SLAB_BYTES / 8;
/// HDF5 filter ID of Zstandard.
const ZSTANDARD: u16 = 32015;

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

/// The main function of the sandboxed NetCDF reader. It extracts samples of `variable`, starting at `first`, from the
/// input file in the current directory. It then prints an [`Answer`] and returns the exit code.
pub(super) fn main(variable: Option<&str>, first: u64) -> i32 {
    let answer: Answer = write_slab(variable, first).map_err(|fault| (fault.code, fault.detail));
    let answer = serde_json::to_string(&answer).expect("an answer is JSON");
    i32::from(writeln!(io::stdout(), "{answer}").is_err())
}

/// Writes two files into the current directory: the description ([`Source`]) of a variable of the input file, and the
/// raw values of some of its samples, starting at `first`.
fn write_slab(variable: Option<&str>, first: u64) -> Result<(), Fault> {
    let (source, slab) = extract(Path::new(INPUT), variable, first)?;
    let written = fs::write(SOURCE, encode(&source)).and_then(|()| fs::write(SLAB, slab));
    written.map_err(|error| disk::fault(FailureCode::ScratchUnwritable, "the scratch directory", &error))
}

/// Reads a variable of a NetCDF file. Returns its description, and the raw values of some consecutive samples, starting
/// at `first`. Outside the sandbox, call this only for a trusted file.
///
/// # Errors
/// If the file is unreadable, or the variable is not a field, which is a series of samples on a grid.
pub fn extract(path: &Path, variable: Option<&str>, first: u64) -> Result<(Source, Vec<u8>), Fault> {
    let to_job_fault = |fault: FileFault| job_fault(fault.at(""));
    let file = Netcdf::open(path).map_err(fault).map_err(to_job_fault)?;
    let mut source = cf::describe(&file, variable).map_err(job_fault)?;
    if first == 0 {
        source.inspect(&file).map_err(to_job_fault)?;
    }
    let end = first + slab_samples(&file, &source);
    let slab = source.read(&file, first..end).map_err(to_job_fault)?;
    Ok((source, slab))
}

/// Returns how many samples to read from the file at a time. If possible, that is a whole number of the file's
/// compressed chunks, so that each chunk is decompressed only once.
fn slab_samples(file: &Netcdf, source: &Source) -> u64 {
    if file.is_classic() {
        return (CLASSIC_SLAB_VALUES / source.sample_values()).max(1);
    }
    let [usual_samples, samples_max] =
        [SLAB_BYTES, hdf5_slab_bytes_max(file.bytes)].map(|bytes| (bytes / source.sample_bytes()).max(1));
    if source.contents.steps() <= usual_samples {
        return usual_samples;
    }
    let read_chunk_samples = || {
        let field = &file.header.variables[source.variable];
        let time_axis = field.dimensions.iter().position(|dimension| Some(*dimension) == source.axes.time)?;
        let chunks = Hdf5File::open(&file.path).ok()?.dataset(&field.name).ok()?.chunks()?;
        Some(u64::from(*chunks.get(time_axis)?))
    };
    let chunk_samples = read_chunk_samples().unwrap_or(1).clamp(1, samples_max);
    (usual_samples / chunk_samples).max(1) * chunk_samples
}

struct Netcdf {
    file: NcFile,
    path: PathBuf,
    bytes: u64,
    /// The variables of all groups, named by their paths.
    header: Header,
}

impl Netcdf {
    /// Opens a file, and flattens the dimensions, variables and attributes of all its groups into one header.
    fn open(input: &Path) -> Result<Netcdf, Error> {
        let (file, is_lossy) = open(input)?;
        // Lenient parsing drops the attributes that NetCDF has no type for, so those are looked up in the HDF5 file.
        let hdf5 = if is_lossy { Some(Hdf5File::open(input)?) } else { None };
        let mut header = Header::default();
        let mut dimension_indices = BTreeMap::new();
        let mut groups = vec![(String::new(), file.root_group()?)];
        while let Some((prefix, group)) = groups.pop() {
            groups.extend(group.groups.iter().map(|group| (format!("{prefix}{}/", group.name), group)));
            let hdf5_attributes = hdf5.as_ref().and_then(|hdf5| hdf5.group(&prefix).ok()?.attributes().ok());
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
                let dataset = hdf5.as_ref().and_then(|hdf5| hdf5.dataset(&name).ok());
                let hdf5_attributes = dataset.map(|dataset| dataset.attributes()).unwrap_or_default();
                let attributes = attributes(variable.attributes(), &hdf5_attributes, "");
                header.variables.push(Variable { name, dimensions, kind, attributes });
            }
        }
        Ok(Netcdf { file, path: input.into(), bytes: fs::metadata(input)?.len(), header })
    }

    fn is_classic(&self) -> bool {
        self.file.as_classic().is_some()
    }

    /// Returns the bytes of a character array in a classic file. The library would replace those that are not UTF-8.
    fn characters(&self, name: &str) -> Result<Vec<u8>, Error> {
        let variable = self.file.variable(name)?;
        let mut bytes = vec![0; variable.shape().iter().product::<u64>() as usize];
        let record_bytes = if variable.is_record_var { variable.record_size as usize } else { bytes.len() };
        let stride = compute_record_stride(self.file.variables()?)?;
        let file = File::open(&self.path)?;
        for (index, record) in bytes.chunks_mut(record_bytes).enumerate() {
            file.read_exact_at(record, variable.data_offset + index as u64 * stride)?;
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
        let strings = if self.is_classic() {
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

/// Opens a classic NetCDF file by mapping it into memory. It is not read in ranges like a NetCDF-4 file, because the
/// library then rejects most headers of more than 64 KiB.
fn open_classic(input: &Path) -> Result<NcFile, Error> {
    let file = NcFile::open(input)?;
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
fn open(input: &Path) -> Result<(NcFile, bool), Error> {
    let mut signature = [0; 3];
    File::open(input)?.read_exact(&mut signature)?;
    if signature == *b"CDF" {
        return Ok((open_classic(input)?, false));
    }
    let open = |metadata_mode| -> Result<NcFile, Error> {
        let source = File::open(input)?;
        let ranges = RangeRequestStorage::new(source.metadata()?.len(), move |first, count| {
            let mut buffer = vec![0; count];
            source.read_exact_at(&mut buffer, first)?;
            Ok(buffer)
        });
        let options = NcOpenOptions {
            chunk_cache_bytes: CHUNKS_BYTES_MAX,
            chunk_cache_slots: CHUNKS_MAX,
            max_read_bytes: CHUNK_BYTES_MAX,
            max_chunk_bytes: CHUNK_BYTES_MAX,
            filter_registry: Some(filters()),
            metadata_mode,
            ..NcOpenOptions::default()
        };
        let blocks = BlockCacheStorage::new(Arc::new(ranges), BLOCK_BYTES, BLOCKS_MAX);
        let file = NcFile::from_storage_with_options(Arc::new(blocks), options)?;

        // Parse the metadata now, so that an error in it leads to the fallback.
        file.root_group()?;
        Ok(file)
    };
    match open(NcMetadataMode::Strict) {
        Ok(file) => Ok((file, false)),
        Err(error) => open(NcMetadataMode::Lossy).map(|file| (file, true)).map_err(|_| error),
    }
}

/// Returns the library's filters plus Zstandard.
fn filters() -> FilterRegistry {
    let mut filters = FilterRegistry::new();
    let zstandard = |bytes: &[u8]| -> io::Result<Vec<u8>> {
        let mut chunk = Vec::new();
        let decoder = StreamingDecoder::new(bytes).map_err(io::Error::other)?;
        decoder.take(CHUNK_BYTES_MAX as u64).read_to_end(&mut chunk)?;
        Ok(chunk)
    };
    filters.register(ZSTANDARD, Box::new(move |_, bytes, _| Ok(zstandard(bytes)?)));
    filters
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

//! Extracts one variable of a NetCDF-4 file into a classic file.
//!
//! This runs in the sandbox: a crafted file can make `netcdf-reader` overflow its stack or allocate without end.

use super::cdf5;
use crate::disk;
use forge_adapters::climate_pca::convert::{PIECE_BYTES, PIECE_BYTES_MAX, PIECES_MAX};
use forge_adapters::climate_pca::netcdf::{AttributeValue, Dimension, Variable};
use forge_adapters::faults::{excerpt, nearest};
use forge_adapters::number::Number;
use forge_projections::adapter::Fault;
use hdf5_reader::FilterRegistry;
use netcdf_reader::{
    BlockCacheStorage, Error, NcAttrValue, NcFile, NcGroup, NcMetadataMode, NcOpenOptions, NcSliceInfo,
    NcSliceInfoElem, NcType, NcVariable, RangeRequestStorage,
};
use ruzstd::decoding::StreamingDecoder;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Block size and block count of the metadata cache.
const BLOCK_BYTES: usize = 256 * 1024;
const BLOCKS_MAX: usize = 64;
/// Limits of the decompressed chunk cache. It can be small, because a piece reads each chunk once.
const CHUNKS_BYTES_MAX: usize = 16 << 20;
const CHUNKS_MAX: usize = 1 << 16;
/// Maximum size of a decompressed chunk.
const CHUNK_BYTES_MAX: usize = 256 << 20;
/// HDF5 filter ID of Zstandard.
const ZSTANDARD: u16 = 32015;
/// Maximum length of a coordinate variable.
const COORDINATES_MAX: u64 = 1 << 20;
/// Maximum number of names listed in an `unknown-variable` error.
const NAMES_MAX: usize = 20;

/// The attributes to copy: those that affect values and those that identify coordinates.
const ATTRIBUTES: [&str; 10] = [
    "_FillValue",
    "_Unsigned",
    "add_offset",
    "missing_value",
    "scale_factor",
    "standard_name",
    "units",
    "valid_max",
    "valid_min",
    "valid_range",
];

/// Builds the error for a file that the library cannot read.
pub fn unreadable(why: impl Display) -> Fault {
    let why: String = why.to_string().chars().filter(|c| !c.is_control()).take(300).collect();
    Fault::new("netcdf-unreadable", format!("failed to read the NetCDF-4 file: {why}"))
}

/// Writes one piece of the classic file for the variable `path` of the file `input`. Returns the number of pieces.
///
/// # Errors
/// Fails if the file is corrupt or unsupported, or if the variable is missing or too large.
pub fn convert(input: &str, path: &str, piece: usize, output: &str) -> Result<usize, Fault> {
    let file = open(input).map_err(unreadable)?;
    let root = file.root_group().map_err(unreadable)?;
    let variable = root.variable(path).ok_or_else(|| unknown(root, path))?;
    let mut dimensions: Vec<Dimension> = Vec::new();
    for (index, dimension) in variable.dimensions().iter().enumerate() {
        // Classic files have at most one unlimited dimension, the first.
        let record = index == 0 && dimension.is_unlimited;
        dimensions.push(Dimension { name: dimension.name.clone(), length: dimension.size, record });
    }
    if dimensions.iter().any(|dimension| dimension.length == 0) {
        return Err(unreadable(format!("`{}` is empty", excerpt(path))));
    }
    let (mut variables, mut before) = (Vec::new(), Vec::new());
    for (parents, coordinate, index) in coordinate_variables(root, path, variable) {
        let all = 0..dimensions[index].length;
        let mut values = Vec::new();
        write_numbers(&file, &format!("{parents}{}", coordinate.name), coordinate, all, &mut values)?;
        before.push(values);
        variables.push(classic_variable(&coordinate.name, coordinate, vec![index])?);
    }
    variables.push(classic_variable(path, variable, (0..dimensions.len()).collect())?);
    let runs = runs(path, &dimensions, variables.last().and_then(|variable| variable.kind).map_or(1, Number::bytes))?;
    let mut output = BufWriter::new(File::create(output).map_err(unwritable)?);
    if piece == 0 {
        output.write_all(&cdf5::begin(&dimensions, &variables, &before)).map_err(unwritable)?;
    }
    write_numbers(&file, path, variable, runs[piece].clone(), &mut output)?;
    output.flush().map_err(unwritable)?;
    Ok(runs.len())
}

fn unwritable(error: io::Error) -> Fault {
    disk::fault("scratch-unwritable", "the scratch directory", &error)
}

/// Opens a file, falling back to lenient parsing for HDF5 files that are not strictly NetCDF-4.
fn open(input: &str) -> Result<NcFile, Error> {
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
            max_read_bytes: PIECE_BYTES_MAX as usize,
            max_chunk_bytes: CHUNK_BYTES_MAX,
            filter_registry: Some(filters()),
            metadata_mode,
            ..NcOpenOptions::default()
        };
        let blocks = BlockCacheStorage::new(Arc::new(ranges), BLOCK_BYTES, BLOCKS_MAX);
        let file = NcFile::from_storage_with_options(Arc::new(blocks), options)?;
        file.root_group()?;
        Ok(file)
    };
    open(NcMetadataMode::Strict).or_else(|error| open(NcMetadataMode::Lossy).map_err(|_| error))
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

/// Builds the error for an unknown variable, with a suggestion.
fn unknown(root: &NcGroup, path: &str) -> Fault {
    let mut names = Vec::new();
    let mut groups = vec![(String::new(), root)];
    while let Some((prefix, group)) = groups.pop() {
        names.extend(group.variables.iter().map(|variable| format!("{prefix}{}", variable.name)));
        groups.extend(group.groups.iter().map(|group| (format!("{prefix}{}/", group.name), group)));
    }
    let known: Vec<&str> = names.iter().map(String::as_str).collect();
    // Prefer an exact match in a subgroup over a similar name.
    let in_group = known.iter().find(|name| name.rsplit('/').next() == Some(path));
    let hint = match in_group.copied().or_else(|| nearest(path, &known)) {
        Some(near) => format!("did you mean `{}`?", excerpt(near)),
        None => {
            let names: Vec<String> = known.iter().take(NAMES_MAX).map(|name| excerpt(name)).collect();
            format!("available variables: {}", names.join(", "))
        }
    };
    Fault::new("unknown-variable", format!("the file has no variable `{}`; {hint}", excerpt(path)))
}

/// Finds the coordinate variables of a variable's axes in its own and enclosing groups.
///
/// Returns `(group path, coordinate, axis index)`. An unlimited first axis is skipped, since it counts samples.
fn coordinate_variables<'f>(
    root: &'f NcGroup,
    path: &str,
    variable: &NcVariable,
) -> Vec<(String, &'f NcVariable, usize)> {
    let mut groups = vec![(String::new(), root)];
    let parents = path.trim_matches('/').rsplit_once('/').map_or("", |(parents, _)| parents);
    for name in parents.split('/').filter(|name| !name.is_empty()) {
        let (prefix, group) = groups.last().expect("the list starts with the root");
        let Some(child) = group.groups.iter().find(|child| child.name == name) else { break };
        groups.push((format!("{prefix}{name}/"), child));
    }
    let mut found = Vec::new();
    let axes = variable.dimensions().iter().enumerate();
    for (index, axis) in axes.filter(|(index, axis)| *index > 0 || !axis.is_unlimited) {
        let along = |list: &&NcVariable| {
            let [only] = list.dimensions() else { return false };
            kind(list.dtype()).is_some()
                && only.name == axis.name
                && only.size == axis.size
                && only.size <= COORDINATES_MAX
        };
        for (parents, group) in groups.iter().rev() {
            found.extend(group.variables.iter().filter(along).map(|list| (parents.clone(), list, index)));
        }
    }
    found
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

/// Describes a variable for the classic file.
fn classic_variable(name: &str, variable: &NcVariable, dimensions: Vec<usize>) -> Result<Variable, Fault> {
    let kind = kind(variable.dtype());
    if kind.is_none() {
        return Err(Fault::new("not-numeric", format!("`{}` is not numeric", excerpt(name))));
    }
    let wanted = variable.attributes().iter().filter(|attribute| ATTRIBUTES.contains(&attribute.name.as_str()));
    let attributes =
        wanted.filter_map(|attribute| Some((attribute.name.clone(), attribute_value(&attribute.value)?))).collect();
    Ok(Variable { name: name.into(), dimensions, kind, begin: 0, attributes })
}

/// Converts an attribute, or returns `None` if classic files do not support its type.
fn attribute_value(value: &NcAttrValue) -> Option<AttributeValue> {
    let kind = match value {
        NcAttrValue::Chars(words) => return Some(AttributeValue::Text(words.clone())),
        NcAttrValue::Strings(words) => return Some(AttributeValue::Text(words.join(" "))),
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
        NcAttrValue::UserDefined { .. } => return None,
    };
    Some(AttributeValue::Numbers(kind, value.as_f64_vec()?))
}

/// Splits the samples into ranges, one for each piece.
fn runs(path: &str, dimensions: &[Dimension], number_bytes: u64) -> Result<Vec<std::ops::Range<u64>>, Fault> {
    let samples = dimensions.first().map_or(1, |dimension| dimension.length);
    let mut space = dimensions.iter().skip(1).map(|dimension| dimension.length);
    let sample = space.try_fold(number_bytes, u64::checked_mul).unwrap_or(u64::MAX);
    // Keep the number of pieces within `PIECES_MAX`.
    let run = (PIECE_BYTES / sample).max(samples.div_ceil(PIECES_MAX as u64 - 1)).max(1);
    if run.saturating_mul(sample) > PIECE_BYTES_MAX {
        let detail =
            format!("`{}` has {samples} samples of {sample} bytes, which is too large for one member", excerpt(path));
        return Err(Fault::new("variable-too-large", detail));
    }
    Ok((0..samples).step_by(run as usize).map(|first| first..samples.min(first + run)).collect())
}

/// Writes a range along the first axis as big-endian bytes.
fn write_numbers(
    file: &NcFile,
    path: &str,
    variable: &NcVariable,
    run: std::ops::Range<u64>,
    output: &mut impl Write,
) -> Result<(), Fault> {
    let all = NcSliceInfoElem::Slice { start: 0, end: u64::MAX, step: 1 };
    let mut selections = vec![all; variable.ndim()];
    if let Some(first) = selections.first_mut() {
        *first = NcSliceInfoElem::Slice { start: run.start, end: run.end, step: 1 };
    }
    let slice = NcSliceInfo { selections };
    macro_rules! read {
        ($number:ty) => {
            file.read_variable_slice::<$number>(path, &slice)
                .map_err(unreadable)?
                .iter()
                .try_for_each(|number| output.write_all(&number.to_be_bytes()))
                .map_err(unwritable)
        };
    }
    match variable.dtype() {
        NcType::Byte => read!(i8),
        NcType::Short => read!(i16),
        NcType::Int => read!(i32),
        NcType::Float => read!(f32),
        NcType::Double => read!(f64),
        NcType::UByte => read!(u8),
        NcType::UShort => read!(u16),
        NcType::UInt => read!(u32),
        NcType::Int64 => read!(i64),
        NcType::UInt64 => read!(u64),
        _ => Err(Fault::new("not-numeric", format!("`{}` is not numeric", excerpt(path)))),
    }
}

//! Encodes a NetCDF file in the 64-bit offset format, which every reader supports.
//!
//! Source: NetCDF Users Guide, "NetCDF Classic Format Specification".

use crate::climate_pca::annotations::extent;
use crate::climate_pca::means::bits_of;
use crate::climate_pca::netcdf::{AttributeValue, Kind};
use crate::number::Number;
use alloc::string::String;
use alloc::vec::Vec;

/// The tags that start the lists of a header.
const TAG_DIMENSION: u32 = 10;
const TAG_VARIABLE: u32 = 11;
const TAG_ATTRIBUTE: u32 = 12;
/// Types in `nc_type` order, starting at 1.
const KINDS: [Kind; 6] =
    [Some(Number::BigI8), None, Some(Number::BigI16), Some(Number::BigI32), Some(Number::BigF32), Some(Number::BigF64)];
/// SciPy cannot read a file with one of these attributes, because they replace the fields of its own objects.
const RESERVED_ATTRIBUTES: [&str; 7] = ["data", "dimensions", "fp", "mode", "use_mmap", "variables", "version_byte"];

/// A variable to write to the NetCDF output.
pub struct Variable {
    pub name: String,
    pub dimensions: Vec<usize>,
    pub attributes: Vec<(String, AttributeValue)>,
    /// The values: numbers, or strings with NUL between them. A variable of strings has an extra last dimension, whose
    /// length is that of the longest string.
    pub values: AttributeValue,
}

impl Variable {
    pub fn new(name: &str, dimensions: &[usize], kind: Number, values: Vec<f64>) -> Variable {
        let values = AttributeValue::Numbers(kind, values);
        Variable { name: name.into(), dimensions: dimensions.into(), attributes: Vec::new(), values }
    }

    /// Adds a text attribute unless it is empty.
    pub fn with(mut self, name: &str, text: &str) -> Variable {
        if !text.is_empty() {
            self.attributes.push((name.into(), AttributeValue::Text(text.into())));
        }
        self
    }

    /// Returns the numeric type to store, which must also hold the fill value, or `None` for text.
    fn kind(&self) -> Kind {
        let AttributeValue::Numbers(kind, values) = &self.values else { return None };
        let fill = match self.attributes.iter().find(|(name, _)| name == "_FillValue") {
            Some((_, AttributeValue::Numbers(_, fill))) => fill.as_slice(),
            _ => &[],
        };
        Some(supported(*kind, values.iter().chain(fill)))
    }

    /// Encodes the variable's values for the data section of the file.
    pub fn encode(&self) -> Vec<u8> {
        match &self.values {
            AttributeValue::UserDefined => unreachable!("annotations hold no user-defined values"),
            AttributeValue::Numbers(kind, values) => numbers(self.kind().unwrap_or(*kind), values),
            AttributeValue::Text(text) => {
                let (_, width) = extent(&self.values);
                // Pad each of the NUL-separated strings with zeros to the width of the longest.
                let strings = text.split('\0').map(|string| string.bytes().chain(core::iter::repeat(0)));
                padded(strings.flat_map(|bytes| bytes.take(width as usize)).collect())
            }
        }
    }
}

/// Returns a type of the classic format that holds the values. The format has no unsigned or 64-bit integers.
fn supported<'a>(kind: Number, mut values: impl Iterator<Item = &'a f64>) -> Number {
    if matches!(kind, Number::BigI8 | Number::BigI16 | Number::BigI32 | Number::BigF32 | Number::BigF64) {
        return kind;
    }
    if values.all(|value| f64::from(*value as i32) == *value) { Number::BigI32 } else { Number::BigF64 }
}

fn nc_type(kind: Kind) -> u32 {
    1 + KINDS.iter().position(|known| *known == kind).expect("the type is supported") as u32
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Encodes numbers. A NaN has the same bits on every CPU.
pub fn numbers(kind: Number, values: &[f64]) -> Vec<u8> {
    let f32_bits = |value: f64| if value.is_nan() { 0x7fc0_0000 } else { (value as f32).to_bits() };
    match kind {
        Number::BigF64 => values.iter().map(|value| bits_of(*value).to_be_bytes()).collect::<Vec<_>>().into_flattened(),
        Number::BigF32 => values.iter().flat_map(|value| f32_bits(*value).to_be_bytes()).collect(),
        _ => padded(values.iter().flat_map(|value| kind.encode(*value)).collect()),
    }
}

/// Returns the header of a file whose values start at the offset `begin`.
pub fn header(
    dimensions: &[(String, u64)],
    global: &[(String, AttributeValue)],
    variables: &[Variable],
    mut begin: u64,
) -> Vec<u8> {
    let mut out = Vec::from(*b"CDF\x02");
    // The 0 is the number of records: the file has no unlimited dimension.
    write_words(&mut out, &[0, TAG_DIMENSION, dimensions.len() as u32]);
    for (name, length) in dimensions {
        write_text(&mut out, name);
        write_words(&mut out, &[*length as u32]);
    }
    write_attributes(&mut out, global, None);
    write_words(&mut out, &[TAG_VARIABLE, variables.len() as u32]);
    for variable in variables {
        write_text(&mut out, &variable.name);
        write_words(&mut out, &[variable.dimensions.len() as u32]);
        for dimension in variable.dimensions.iter() {
            write_words(&mut out, &[*dimension as u32]);
        }
        let kind = variable.kind();
        write_attributes(&mut out, &variable.attributes, kind);
        let count: u64 = variable.dimensions.iter().map(|dimension| dimensions[*dimension].1).product();
        // The size fits the format's 32-bit field, because the limit on the solver's memory keeps every variable below
        // 4 GiB.
        let bytes = (count * kind.map_or(1, Number::bytes)).next_multiple_of(4);
        write_words(&mut out, &[nc_type(kind), bytes as u32]);
        out.extend(begin.to_be_bytes());
        begin += bytes;
    }
    out
}

fn write_words(out: &mut Vec<u8>, words: &[u32]) {
    out.extend(words.iter().flat_map(|word| word.to_be_bytes()));
}

/// Writes a string's length, and then its bytes padded to a multiple of 4.
fn write_text(out: &mut Vec<u8>, text: &str) {
    write_words(out, &[text.len() as u32]);
    out.extend(text.as_bytes());
    out.resize(out.len().next_multiple_of(4), 0);
}

/// Writes a list of attributes. `owner` is the type of their variable, which its fill value must have too.
fn write_attributes(out: &mut Vec<u8>, all: &[(String, AttributeValue)], owner: Kind) {
    write_words(out, &[if all.is_empty() { 0 } else { TAG_ATTRIBUTE }, all.len() as u32]);
    for (name, value) in all {
        let suffix = if RESERVED_ATTRIBUTES.contains(&name.as_str()) { "_" } else { "" };
        write_text(out, &[name.as_str(), suffix].concat());
        match value {
            AttributeValue::UserDefined => unreachable!("annotations hold no user-defined values"),
            AttributeValue::Text(value) => {
                write_words(out, &[nc_type(None)]);
                write_text(out, value);
            }
            AttributeValue::Numbers(kind, values) => {
                let kind = match owner {
                    Some(owner) if name == "_FillValue" => owner,
                    _ => supported(*kind, values.iter()),
                };
                write_words(out, &[nc_type(Some(kind)), values.len() as u32]);
                out.extend(numbers(kind, values));
            }
        }
    }
}

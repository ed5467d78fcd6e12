//! Writes the start of a CDF-5 file: everything except the data of the last, large variable.
//!
//! Source: PnetCDF, "CDF-5 file format specification".

use forge_adapters::climate_pca::netcdf::{
    AttributeValue, Dimension, TAG_ATTRIBUTE, TAG_DIMENSION, TAG_VARIABLE, Variable, code_of,
};
use forge_adapters::number::Number;

/// Returns the header and the coordinate data. `before` holds the data of every variable but the last.
///
/// The caller appends the last variable's data, big-endian and unpadded. Only that variable may be a record variable.
pub fn begin(dimensions: &[Dimension], variables: &[Variable], before: &[Vec<u8>]) -> Vec<u8> {
    assert_eq!(before.len() + 1, variables.len(), "expected data for every variable but the last");
    let mut at = header(dimensions, variables, &[]).len() as u64;
    let mut begins = Vec::with_capacity(variables.len());
    for numbers in before {
        begins.push(at);
        at += (numbers.len() as u64).next_multiple_of(4);
    }
    begins.push(at);
    let mut out = header(dimensions, variables, &begins);
    for numbers in before {
        padded(&mut out, numbers);
    }
    out
}

fn header(dimensions: &[Dimension], variables: &[Variable], begins: &[u64]) -> Vec<u8> {
    let mut out = Vec::from(*b"CDF\x05");
    let records = dimensions.iter().find(|dimension| dimension.record).map_or(0, |dimension| dimension.length);
    write_u64(&mut out, records);
    tag(&mut out, TAG_DIMENSION, dimensions.len());
    for dimension in dimensions {
        text(&mut out, &dimension.name);
        write_u64(&mut out, if dimension.record { 0 } else { dimension.length });
    }
    tag(&mut out, TAG_ATTRIBUTE, 0);
    tag(&mut out, TAG_VARIABLE, variables.len());
    for (index, variable) in variables.iter().enumerate() {
        text(&mut out, &variable.name);
        write_u64(&mut out, variable.dimensions.len() as u64);
        variable.dimensions.iter().for_each(|dimension| write_u64(&mut out, *dimension as u64));
        tag(&mut out, TAG_ATTRIBUTE, variable.attributes.len());
        for (name, value) in &variable.attributes {
            text(&mut out, name);
            attribute(&mut out, value);
        }
        out.extend(code_of(variable.kind).to_be_bytes());
        // `vsize`: the size of one record for a record variable, otherwise of the whole variable.
        let lengths = variable.dimensions.iter().map(|d| &dimensions[*d]).filter(|d| !d.record).map(|d| d.length);
        write_u64(&mut out, (lengths.product::<u64>() * variable.kind.map_or(1, Number::bytes)).next_multiple_of(4));
        write_u64(&mut out, begins.get(index).copied().unwrap_or(0));
    }
    out
}

fn write_u64(out: &mut Vec<u8>, number: u64) {
    out.extend(number.to_be_bytes());
}

/// Writes a list's tag and count. Both are 0 for an empty list.
fn tag(out: &mut Vec<u8>, tag: u32, count: usize) {
    out.extend(if count == 0 { 0 } else { tag }.to_be_bytes());
    write_u64(out, count as u64);
}

fn text(out: &mut Vec<u8>, text: &str) {
    write_u64(out, text.len() as u64);
    padded(out, text.as_bytes());
}

fn padded(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend(bytes);
    out.resize(out.len() + bytes.len().next_multiple_of(4) - bytes.len(), 0);
}

fn attribute(out: &mut Vec<u8>, value: &AttributeValue) {
    match value {
        AttributeValue::Text(words) => {
            out.extend(code_of(None).to_be_bytes());
            text(out, words);
        }
        AttributeValue::Numbers(kind, numbers) => {
            out.extend(code_of(Some(*kind)).to_be_bytes());
            write_u64(out, numbers.len() as u64);
            let bytes: Vec<u8> = numbers.iter().flat_map(|number| kind.encode(*number)).collect();
            padded(out, &bytes);
        }
    }
}

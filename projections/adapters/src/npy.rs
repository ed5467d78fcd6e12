//! `.npy`: the header of an array of numbers, read (v1 to v3) and written (v1.0, as `numpy.save` does).
//!
//! Source: NumPy, `numpy/lib/_format_impl.py`. Floats of 4 and 8 bytes, integers and booleans are read, in either byte order.

use crate::faults::{FileFault, shown};
use crate::json;
use crate::number::Number;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Longest header that can be read. Units: bytes.
pub const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Most axes, as in NumPy.
pub const AXES_MAX: usize = 64;

const MAGIC: &[u8; 6] = b"\x93NUMPY";
/// The longest prefix before the text: magic, version, length. Units: bytes.
const PREFIX_BYTES_MAX: u64 = 12;
/// The header, prefix included, is a multiple of this. Units: bytes.
const ALIGN: usize = 64;
/// NumPy pads the header so that the first axis can grow to this many digits.
const GROWTH_DIGITS: usize = 21;

/// The type in which a job computes and writes; little-endian.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dtype {
    F32,
    F64,
}

impl Dtype {
    /// The type of the entries in a file.
    pub fn number(self) -> Number {
        match self {
            Dtype::F32 => Number::F32,
            Dtype::F64 => Number::F64,
        }
    }

    /// Size of an entry. Units: bytes.
    pub fn bytes(self) -> u64 {
        self.number().bytes()
    }

    /// True if every number of a stored type is exact in this type. As in NumPy, 64-bit integers count as doubles.
    pub fn holds(self, number: Number) -> bool {
        match number {
            Number::F32 | Number::BigF32 => self == Dtype::F32,
            Number::F64 | Number::BigF64 => self == Dtype::F64,
            integer => self == Dtype::F64 || integer.bytes() <= 2,
        }
    }
}

/// Gives the array with entries of `dtype`: the blob itself, or a converted copy.
///
/// # Errors
/// The blob cannot be read, or the copy cannot be stored.
pub fn with_dtype(blobs: &dyn Blobs, blob: &Digest, dtype: Dtype) -> Result<Digest, Fault> {
    const PIECE_ENTRIES: u64 = 1 << 18;
    let header = Header::of_blob(blobs, blob)?;
    if header.number == dtype.number() {
        return Ok(*blob);
    }
    let width = header.number.bytes();
    let pieces = (0..header.count()).step_by(PIECE_ENTRIES as usize).map(|first| {
        let count = PIECE_ENTRIES.min(header.count() - first) as usize;
        let (mut bytes, mut values) = (alloc::vec![0; count * width as usize], alloc::vec![0.0; count]);
        blobs.read(blob, header.data_start + first * width, &mut bytes)?;
        header.number.decode(&bytes, &mut values);
        Ok(match dtype {
            Dtype::F32 => values.iter().flat_map(|value| (*value as f32).to_le_bytes()).collect(),
            Dtype::F64 => values.iter().flat_map(|value| value.to_le_bytes()).collect(),
        })
    });
    Ok(Header { number: dtype.number(), ..header.clone() }.store(pieces, blobs)?.0)
}

/// The header of an array.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    pub number: Number,
    /// Entries along each axis; none for a single number.
    pub shape: Vec<u64>,
    /// The first axis varies fastest (Fortran order) instead of the last one.
    pub fortran: bool,
    /// Start of the entries in the file. Units: bytes.
    pub data_start: u64,
}

const SAVE: &str = "write it with numpy.save";

fn bad_header(why: impl fmt::Display) -> FileFault {
    // The reason may repeat long pieces of the file.
    let why: String = why.to_string().chars().filter(|c| !c.is_control()).take(200).collect();
    FileFault::new("npy-header", format!("the header is not one that numpy writes: {why}"), SAVE)
}

fn truncated() -> FileFault {
    FileFault::new("npy-truncated", "the file ends inside its header", "upload the file again, whole")
}

impl Header {
    /// An array in C order, as [`Header::encode`] writes it.
    ///
    /// Shape: `data_start` is set to where [`Header::encode`] ends.
    pub fn c_order(dtype: Dtype, shape: &[u64]) -> Header {
        let number = dtype.number();
        let data_start = text(number, false, shape).len() as u64;
        Header { number, shape: shape.to_vec(), fortran: false, data_start }
    }

    /// Reads the header of an array in memory.
    ///
    /// # Errors
    /// It is not an array that can be read.
    pub fn of_slice(bytes: &[u8]) -> Result<Header, FileFault> {
        read(bytes.len() as u64, &mut |first, buffer| {
            let part = bytes.get(first as usize..).and_then(|b| b.get(..buffer.len()));
            buffer.copy_from_slice(part.ok_or_else(truncated)?);
            Ok(())
        })
    }

    /// Reads the header of a blob.
    ///
    /// # Errors
    /// The blob cannot be read, or it is not an array that can be read.
    pub fn of_blob(blobs: &dyn Blobs, digest: &Digest) -> Result<Header, FileFault> {
        read(blobs.bytes(digest)?, &mut |first, buffer| Ok(blobs.read(digest, first, buffer)?))
    }

    /// The header as bytes: version 1.0, padded to 64 bytes, as `numpy.save` writes it.
    pub fn encode(&self) -> Vec<u8> {
        text(self.number, self.fortran, &self.shape)
    }

    /// Stores an array. `parts` are its entries.
    ///
    /// # Errors
    /// The first error of `parts`, or the array cannot be stored.
    pub fn store(
        &self,
        parts: impl Iterator<Item = Result<Vec<u8>, Fault>>,
        blobs: &dyn Blobs,
    ) -> Result<(Digest, u64), Fault> {
        blobs.put(&mut core::iter::once(Ok(self.encode())).chain(parts))
    }

    /// Number of entries. It cannot overflow: reading the header has checked it.
    pub fn count(&self) -> u64 {
        self.shape.iter().product()
    }

    /// Length of the whole file. Units: bytes.
    pub fn file_bytes(&self) -> u64 {
        self.data_start + self.count() * self.number.bytes()
    }
}

/// Fills a buffer from a given offset.
type Part<'a> = &'a mut dyn FnMut(u64, &mut [u8]) -> Result<(), FileFault>;

fn read(bytes: u64, part: Part<'_>) -> Result<Header, FileFault> {
    let mut prefix = [0; PREFIX_BYTES_MAX as usize];
    let first = &mut prefix[..bytes.min(PREFIX_BYTES_MAX) as usize];
    part(0, first)?;
    if !first.iter().zip(MAGIC).all(|(found, magic)| found == magic) || first.is_empty() {
        let detail = "this is not a .npy file: it does not begin with \\x93NUMPY";
        return Err(FileFault::new("not-npy", detail, SAVE));
    }
    let (start, length) = match first {
        [_, _, _, _, _, _, 1, _, low, high, ..] => (10, u64::from(u16::from_le_bytes([*low, *high]))),
        [_, _, _, _, _, _, 2 | 3, _, a, b, c, d] => (12, u64::from(u32::from_le_bytes([*a, *b, *c, *d]))),
        [_, _, _, _, _, _, major, ..] if !(1..=3).contains(major) => {
            let detail = format!("version {major} of .npy is not known here; 1 to 3 are");
            return Err(FileFault::new("npy-version", detail, SAVE));
        }
        _ => return Err(truncated()),
    };
    if length > HEADER_BYTES_MAX {
        let detail = format!("the header has {length} bytes; at most {HEADER_BYTES_MAX} are read");
        return Err(FileFault::new("npy-header-too-long", detail, SAVE));
    }
    if bytes < start + length {
        return Err(truncated());
    }
    let mut text = alloc::vec![0; length as usize];
    part(start, &mut text)?;
    let header = parse(&text, start + length)?;
    let data = header.shape.iter().try_fold(header.number.bytes(), |product, n| product.checked_mul(*n));
    // The product without empty axes must be addressable too, or an empty axis would hide an overflow.
    let others = header.shape.iter().filter(|n| **n > 0).try_fold(header.number.bytes(), |p, n| p.checked_mul(*n));
    let (Some(data), Some(_)) = (data, others.filter(|p| *p <= i64::MAX as u64)) else {
        let detail = "the shape has more entries than can be addressed";
        return Err(FileFault::new("npy-shape-overflow", detail, "cut the array into several"));
    };
    let expected = header.data_start + data;
    if bytes != expected {
        let detail = format!("dtype and shape ask for a file of {expected} bytes; it has {bytes}");
        return Err(FileFault::new("npy-length", detail, "upload the file again, whole"));
    }
    Ok(header)
}

/// Parses the text of a header: a Python dictionary.
fn parse(text: &[u8], data_start: u64) -> Result<Header, FileFault> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Dictionary {
        descr: Value,
        fortran_order: bool,
        shape: Vec<u64>,
    }
    // JSON has other quotes, brackets and constants, and no comma at the end. Python 2 wrote long integers as `3L`.
    const JSON: [(&str, &str); 11] = [
        ("'", "\""),
        ("(", "["),
        (")", "]"),
        ("True", "true"),
        ("False", "false"),
        ("L,", ","),
        ("L]", "]"),
        (",]", "]"),
        (", ]", "]"),
        (",}", "}"),
        (", }", "}"),
    ];
    let text = core::str::from_utf8(text).map_err(bad_header)?;
    let json = JSON.iter().fold(String::from(text), |text, (python, json)| text.replace(python, json));
    let Dictionary { descr, fortran_order, shape } = serde_json::from_str(&json).map_err(bad_header)?;
    if shape.len() > AXES_MAX {
        return Err(bad_header("shape has too many axes"));
    }
    let unusable = |code, detail| FileFault::new(code, detail, "write it as numpy.save(file, a.astype('f8'))");
    let descr = match &descr {
        Value::String(descr) if descr.starts_with("|O") => {
            return Err(unusable("npy-object", "entries are Python objects; only numbers are read".into()));
        }
        Value::String(descr) if !descr.starts_with("|V") => descr,
        _ => {
            let detail = "entries have several fields; only single numbers are read";
            return Err(unusable("npy-structured", detail.into()));
        }
    };
    let number = Number::of_descr(descr).ok_or_else(|| {
        let detail = format!("entries are {}; floats of 4 and 8 bytes, integers and booleans are read", shown(descr));
        unusable("npy-dtype", detail)
    })?;
    Ok(Header { number, shape, fortran: fortran_order, data_start })
}

/// The whole header in version 1.0.
fn text(number: Number, fortran: bool, shape: &[u64]) -> Vec<u8> {
    let mut axes = String::new();
    for (i, axis) in shape.iter().enumerate() {
        json::write(&mut axes, format_args!("{}{axis}", if i > 0 { ", " } else { "" }));
    }
    if shape.len() == 1 {
        axes.push(',');
    }
    let order = if fortran { "True" } else { "False" };
    let mut text = format!("{{'descr': '{}', 'fortran_order': {order}, 'shape': ({axes}), }}", number.descr());
    let growth = shape.first().map_or(0, |axis| GROWTH_DIGITS - axis.to_string().len());
    // NumPy adds a whole unit of padding where none is needed.
    let unpadded = 10 + text.len() + growth + 1;
    let padding = growth + ALIGN - unpadded % ALIGN;
    text.extend(core::iter::repeat_n(' ', padding));
    text.push('\n');
    let length = u16::try_from(text.len()).expect("an array of a few axes has a short header");
    [MAGIC.as_slice(), &[1, 0], &length.to_le_bytes(), text.as_bytes()].concat()
}

//! Reads `.npy` headers (versions 1 to 3) and writes them exactly as `numpy.save` does (version 1.0).
//!
//! Supports 4- and 8-byte floats, integers and booleans in either byte order. Source: `numpy/lib/_format_impl.py`.

use crate::number::Number;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{FileFault, excerpt};
use forge_spec::json;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum supported header size.
pub const HEADER_BYTES_MAX: u64 = 64 * 1024;
/// Maximum number of dimensions, as in NumPy.
pub const AXES_MAX: usize = 64;

const MAGIC: &[u8; 6] = b"\x93NUMPY";
/// Maximum size of the binary prefix: magic, version and header length.
const PREFIX_BYTES_MAX: u64 = 12;
/// The header, including the prefix, is padded to a multiple of this many bytes.
const ALIGN: usize = 64;
/// NumPy pads the header so that the first axis can grow to this many digits.
const GROWTH_DIGITS: usize = 21;

/// The floating-point type of an output, which is little-endian.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dtype {
    F32,
    F64,
}

impl Dtype {
    /// Returns the corresponding storage type.
    pub fn number(self) -> Number {
        match self {
            Dtype::F32 => Number::F32,
            Dtype::F64 => Number::F64,
        }
    }

    /// Returns the size of one element.
    pub fn bytes(self) -> u64 {
        self.number().bytes()
    }

    /// Returns the type of a stored float, or `None` for an integer.
    pub fn of(number: Number) -> Option<Dtype> {
        match number {
            Number::F32 | Number::BigF32 => Some(Dtype::F32),
            Number::F64 | Number::BigF64 => Some(Dtype::F64),
            _ => None,
        }
    }

    /// Returns `F32` if that is what `numpy.result_type` gives for these types, and `F64` otherwise.
    pub fn promoted(numbers: &[Number]) -> Dtype {
        let is_single = |number: &Number| Dtype::of(*number) == Some(Dtype::F32);
        let fits = |number: &Number| is_single(number) || number.bytes() <= 2;
        if numbers.iter().any(is_single) && numbers.iter().all(fits) { Dtype::F32 } else { Dtype::F64 }
    }

    /// Returns the distance from 1 to the next larger number.
    pub fn epsilon(self) -> f64 {
        if self == Dtype::F32 { f32::EPSILON.into() } else { f64::EPSILON }
    }

    /// Returns the smallest positive number that has full precision.
    pub fn min_normal(self) -> f64 {
        if self == Dtype::F32 { f32::MIN_POSITIVE.into() } else { f64::MIN_POSITIVE }
    }

    /// Returns the largest finite number.
    pub fn max_finite(self) -> f64 {
        if self == Dtype::F32 { f32::MAX.into() } else { f64::MAX }
    }

    /// Rounds to the nearest number of this type.
    #[inline]
    pub fn round(self, value: f64) -> f64 {
        match self {
            Dtype::F32 => (value as f32).into(),
            Dtype::F64 => value,
        }
    }

    /// Rounds `values` to this type and appends them in little-endian order. Every NaN gets the same bits.
    #[inline]
    pub fn encode(self, values: &[f64], out: &mut Vec<u8>) {
        let single = |value: &f64| if value.is_nan() { 0x7fc0_0000 } else { (*value as f32).to_bits() };
        let double = |value: &f64| if value.is_nan() { json::CANONICAL_NAN } else { value.to_bits() };
        let start = out.len();
        out.resize(start + values.len() * self.bytes() as usize, 0);
        let bytes = &mut out[start..];
        match self {
            Dtype::F32 => {
                bytes.as_chunks_mut().0.iter_mut().zip(values).for_each(|(to, x)| *to = single(x).to_le_bytes())
            }
            Dtype::F64 => {
                bytes.as_chunks_mut().0.iter_mut().zip(values).for_each(|(to, x)| *to = double(x).to_le_bytes())
            }
        }
    }
}

/// The header of an array.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    pub number: Number,
    /// Length of each dimension. Empty for a scalar.
    pub shape: Vec<u64>,
    /// Whether the array is in Fortran (column-major) order.
    pub fortran: bool,
    /// Byte offset of the array data.
    pub data_start: u64,
}

const SAVE: &str = "save the array with numpy.save";

/// The codes with which a malformed or unsupported .npy file is rejected.
pub const FAULTS: [FailureCode; 11] = [
    FailureCode::NpyDtype,
    FailureCode::NpyFortranOrder,
    FailureCode::NpyHeader,
    FailureCode::NpyHeaderTooLong,
    FailureCode::NpyLength,
    FailureCode::NpyObject,
    FailureCode::NpyShape,
    FailureCode::NpyShapeOverflow,
    FailureCode::NpyStructured,
    FailureCode::NpyTruncated,
    FailureCode::NpyVersion,
];

fn bad_header(why: impl fmt::Display) -> FileFault {
    // The reason may quote long stretches of the file.
    let why: String = why.to_string().chars().filter(|c| !c.is_control()).take(200).collect();
    FileFault::new(FailureCode::NpyHeader, format!("invalid .npy header: {why}"), SAVE)
}

fn truncated() -> FileFault {
    FileFault::new(FailureCode::NpyTruncated, "the .npy header is truncated", "upload the complete file again")
}

impl Header {
    /// Returns the header of a C-order array, with `data_start` at the end of [`Header::encode`].
    pub fn c_order(dtype: Dtype, shape: &[u64]) -> Header {
        let number = dtype.number();
        let data_start = text(number, false, shape).len() as u64;
        Header { number, shape: shape.to_vec(), fortran: false, data_start }
    }

    /// Reads the header of an array in memory.
    ///
    /// # Errors
    /// If the bytes are not a supported `.npy` array.
    pub fn of_slice(bytes: &[u8]) -> Result<Header, FileFault> {
        Header::of_prefix(bytes, bytes.len() as u64)
    }

    /// The number of leading bytes that always contain the header.
    pub const SPAN_BYTES_MAX: u64 = PREFIX_BYTES_MAX + HEADER_BYTES_MAX;

    /// Reads the header from the start of a file of `file_bytes` bytes.
    ///
    /// # Errors
    /// If the file is not a supported `.npy` array, or `bytes` end within the header.
    pub fn of_prefix(bytes: &[u8], file_bytes: u64) -> Result<Header, FileFault> {
        read(file_bytes, &mut |first, buffer| {
            let part = bytes.get(first as usize..).and_then(|b| b.get(..buffer.len()));
            buffer.copy_from_slice(part.ok_or_else(truncated)?);
            Ok(())
        })
    }

    /// Reads the header of a blob.
    ///
    /// # Errors
    /// If the blob cannot be read or is not a supported `.npy` array.
    pub fn of_blob(blobs: &dyn Blobs, digest: &Digest) -> Result<Header, FileFault> {
        read(blobs.bytes(digest)?, &mut |first, buffer| Ok(blobs.read(digest, first, buffer)?))
    }

    /// Encodes the header as `numpy.save` does: version 1.0, padded to a multiple of 64 bytes.
    pub fn encode(&self) -> Vec<u8> {
        text(self.number, self.fortran, &self.shape)
    }

    /// Stores this header followed by `parts` as a blob, and returns its digest and size.
    ///
    /// # Errors
    /// If a part is an error or the blob cannot be stored.
    pub fn store(
        &self,
        parts: impl Iterator<Item = Result<Vec<u8>, Fault>>,
        blobs: &dyn Blobs,
    ) -> Result<(Digest, u64), Fault> {
        blobs.put(&mut core::iter::once(Ok(self.encode())).chain(parts))
    }

    /// Returns the number of elements. Overflow was ruled out when the header was read.
    pub fn count(&self) -> u64 {
        self.shape.iter().product()
    }

    /// Returns the size of the whole file.
    pub fn file_bytes(&self) -> u64 {
        self.data_start + self.count() * self.number.bytes()
    }
}

/// Fills a buffer from a given offset.
type Part<'a> = &'a mut dyn FnMut(u64, &mut [u8]) -> Result<(), FileFault>;

/// Parses a file's header, and checks that the file has the size that it implies.
fn read(file_bytes: u64, read_at: Part<'_>) -> Result<Header, FileFault> {
    let mut prefix = [0; PREFIX_BYTES_MAX as usize];
    let leading_bytes = &mut prefix[..file_bytes.min(PREFIX_BYTES_MAX) as usize];
    read_at(0, leading_bytes)?;
    if leading_bytes.starts_with(b"PK\x03\x04") {
        return Err(FileFault::new(
            FailureCode::NotNpy,
            "not a .npy file, but a ZIP archive such as numpy.savez writes",
            SAVE,
        ));
    }
    if !leading_bytes.iter().zip(MAGIC).all(|(found, magic)| found == magic) || leading_bytes.is_empty() {
        let detail = "not a .npy file: it does not start with \\x93NUMPY";
        return Err(FileFault::new(FailureCode::NotNpy, detail, SAVE));
    }
    // The magic is followed by the major and the minor version, and then by the length of the header's text.
    let (text_start, text_bytes) = match leading_bytes {
        [_, _, _, _, _, _, 1, _, low, high, ..] => (10, u64::from(u16::from_le_bytes([*low, *high]))),
        [_, _, _, _, _, _, 2 | 3, _, a, b, c, d] => (12, u64::from(u32::from_le_bytes([*a, *b, *c, *d]))),
        [_, _, _, _, _, _, major, ..] if !(1..=3).contains(major) => {
            let detail = format!("unsupported .npy version {major}; expected 1 to 3");
            return Err(FileFault::new(FailureCode::NpyVersion, detail, SAVE));
        }
        _ => return Err(truncated()),
    };
    if text_bytes > HEADER_BYTES_MAX {
        let detail = format!("the .npy header is {text_bytes} bytes; the limit is {HEADER_BYTES_MAX}");
        return Err(FileFault::new(FailureCode::NpyHeaderTooLong, detail, SAVE));
    }
    if file_bytes < text_start + text_bytes {
        return Err(truncated());
    }
    let mut text = alloc::vec![0; text_bytes as usize];
    read_at(text_start, &mut text)?;
    let header = parse(&text, text_start + text_bytes)?;
    let data_bytes = header.shape.iter().try_fold(header.number.bytes(), |product, n| product.checked_mul(*n));
    // Also check the product of the nonzero dimensions, since a zero would mask an overflow.
    let nonzero_product =
        header.shape.iter().filter(|n| **n > 0).try_fold(header.number.bytes(), |p, n| p.checked_mul(*n));
    let (Some(data_bytes), Some(_)) = (data_bytes, nonzero_product.filter(|p| *p <= i64::MAX as u64)) else {
        let detail = "the array's size overflows a 64-bit integer";
        return Err(FileFault::new(FailureCode::NpyShapeOverflow, detail, "split the array into several files"));
    };
    let expected = header.data_start + data_bytes;
    if file_bytes != expected {
        let detail = format!("the .npy header implies a file of {expected} bytes, but it is {file_bytes} bytes");
        return Err(FileFault::new(FailureCode::NpyLength, detail, "upload the complete file again"));
    }
    Ok(header)
}

/// Parses the header's Python dict literal.
fn parse(text: &[u8], data_start: u64) -> Result<Header, FileFault> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Dictionary {
        descr: Value,
        fortran_order: bool,
        shape: Vec<u64>,
    }
    // Rewrite Python syntax as JSON: quotes, brackets, booleans, trailing commas and Python 2 longs such as `3L`.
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
        return Err(bad_header("shape has too many dimensions"));
    }
    let unusable = |code, detail| FileFault::new(code, detail, "save it with numpy.save(file, a.astype('f8'))");
    let descr = match &descr {
        Value::String(descr) if descr.starts_with("|O") => {
            return Err(unusable(FailureCode::NpyObject, "object arrays are not supported".into()));
        }
        Value::String(descr) if !descr.starts_with("|V") => descr,
        _ => {
            let detail = "structured arrays are not supported";
            return Err(unusable(FailureCode::NpyStructured, detail.into()));
        }
    };
    let number = Number::of_descr(descr).ok_or_else(|| {
        let detail =
            format!("unsupported dtype {}; expected float32, float64, an integer type or bool", excerpt(descr));
        unusable(FailureCode::NpyDtype, detail)
    })?;
    Ok(Header { number, shape, fortran: fortran_order, data_start })
}

/// Encodes a complete version 1.0 header.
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
    // Like NumPy, leave room for the length of the first axis to gain digits.
    let growth = shape.first().map_or(0, |axis| GROWTH_DIGITS - axis.to_string().len());
    // The magic, the version and the length take 10 bytes, and the final newline takes one.
    let unpadded = 10 + text.len() + growth + 1;
    // NumPy adds a full block of padding even if the header is already aligned.
    let padding = growth + ALIGN - unpadded % ALIGN;
    text.extend(core::iter::repeat_n(' ', padding));
    text.push('\n');
    let length = u16::try_from(text.len()).expect("the header fits in 64 KiB");
    [MAGIC.as_slice(), &[1, 0], &length.to_le_bytes(), text.as_bytes()].concat()
}

/// Reads little-endian doubles from a blob without a header, starting at element `first`.
///
/// # Errors
/// See [`Blobs::read`].
#[inline]
pub fn doubles(blobs: &dyn Blobs, blob: &Digest, first: u64, count: u64) -> Result<Vec<f64>, Fault> {
    let mut values = alloc::vec![0.0; count as usize];
    blobs.read(blob, first * 8, bytemuck::cast_slice_mut(&mut values))?;
    values.iter_mut().for_each(|value: &mut f64| *value = f64::from_bits(u64::from_le(value.to_bits())));
    Ok(values)
}

/// Encodes values as little-endian doubles, with canonical NaNs.
#[inline]
pub fn bytes_of(values: &[f64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Dtype::F64.encode(values, &mut bytes);
    bytes
}

//! Interprets the NetCDF attributes that affect a variable's values: `_Unsigned`, packing, fill values and valid range.
//!
//! Source: NetCDF Users Guide, "Attribute Conventions". Where it is ambiguous, we follow netCDF4-python.

use super::netcdf::{AttributeValue, Variable};
use super::problem::Problem;
use crate::number::Number;
use alloc::format;
use alloc::vec::Vec;
use forge_event::FailureCode;
use forge_spec::faults::{FileFault, excerpt};
use forge_spec::results::format::counted;
use serde::{Deserialize, Serialize};

/// NetCDF's default fill value for `float` and `double`: 0x1.ep+122.
const FLOAT_FILL: f64 = f64::from_bits(0x479e_0000_0000_0000);

/// Maximum length of `_FillValue` and of `missing_value`.
const MISSING_MAX: usize = 16;

/// How to turn a variable's stored values into physical values.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Decoding {
    pub number: Number,
    pub packing: Option<Packing>,
    /// Stored values that denote missing data, in addition to NaN.
    pub missing: Vec<f64>,
    /// Stored values outside this range are missing.
    pub valid: Option<(f64, f64)>,
    /// For a variable of bytes without `_FillValue`, the byte that NetCDF stores where nothing was written. That byte
    /// counts as data, because all 256 values are commonly in use.
    pub unwritten_byte: Option<u8>,
}

/// How a packed NetCDF variable is unpacked: its `scale_factor` and `add_offset`, and whether each is applied in single
/// precision.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Packing {
    scale: f64,
    offset: f64,
    single_product: bool,
    single_sum: bool,
}

impl Decoding {
    /// Returns a decoding that leaves the stored values unchanged: no scaling, no fill values and no valid range.
    pub fn plain(number: Number) -> Decoding {
        Decoding { number, packing: None, missing: Vec::new(), valid: None, unwritten_byte: None }
    }

    /// Whether every decoded value is exact in single precision.
    pub fn is_single(&self) -> bool {
        match self.packing {
            Some(packing) => packing.single_sum || (packing.single_product && packing.offset == 0.0),
            None => self.number.bytes() <= 2 || matches!(self.number, Number::F32 | Number::BigF32),
        }
    }

    /// Returns the spacing of the representable values near `magnitude`, or 0 for doubles and plain integers.
    pub fn resolution(&self, magnitude: f64) -> f64 {
        match (self.number, self.packing) {
            (Number::F32 | Number::BigF32, _) => magnitude * f64::from(f32::EPSILON),
            (Number::F64 | Number::BigF64, _) | (_, None) => 0.0,
            (_, Some(packing)) => packing.scale.abs(),
        }
    }

    /// Decodes stored values into `out`, with `marker` (NaN or infinity) for fill values and invalid ones.
    #[inline(always)]
    pub fn decode(&self, bytes: &[u8], marker: f64, out: &mut [f64]) {
        self.number.decode(bytes, out);
        for missing in self.missing.iter().copied() {
            for x in out.iter_mut() {
                *x = if *x == missing { marker } else { *x };
            }
        }
        if let Some((low, high)) = self.valid {
            for x in out.iter_mut() {
                *x = if *x < low || *x > high { marker } else { *x };
            }
        }
        if let Some(Packing { scale, offset, single_product, single_sum }) = self.packing {
            let round = |value: f64, single: bool| if single { f64::from(value as f32) } else { value };
            for x in out.iter_mut() {
                *x = round(round(*x * scale, single_product) + offset, single_sum);
            }
        }
    }

    /// Reads the attributes of a variable. Also returns one problem per ignored attribute.
    ///
    /// # Errors
    /// Fails if the variable is not numeric or its packing attributes are invalid.
    pub fn of(variable: &Variable) -> Result<(Decoding, Vec<Problem>), FileFault> {
        let name = excerpt(&variable.name);
        let Some(number) = variable.kind else {
            return Err(FileFault::new(
                FailureCode::NotNumeric,
                format!("`{name}` is not numeric"),
                "choose a numeric variable",
            ));
        };
        let is_long =
            |name| matches!(variable.attribute(name), Some(AttributeValue::Numbers(_, all)) if all.len() > MISSING_MAX);
        if is_long("_FillValue") || is_long("missing_value") {
            let detail = format!("`{name}` declares more than {MISSING_MAX} fill and missing values");
            return Err(FileFault::new(FailureCode::TooManyFillValues, detail, "use a single `_FillValue` per file"));
        }
        let is_marked_unsigned = matches!(variable.text("_Unsigned"), Some("true" | "True"));
        let unsigned = match number {
            _ if !is_marked_unsigned => None,
            Number::BigI8 => Some(Number::BigU8),
            Number::BigI16 => Some(Number::BigU16),
            Number::BigI32 => Some(Number::BigU32),
            Number::BigI64 => Some(Number::BigU64),
            _ => None,
        };
        let stored = Stored { variable, number, unsigned: unsigned.is_some() };
        let mut warnings = Vec::new();
        for attribute in ["_FillValue", "missing_value"] {
            let may_name_a_value = match variable.attribute(attribute) {
                // A text such as "none" names no value, whereas "-999" does.
                Some(AttributeValue::Text(text)) => text.contains(|c: char| c.is_ascii_digit()),
                Some(AttributeValue::UserDefined) => true,
                _ => continue,
            };
            let text = format!("ignored attribute `{attribute}` of `{name}`: expected a number");
            if may_name_a_value {
                warnings.push(Problem::doubt(FailureCode::UndeclaredFillValue, text));
            } else {
                warnings.push(Problem::warning(text));
            }
        }
        let mut valid = stored.valid_range(&mut warnings);
        // Some versions of NEMO write a minimum above the maximum, which would mask every value.
        if valid.take_if(|(low, high)| *low > *high).is_some() {
            let text = format!("ignored the valid range of `{name}`, whose minimum exceeds its maximum");
            warnings.push(Problem::warning(text));
        }
        let packing = packing(variable, number)?;
        let unwritten_byte = match number {
            _ if variable.attribute("_FillValue").is_some() => None,
            Number::BigI8 => Some((-127i8).cast_unsigned()),
            Number::BigU8 => Some(255),
            _ => None,
        };
        let number = unsigned.unwrap_or(number);
        Ok((Decoding { number, packing, missing: stored.missing(), valid, unwritten_byte }, warnings))
    }
}

/// Converts attribute values to the variable's stored type.
struct Stored<'a> {
    variable: &'a Variable,
    number: Number,
    /// Whether `_Unsigned` is set, so that negative stored values stand for large positive ones.
    unsigned: bool,
}

impl Stored<'_> {
    /// Converts `value` to the stored type, or returns `None` if it is not representable.
    fn stored(&self, value: f64) -> Option<f64> {
        let bits = 8 * self.number.bytes() as i32;
        let (low, high) = match self.number {
            Number::BigF32 => return Some(f64::from(value as f32)),
            Number::BigF64 => return Some(value),
            Number::BigI8 | Number::BigI16 | Number::BigI32 | Number::BigI64 => (-power(bits - 1), power(bits - 1)),
            _ => (0.0, power(bits)),
        };
        // `high` is exclusive, except for 64-bit types, whose largest integers round up to `high` as doubles.
        let fits = value >= low && (value < high || (value == high && bits == 64));
        let is_integer = value as i128 as f64 == value;
        if !fits || !is_integer {
            return None;
        }
        // With `_Unsigned`, a negative value stands for the unsigned number with the same bits.
        Some(if self.unsigned && value < 0.0 { value + power(bits) } else { value })
    }

    /// Returns `_FillValue` (or the default fill value) and every `missing_value`.
    fn missing(&self) -> Vec<f64> {
        let numbers = |name: &str| match self.variable.attribute(name) {
            Some(AttributeValue::Numbers(_, numbers)) if !numbers.is_empty() => Some(numbers.as_slice()),
            _ => None,
        };
        // The NetCDF library ignores `_Unsigned`, so such a variable has the default fill value of its signed type.
        let default = match self.number {
            Number::BigI8 | Number::BigU8 => None,
            Number::BigI16 => Some(-32767.0),
            Number::BigI32 => Some(-2147483647.0),
            Number::BigI64 => Some(-9223372036854775806.0),
            Number::BigU16 => Some(65535.0),
            Number::BigU32 => Some(4294967295.0),
            Number::BigU64 => Some(18446744073709551614.0),
            _ => Some(FLOAT_FILL),
        };
        let fill = numbers("_FillValue").unwrap_or(default.as_slice());
        let mut missing: Vec<f64> = Vec::new();
        for value in fill.iter().chain(numbers("missing_value").unwrap_or_default()) {
            // Ignore values that the type cannot represent.
            match self.stored(*value) {
                Some(value) if !value.is_nan() && !missing.contains(&value) => missing.push(value),
                _ => {}
            }
        }
        missing
    }

    /// Returns `valid_range`, falling back to `valid_min` and `valid_max`.
    fn valid_range(&self, warnings: &mut Vec<Problem>) -> Option<(f64, f64)> {
        let mut limits = |name: &str, count: usize| -> Option<Vec<f64>> {
            let found = self.variable.attribute(name)?;
            let numbers = match found {
                AttributeValue::Numbers(_, numbers) if numbers.len() == count => numbers.as_slice(),
                _ => &[],
            };
            // Use a limit only if the stored type represents it exactly. Any other limit was meant for the unpacked
            // values or for another precision, and would mask the wrong values.
            let stored_exactly = |value: &f64| {
                let signed = Stored { unsigned: false, ..*self }.stored(*value);
                if signed == Some(*value) { self.stored(*value) } else { None }
            };
            let exact: Option<Vec<f64>> = numbers.iter().map(stored_exactly).collect();
            let usable = exact.filter(|exact| exact.len() == count);
            if usable.is_none() {
                warnings.push(Problem::warning(format!(
                    "ignored attribute `{name}` of `{}`: expected {} of the variable's type",
                    excerpt(&self.variable.name),
                    counted(count as u64, "value")
                )));
            }
            usable
        };
        if let Some([low, high]) = limits("valid_range", 2).as_deref() {
            return Some((*low, *high));
        }
        match (limits("valid_min", 1), limits("valid_max", 1)) {
            (None, None) => None,
            (low, high) => {
                Some((low.map_or(f64::NEG_INFINITY, |low| low[0]), high.map_or(f64::INFINITY, |high| high[0])))
            }
        }
    }
}

/// Returns 2^`exponent`, for exponents from 0 to 64.
fn power(exponent: i32) -> f64 {
    (1u128 << exponent) as f64
}

/// Returns `scale_factor` and `add_offset`, and records where NumPy would compute in single precision:
/// when one operand is a `float32` and neither is wider.
fn packing(variable: &Variable, stored: Number) -> Result<Option<Packing>, FileFault> {
    let number = |name: &str| match variable.attribute(name) {
        None => Ok(None),
        Some(AttributeValue::Numbers(kind, numbers)) if numbers.len() == 1 && numbers[0].is_finite() => {
            Ok(Some((*kind, numbers[0])))
        }
        Some(_) => {
            let detail = format!("`{name}` of `{}` must be a single finite number", excerpt(&variable.name));
            let fix = "fix the attribute with `ncatted` or through xarray's `encoding`";
            Err(FileFault::new(FailureCode::BadPacking, detail, fix))
        }
    };
    let scale = number("scale_factor")?;
    let offset = number("add_offset")?;
    let fits_single = |a| matches!(a, Number::BigI8 | Number::BigU8 | Number::BigI16 | Number::BigU16 | Number::BigF32);
    let yields_single = |a, b| fits_single(a) && fits_single(b) && (a == Number::BigF32 || b == Number::BigF32);
    if scale.is_none() && offset.is_none() {
        return Ok(None);
    }
    let scale_factor = scale.map_or(1.0, |(_, value)| value);
    let add_offset = offset.map_or(0.0, |(_, value)| value);
    let product_type = match scale {
        None => stored,
        Some((kind, _)) if yields_single(stored, kind) => Number::BigF32,
        // With scale 1 and offset 0, netCDF4-python does no arithmetic, and only casts to the type of `scale_factor`.
        // The result is then in single precision whatever the stored type is.
        Some((Number::BigF32, _)) if scale_factor == 1.0 && add_offset == 0.0 && offset.is_some() => Number::BigF32,
        Some(_) => Number::BigF64,
    };
    let single_product = scale.is_some() && product_type == Number::BigF32;
    let single_sum = offset.is_some_and(|(kind, _)| yields_single(product_type, kind));
    Ok(Some(Packing { scale: scale_factor, offset: add_offset, single_product, single_sum }))
}

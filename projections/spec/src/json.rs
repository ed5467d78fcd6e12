//! Formatting primitives for results and job metadata.

use alloc::string::String;
use core::fmt::Write;
use forge_contract::adapter::Metadata;
use serde_json::Value;

/// The bit pattern of every NaN in a result. CPUs differ in the sign and payload of the NaNs they produce.
pub const CANONICAL_NAN: u64 = 0x7ff8_0000_0000_0000;

/// Appends the shortest representation of `value` that round-trips, always with a decimal point or an exponent.
///
/// # Panics
/// If `value` is not finite.
pub fn float(out: &mut String, value: f64) {
    assert!(value.is_finite(), "only finite floats are written as JSON numbers");
    write(out, format_args!("{value:?}"));
}

/// Appends formatted text.
pub fn write(out: &mut String, text: core::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a string does not fail");
}

/// Builds job metadata from name-value pairs.
pub fn object<const N: usize>(fields: [(&str, Value); N]) -> Metadata {
    fields.into_iter().map(|(name, value)| (name.into(), value)).collect()
}

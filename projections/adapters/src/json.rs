//! Canonical JSON: fixed field order, no white space, and the shortest text of a float that reads back to the same bits.

use alloc::string::String;
use core::fmt::Write;
use forge_projections::adapter::Metadata;
use serde_json::Value;

/// The bits of every NaN in a result. CPUs differ in the sign and payload of the NaN that an operation gives.
pub const CANONICAL_NAN: u64 = 0x7ff8_0000_0000_0000;

/// Writes a finite float: the shortest text that reads back to the same bits, always with a point or an exponent.
///
/// # Panics
/// If `value` is not finite: JSON has no text for it.
pub fn float(out: &mut String, value: f64) {
    assert!(value.is_finite(), "only finite floats are written as JSON numbers");
    write(out, format_args!("{value:?}"));
}

/// Appends formatted text.
pub fn write(out: &mut String, text: core::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to a string does not fail");
}

/// An object with these fields.
pub fn object<const N: usize>(fields: [(&str, Value); N]) -> Metadata {
    fields.into_iter().map(|(name, value)| (name.into(), value)).collect()
}

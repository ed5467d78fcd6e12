//! Result documents: their common parts, and the trait through which a kind describes and presents its result.
//!
//! Each kind defines its document in `<kind>/result.rs`. Clients look up the kind's [`ResultFormat`] and render the
//! [`Report`] it returns, so they contain no code for any particular kind.

pub mod format;
pub mod report;

use crate::canonical::canonical;
use crate::fields::{Field, Type, list, number, optional, required};
use crate::json::CANONICAL_NAN;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use forge_event::Digest;
use report::{Report, Summary};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Version of the document format, written to `format`.
const FORMAT: u64 = 1;

/// The key figures of a result, as pairs of a name and a value. When jobs are compared in a table, each name becomes a
/// column heading.
pub type Numbers = Vec<(String, f64)>;

/// The result document of one kind of job.
pub trait Document: Serialize + DeserializeOwned {
    /// The kind's name, written to `kind`.
    const KIND: &'static str;
    /// Whether this kind can estimate its result from the shards that have finished, while the job is still running.
    const HAS_RUNNING_ESTIMATE: bool = false;

    /// Describes the fields other than `kind` and `format`. An optional field may be absent or `null`.
    fn fields() -> Vec<Field>;

    /// Returns the one-line form shown in job lists: the quantity that the job's spec has asked for.
    ///
    /// The spec is passed unparsed, because a list has many jobs, and most kinds do not need it.
    fn summary(&self, spec_json: &[u8]) -> Summary;

    /// Returns the key figures of the result, most important first. Users compare the jobs of a parameter sweep by
    /// these figures.
    fn numbers(&self, _spec_json: &[u8]) -> Numbers {
        Vec::new()
    }

    /// Returns the result prepared for display. The report's `summary` is left empty, because the caller sets it.
    ///
    /// `spec` and `metadata` are the job's, as returned by the REST API. Details that depend on them are omitted if
    /// they cannot be read.
    fn report(&self, spec: &Value, metadata: &Metadata) -> Report;

    /// Serializes the document as canonical JSON, starting with `kind` and `format`.
    fn encode(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Tagged<'a, D> {
            kind: &'static str,
            format: u64,
            #[serde(flatten)]
            document: &'a D,
        }
        canonical(&Tagged { kind: Self::KIND, format: FORMAT, document: self })
    }
}

/// A [`Document`] type, erased so that it can be looked up by kind. The functions take the serialized document,
/// and then the job's spec.
#[derive(Clone, Copy, Debug)]
pub struct ResultFormat {
    pub has_running_estimate: bool,
    /// All fields, including `kind` and `format`.
    pub fields: fn() -> Vec<Field>,
    pub summary: fn(&[u8], &[u8]) -> serde_json::Result<Summary>,
    /// Returns the finite figures among a document's [`Document::numbers`].
    pub numbers: fn(&[u8], &[u8]) -> serde_json::Result<Numbers>,
    pub report: fn(&[u8], &Value, &Metadata) -> serde_json::Result<Report>,
}

impl ResultFormat {
    /// Returns the format of the document type `D`.
    pub const fn of<D: Document>() -> ResultFormat {
        ResultFormat {
            has_running_estimate: D::HAS_RUNNING_ESTIMATE,
            fields: || {
                let kind = required("kind", Type::Enum(&[D::KIND]), "The kind of job.");
                let format = required("format", Type::Integer(FORMAT..=FORMAT), "Version of the document format.");
                [kind, format].into_iter().chain(D::fields()).collect()
            },
            summary: |document, spec_json| Ok(serde_json::from_slice::<D>(document)?.summary(spec_json)),
            numbers: |document, spec_json| {
                let numbers = serde_json::from_slice::<D>(document)?.numbers(spec_json);
                Ok(numbers.into_iter().filter(|(_, number)| number.is_finite()).collect())
            },
            report: |document, spec, metadata| {
                let document: D = serde_json::from_slice(document)?;
                let summary = document.summary(&serde_json::to_vec(spec)?);
                Ok(Report { summary, ..document.report(spec, metadata) })
            },
        }
    }
}

/// A float that survives JSON exactly, including NaN and the infinities: `{"value":0.5,"bits":"0x3fe0000000000000"}`.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(into = "FloatObject", try_from = "FloatObject")]
pub struct Float(pub f64);

#[derive(Serialize, Deserialize)]
struct FloatObject {
    value: Option<f64>,
    bits: String,
}

impl Float {
    /// Returns the value unless it is NaN or infinite.
    pub fn finite(self) -> Option<f64> {
        if self.0.is_finite() { Some(self.0) } else { None }
    }

    /// Describes this type's JSON form.
    pub fn describe() -> Type {
        Type::Object(vec![
            optional("value", number(), "The number; `null` for NaN and infinities."),
            required("bits", Type::String, "The IEEE 754 bit pattern in hexadecimal, such as `0x3fe0000000000000`."),
        ])
    }
}

impl From<Float> for FloatObject {
    fn from(float: Float) -> FloatObject {
        let bits = if float.0.is_nan() { CANONICAL_NAN } else { float.0.to_bits() };
        FloatObject { value: float.finite(), bits: format!("{bits:#018x}") }
    }
}

impl TryFrom<FloatObject> for Float {
    type Error = core::num::ParseIntError;

    fn try_from(object: FloatObject) -> Result<Float, Self::Error> {
        u64::from_str_radix(object.bits.trim_start_matches("0x"), 16).map(|bits| Float(f64::from_bits(bits)))
    }
}

/// An output file, stored as a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct File {
    pub digest: Digest,
    pub bytes: u64,
}

impl File {
    /// Describes this type's JSON form.
    pub fn describe() -> Type {
        Type::Object(vec![
            required("digest", Type::Blob, "Download the file from `/v1/blobs/{digest}`."),
            required("bytes", unsigned(), "File size."),
        ])
    }
}

impl From<(Digest, u64)> for File {
    fn from((digest, bytes): (Digest, u64)) -> File {
        File { digest, bytes }
    }
}

pub fn unsigned() -> Type {
    Type::Integer(0..=u64::MAX)
}

pub fn list_of(items: Type) -> Type {
    list(items, 0..=usize::MAX)
}

pub fn warnings_field() -> Field {
    optional("warnings", list_of(Type::String), "Input problems that were worked around, and caveats about the result.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_round_trip_exactly() {
        for (value, json) in [
            (10.450583572185565, r#"{"value":10.450583572185565,"bits":"0x4024e6b2e3d54dc0"}"#),
            (-0.0, r#"{"value":-0.0,"bits":"0x8000000000000000"}"#),
            (f64::INFINITY, r#"{"value":null,"bits":"0x7ff0000000000000"}"#),
        ] {
            assert_eq!(canonical(&Float(value)), json.as_bytes());
            let parsed: Float = serde_json::from_str(json).expect("a valid float");
            assert_eq!(parsed.0.to_bits(), value.to_bits());
        }
    }

    #[test]
    fn every_nan_has_the_same_bits() {
        assert_eq!(canonical(&Float(-f64::NAN)), br#"{"value":null,"bits":"0x7ff8000000000000"}"#);
    }
}

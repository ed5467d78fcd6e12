//! The spec of a `blas` job.

use super::fields::describe;
use crate::npy::Dtype;
use crate::waivers::{Doubts, Tolerance};
use alloc::format;
use alloc::vec::Vec;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::Faults;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum tile height or width, in entries.
pub const TILE_SIDE_MAX: u64 = 1 << 32;
/// The problems that fail a job unless it waives them.
pub const DOUBTS: Doubts = &["inexact_integers", "not_symmetric", "overflow", "underflow"];

pub(super) const OPS: [&str; 5] = ["gemm", "syrk", "gemv", "gemm_batched", "cholesky"];
pub(super) const DTYPES: [&str; 2] = ["f32", "f64"];

/// The operation that a `blas` job performs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// `alpha·op(A)·op(B) + beta·C`.
    Gemm,
    /// `alpha·op(A)·op(A)ᵀ + beta·C`. Only the lower triangle is computed.
    Syrk,
    /// `alpha·op(A)·b + beta·c`.
    Gemv,
    /// A batch of `Gemm` along the first axis.
    GemmBatched,
    /// The lower factor L of `A = L·Lᵀ`.
    Cholesky,
}

impl Op {
    /// Returns the name used in specs.
    pub fn name(self) -> &'static str {
        OPS[self as usize]
    }
}

/// A validated spec. The field order is that of the canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub op: Op,
    /// The type of the output. `None` derives it from the operands.
    pub dtype: Option<Dtype>,
    #[serde(rename = "transA")]
    pub trans_a: bool,
    #[serde(rename = "transB")]
    pub trans_b: bool,
    /// The scalar α in α·A·B + β·C.
    pub alpha: f64,
    /// The scalar β in α·A·B + β·C, if the client set it. [`Spec::beta`] applies the default.
    beta: Option<f64>,
    #[serde(rename = "A")]
    pub a: Digest,
    #[serde(rename = "B")]
    pub b: Option<Digest>,
    #[serde(rename = "C")]
    pub c: Option<Digest>,
    /// Tile height and width.
    pub tile: Option<[u64; 2]>,
    pub strict: bool,
    /// The doubts about the input that the job accepts as warnings, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waive: Vec<FailureCode>,
}

impl Spec {
    /// Validates a client's spec.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        let mut spec: Spec = describe().read(value, faults)?;
        spec.check_operands(faults);
        spec.waive.sort_unstable_by_key(|code| code.name());
        spec.waive.dedup();
        Some(Spec { beta: Some(spec.beta()), ..spec })
    }

    /// Returns which problems with the input this job accepts.
    pub fn tolerance(&self) -> Tolerance<'_> {
        Tolerance { doubts: DOUBTS, is_strict: self.strict, waived: &self.waive }
    }

    /// Returns the multiplier of C. It defaults to 1 if there is a C, which would otherwise be silently ignored.
    pub fn beta(&self) -> f64 {
        self.beta.unwrap_or(if self.c.is_some() && self.op != Op::Cholesky { 1.0 } else { 0.0 })
    }

    /// Returns the input blobs, sorted and deduplicated.
    pub fn inputs(&self) -> Vec<Digest> {
        let mut inputs: Vec<Digest> = [Some(self.a), self.b, self.c].into_iter().flatten().collect();
        inputs.sort_unstable();
        inputs.dedup();
        inputs
    }

    /// Adds faults for operands that are missing or do not apply to the operation.
    fn check_operands(&self, faults: &mut Faults) {
        let op = self.op.name();
        let mut reject_if = |name: &str, is_given: bool, why: &str| {
            if is_given {
                let detail = format!("`{name}` does not apply to {op}: {why}");
                faults.add(format!("/spec/{name}"), FailureCode::NotApplicable, detail, "remove it");
            }
        };
        let is_cholesky = self.op == Op::Cholesky;
        let has_one_operand = is_cholesky || self.op == Op::Syrk;
        reject_if("B", has_one_operand && self.b.is_some(), "it takes no second matrix");
        reject_if(
            "transB",
            (has_one_operand || self.op == Op::Gemv) && self.trans_b,
            "there is no matrix B to transpose",
        );
        reject_if("transA", is_cholesky && self.trans_a, "A is symmetric");
        reject_if("alpha", is_cholesky && self.alpha != 1.0, "it has no product to scale");
        reject_if("beta", is_cholesky && self.beta() != 0.0, "it has no matrix C to add");
        reject_if("C", is_cholesky && self.c.is_some(), "it has no matrix C to add");
        if !has_one_operand && self.b.is_none() {
            let fix = "add `B=@b.npy`, or set `op=syrk` or `op=cholesky`, which take only A";
            faults.add("/spec/B", FailureCode::MissingField, format!("`B` is required for {op}"), fix);
        }
        if !is_cholesky && self.beta() != 0.0 && self.c.is_none() {
            let detail = "`C` is required when `beta` is nonzero";
            faults.add("/spec/C", FailureCode::MissingField, detail, "add `C=@c.npy`, or omit `beta`");
        }
        if is_cholesky && self.tile.is_some_and(|[rows, cols]| rows != cols) {
            let detail = "cholesky requires square tiles";
            faults.add("/spec/tile", FailureCode::OutOfRange, detail, "use the same height and width");
        }
    }
}

/// Returns the name used in specs.
pub fn dtype_name(dtype: Dtype) -> &'static str {
    DTYPES[dtype as usize]
}

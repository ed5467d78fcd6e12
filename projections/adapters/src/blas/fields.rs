//! The fields of a `blas` spec.

use super::spec::{DOUBTS, DTYPES, OPS, TILE_SIDE_MAX};
use crate::waivers;
use alloc::vec;
use forge_spec::fields::{Kind, Type, list, number, optional, required, with_default};
use serde_json::json;

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    let blob = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";
    Kind {
        name: "blas",
        summary: "Dense linear algebra on matrices stored as `.npy` files:\n\n\
            - `gemm`: alpha·A·B + beta·C\n\
            - `syrk`: alpha·A·Aᵀ + beta·C\n\
            - `gemv`: alpha·A·b + beta·c, where `B` and `C` are vectors\n\
            - `gemm_batched`: `gemm` on 3-D arrays, batched along the first axis\n\
            - `cholesky`: the lower triangular L with A = L·Lᵀ",
        fields: vec![
            with_default("op", Type::Enum(&OPS), "gemm", "The operation to perform."),
            optional("dtype", Type::Enum(&DTYPES), "Element type of the output; the arithmetic is always f64. Defaults to `f32` if NumPy's product of the operands would be float32, and to `f64` otherwise."),
            with_default("transA", Type::Boolean, false, "Transpose A. Not valid for `cholesky`."),
            with_default("transB", Type::Boolean, false, "Transpose B. Only valid for `gemm` and `gemm_batched`."),
            with_default("alpha", number(), 1.0, "Scalar multiplier of the product. Not valid for `cholesky`."),
            optional("beta", number(), "Scalar multiplier of C. Defaults to 1 if there is a `C`, and to 0 otherwise. Not valid for `cholesky`."),
            required("A", Type::File, "First matrix."),
            optional("B", Type::File, "Second matrix or vector. Required for `gemm`, `gemm_batched` and `gemv`; not valid otherwise."),
            optional("C", Type::File, "Matrix or vector to add. Required if `beta` is nonzero."),
            optional(
                "tile",
                list(Type::Integer(1..=TILE_SIDE_MAX), 2..=2),
                "Height and width of the tile that each shard computes. Chosen automatically by default. Affects the plan, never the result.",
            )
            .unit("entries"),
            with_default("strict", Type::Boolean, false, "Treat warnings as errors."),
            waivers::field(DOUBTS),
        ],
        variants: vec![],
        example: json!({"op": "gemm", "A": blob, "B": blob}),
    }
}

//! The fields of a `blas` spec.

use super::spec::{DTYPES, OPS, TILE_SIDE_MAX};
use crate::fields::{Kind, Type, list, number, optional, required, with_default};
use alloc::vec;
use serde_json::json;

pub fn describe() -> Kind {
    let blob = "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85";
    Kind {
        name: "blas",
        summary: "Operations on large matrices in `.npy` blobs:\n\n\
            | `op` | result |\n|---|---|\n\
            | `gemm` | alpha·A·B + beta·C |\n\
            | `syrk` | alpha·A·Aᵀ + beta·C |\n\
            | `gemv` | alpha·A·b + beta·c, where `B` and `C` are vectors |\n\
            | `gemm_batched` | `gemm` for each item of the first of three axes |\n\
            | `cholesky` | the lower triangular L with A = L·Lᵀ |",
        fields: vec![
            required("op", Type::Enum(&OPS), "The operation."),
            required("dtype", Type::Enum(&DTYPES), "Type of the entries, and of the arithmetic."),
            with_default("transA", Type::Boolean, false, "Transposes A. Not for `cholesky`."),
            with_default("transB", Type::Boolean, false, "Transposes B. For `gemm` and `gemm_batched`."),
            with_default("alpha", number(), 1.0, "Factor of the product. Not for `cholesky`."),
            with_default("beta", number(), 0.0, "Factor of C. Not for `cholesky`."),
            required("A", Type::Blob, "First matrix."),
            optional("B", Type::Blob, "Second matrix or vector. Required for `gemm`, `gemm_batched` and `gemv`, else not allowed."),
            optional("C", Type::Blob, "Matrix or vector that is added. Required if `beta` is not 0."),
            optional(
                "tile",
                list(Type::Integer(1..=TILE_SIDE_MAX), 2..=2),
                "Rows and columns that one shard computes. Without it the hub chooses. Changes the plan, never the result.",
            )
            .unit("entries"),
        ],
        variants: vec![],
        example: json!({"op": "gemm", "dtype": "f64", "A": blob, "B": blob}),
    }
}

//! The result document of a `blas` job.

use super::spec::{DTYPES, OPS, Op};
use crate::npy::Dtype;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, Type, required};
use forge_spec::results::format::grouped;
use forge_spec::results::report::{Content, Heatmaps, Raster, Report, Summary};
use forge_spec::results::{Document, File, Numbers, list_of, unsigned, warnings_field};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The result document of a `blas` job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct BlasResult {
    pub op: Op,
    pub dtype: Dtype,
    pub shape: Vec<u64>,
    #[serde(rename = "C")]
    pub output: File,
    pub warnings: Vec<String>,
}

impl Document for BlasResult {
    const KIND: &'static str = "blas";

    fn fields() -> Vec<Field> {
        vec![
            required("op", Type::Enum(&OPS), "The operation."),
            required("dtype", Type::Enum(&DTYPES), "Element type of the output."),
            required("shape", list_of(unsigned()), "Shape of the output."),
            required("C", File::describe(), "The output as a `.npy` file; for `cholesky`, the factor L."),
            warnings_field(),
        ]
    }

    fn numbers(&self, _spec_json: &[u8]) -> Numbers {
        let elements = self.shape.iter().map(|length| *length as f64).product();
        vec![("elements".into(), elements), ("output_bytes".into(), self.output.bytes as f64)]
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
        let lengths: Vec<String> = self.shape.iter().copied().map(grouped).collect();
        Summary::text(lengths.join(" × "), String::new())
    }

    fn report(&self, _spec: &Value, _metadata: &Metadata) -> Report {
        let caption = match self.op {
            Op::Gemm => "Shape of the matrix product A·B",
            Op::Syrk => "Shape of the symmetric product A·Aᵀ",
            Op::Gemv => "Length of the matrix-vector product A·b",
            Op::GemmBatched => "Shape of the batched matrix product A·B",
            Op::Cholesky => "Shape of the Cholesky factor L, where A = L·Lᵀ",
        };
        let mut report = Report { caption: caption.into(), warnings: self.warnings.clone(), ..Report::default() };
        report.statistic("Operation", OPS[self.op as usize]);
        report.statistic("Shape", self.summary(&[]).number);
        report.statistic("Data type", DTYPES[self.dtype as usize]);

        // Read the shape from its last axis. Missing axes have length 1, so a vector is drawn as a single row.
        let mut lengths = self.shape.iter().rev().map(|length| *length as usize);
        let [columns, rows, count] = core::array::from_fn(|_| lengths.next().unwrap_or(1));
        let sampled_rows = Raster::axis(rows, columns);
        let sampled_columns = Raster::axis(columns, 1);
        let mut notes = Vec::new();
        if (sampled_rows.len(), sampled_columns.len()) != (rows, columns) {
            notes.push(format!(
                "Subsampled from {rows} × {columns} to {} × {}",
                sampled_rows.len(),
                sampled_columns.len()
            ));
        }
        if count > Heatmaps::SLICES_MAX {
            notes.push(format!("First {} of {count} matrices", Heatmaps::SLICES_MAX));
        }
        let label = |index| if self.op == Op::GemmBatched { format!("C[{index}]") } else { String::new() };
        let heatmaps = Heatmaps {
            array: report.file("C", "Output array", "npy", self.output),
            raster: Raster { slice_len: rows * columns, rows: sampled_rows, columns: sampled_columns, bounds: None },
            labels: (0..count.min(Heatmaps::SLICES_MAX)).map(label).collect(),
            is_masked: false,
            notes,
        };
        report.section("Output heatmap", Content::Heatmaps(heatmaps));
        report
    }
}

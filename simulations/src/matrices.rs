//! The inputs of multi-stage jobs: small matrices whose Cholesky factors are known in advance.
//!
//! Each is `A = L·Lᵀ` for an `L` of small integers, so a correct factorization is exact. The expected result thus comes
//! from neither the adapter nor the kernel. Every column of tiles takes a stage, which reads the blobs of earlier ones.

use forge_adapters::blas::result::BlasResult;
use forge_adapters::blas::spec::Op;
use forge_adapters::npy::{Dtype, Header};
use forge_adapters::volumes::reference::Reference;
use forge_event::Digest;
use forge_kernels::volumes::{Status, Volumes};
use forge_projections::adapter::Fault;
use forge_spec::results::{Document, File};
use serde_json::{Value, json};

/// Number of distinct matrices. There are few, so that jobs often share their inputs, tiles and outputs.
pub const COUNT: u64 = 6;

/// One of the [`COUNT`] matrices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Matrix(pub u64);

impl Matrix {
    /// Returns the matrix whose file has this digest.
    pub fn with_digest(digest: Digest) -> Option<Matrix> {
        (0..COUNT).map(Matrix).find(|matrix| matrix.digest() == digest)
    }

    fn order(self) -> u64 {
        if self.0.is_multiple_of(3) { 6 } else { 4 }
    }

    fn factor(self, row: u64, column: u64) -> f64 {
        match row.checked_sub(column) {
            None => 0.0,
            Some(0) => (4 + self.0 + row) as f64,
            Some(_) => (1 + (self.0 + row * (column + 1)) % 3) as f64,
        }
    }

    fn encode(self, entry: impl Fn(u64, u64) -> f64) -> Vec<u8> {
        let order = self.order();
        let entries = (0..order * order).flat_map(|at| entry(at / order, at % order).to_le_bytes());
        Header::c_order(Dtype::F64, &[order; 2]).encode().into_iter().chain(entries).collect()
    }

    /// Returns `A` as a `.npy` file.
    pub fn file(self) -> Vec<u8> {
        self.encode(|row, column| (0..self.order()).map(|k| self.factor(row, k) * self.factor(column, k)).sum())
    }

    pub fn digest(self) -> Digest {
        Digest::of(&self.file())
    }

    /// Returns `L` as a `.npy` file.
    pub fn factor_file(self) -> Vec<u8> {
        self.encode(|row, column| self.factor(row, column))
    }

    /// Returns the spec of a job that factors the matrix in two or three stages.
    pub fn spec(self, side: u64) -> Value {
        json!({"op": "cholesky", "A": self.digest().to_string(), "tile": [side, side]})
    }

    /// Like [`Matrix::spec`], with the matrix on the [`Volume`].
    pub fn spec_on_volume(self, side: u64) -> Value {
        json!({"op": "cholesky", "A": format!("volume:grids/{}", self.0), "tile": [side, side]})
    }

    /// Returns the matrix that a spec names on the [`Volume`], if it does.
    pub fn on_volume(spec: &Value) -> Option<Matrix> {
        spec["A"].as_str()?.strip_prefix("volume:grids/")?.parse().ok().map(Matrix)
    }

    /// Returns the result document of a job that factors this matrix, whatever its tile size.
    pub fn document(self) -> Vec<u8> {
        let file = self.factor_file();
        let output = File { digest: Digest::of(&file), bytes: file.len() as u64 };
        BlasResult { op: Op::Cholesky, dtype: Dtype::F64, shape: vec![self.order(); 2], output, warnings: Vec::new() }
            .encode()
    }
}

/// An agent's view of the volume `grids`, on which each matrix is a file that is named by its number.
///
/// Every other agent has the odd matrices in Fortran order. They are symmetric, so only the header differs.
pub struct Volume {
    pub agent: u64,
}

impl Volume {
    fn file(&self, file: &Reference) -> Vec<u8> {
        let matrix = Matrix(file.path.parse().expect("clients name only known matrices"));
        let mut bytes = matrix.file();
        if matrix.0 % 2 == 1 && self.agent % 2 == 1 {
            let at = bytes.windows(5).position(|word| word == b"False").expect("the header has the order");
            bytes[at..at + 5].copy_from_slice(b"True ");
        }
        bytes
    }
}

impl Volumes for Volume {
    fn status(&self, file: &Reference) -> Result<Status, Fault> {
        let bytes = self.file(file);
        Ok(Status { bytes: bytes.len() as u64, version: Digest::of(&bytes) })
    }

    fn read(&self, file: &Reference, first: u64, buffer: &mut [u8]) -> Result<bool, Fault> {
        buffer.copy_from_slice(&self.file(file)[first as usize..][..buffer.len()]);
        Ok(true)
    }
}

//! Reads the operands' shapes from their headers and checks that they are conformable.

use super::payload::Product;
use super::spec::{Op, Spec};
use super::view::MatrixView;
use crate::npy::{Dtype, Header};
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::Blobs;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::Faults;

/// Maximum total size of the output array's data. It equals the limit for an uploaded file.
const OUTPUT_BYTES_MAX: u64 = 64 << 30;

/// A job's input matrices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Operands {
    /// The type of the output.
    pub dtype: Dtype,
    /// The matrices as they are in the files, except that a symmetric one is read from its lower triangle.
    pub a: MatrixView,
    b: Option<MatrixView>,
    c: Option<MatrixView>,
}

impl Operands {
    /// Reads the headers of all operands. Faults point to the spec fields that reference the blobs.
    pub fn read(spec: &Spec, blobs: &dyn Blobs, faults: &mut Faults) -> Option<Operands> {
        let mut read = |name, blob: Digest| {
            operand(name, &blob, spec, blobs, faults).map(|header| (MatrixView::new(blob, &header), header)).ok_or(())
        };
        // Read all three before giving up, so that each reports its faults.
        let a = read("A", spec.a);
        let b = spec.b.map(|blob| read("B", blob)).transpose();
        let c = spec.c.map(|blob| read("C", blob)).transpose();
        let (a, _) = a.ok()?;
        let b = b.ok()?.map(|(view, _)| view);
        let (c, c_header) = c.ok()?.unzip();
        let c = if spec.beta() == 0.0 { None } else { c };
        let element_types: Vec<_> = [a].iter().chain(&b).chain(&c).map(|view| view.number).collect();
        let operands = Operands {
            dtype: spec.dtype.unwrap_or_else(|| Dtype::promoted(&element_types)),
            a: if spec.op == Op::Cholesky { a.symmetric() } else { a },
            b,
            c: if spec.op == Op::Syrk { c.map(MatrixView::symmetric) } else { c },
        };

        let product = operands.product(spec);
        let [batch_size, rows, inner] = product.a.shape();
        let [b_batch_size, b_rows, cols] = product.b.shape();
        if b.is_some() && b_rows != inner {
            let detail =
                format!("cannot multiply: A has {inner} columns, but B has {b_rows} rows, after any transposition");
            // Suggest a transposition if exactly one of the two would make the shapes fit.
            let fix = match (b_rows == rows, cols == inner && spec.op != Op::Gemv) {
                (true, false) => format!("did you mean `transA={}`?", !spec.trans_a),
                (false, true) => format!("did you mean `transB={}`?", !spec.trans_b),
                _ => "check `transA` and `transB`".into(),
            };
            faults.add("/spec/B", FailureCode::ShapeMismatch, detail, &fix);
        }
        if b_batch_size != batch_size {
            let detail = format!("A has a batch size of {batch_size}, but B has {b_batch_size}");
            faults.add("/spec/B", FailureCode::ShapeMismatch, detail, "use the same batch size for both");
        }
        let shape = spec.op.shape([batch_size, rows, cols]);
        if let Some(c) = c_header
            && c.shape != shape
        {
            let detail = format!("C has shape {:?}, but the product has {shape:?}", c.shape);
            faults.add("/spec/C", FailureCode::ShapeMismatch, detail, "reshape C to match the product, or omit it");
        }
        if spec.op == Op::Cholesky && rows != inner {
            let detail = format!("A must be square, got {rows}×{inner}");
            faults.add("/spec/A", FailureCode::ShapeMismatch, detail, "use a symmetric positive definite matrix");
        }
        if shape.contains(&0) {
            let detail = format!("the output would be empty, with shape {shape:?}");
            faults.add("/spec/A", FailureCode::Empty, detail, "use matrices with at least one row and column");
        }
        let bytes = shape.iter().try_fold(operands.dtype.bytes(), |bytes, axis| bytes.checked_mul(*axis));
        if bytes.is_none_or(|bytes| bytes > OUTPUT_BYTES_MAX) {
            let detail = format!("an output of shape {shape:?} exceeds the limit of {} GiB", OUTPUT_BYTES_MAX >> 30);
            faults.add("/spec/A", FailureCode::TooLarge, detail, "split the matrices across several jobs");
        }
        if faults.is_empty() { Some(operands) } else { None }
    }

    /// Returns the product that a spec describes. Without a B, it is `op(A)·op(A)ᵀ`.
    pub fn product(&self, spec: &Spec) -> Product {
        let op = |view: MatrixView, is_transposed: bool| if is_transposed { view.transpose() } else { view };
        let a = op(self.a, spec.trans_a);
        let b = self.b.map_or(a.transpose(), |b| op(b, spec.trans_b));
        let inner = if spec.alpha == 0.0 { 0 } else { a.shape()[2] };
        Product { dtype: self.dtype, alpha: spec.alpha, beta: spec.beta(), inner, a, b, c: self.c }
    }

    /// Returns the operands that the job reads, with the names of their fields.
    pub fn used(&self, spec: &Spec) -> Vec<(&'static str, MatrixView)> {
        let all = [("A", Some(self.a)), ("B", self.b), ("C", self.c)].into_iter();
        // A and B are not read if their product is multiplied by 0.
        all.skip(if spec.alpha == 0.0 { 2 } else { 0 }).filter_map(|(name, view)| Some((name, view?))).collect()
    }
}

impl Op {
    /// Returns the shape of the output, given its number of matrices, rows and columns.
    pub fn shape(self, [products, rows, cols]: [u64; 3]) -> Vec<u64> {
        match self {
            Op::Gemm | Op::Syrk | Op::Cholesky => [rows, cols].to_vec(),
            Op::Gemv => [rows].to_vec(),
            Op::GemmBatched => [products, rows, cols].to_vec(),
        }
    }

    /// Returns the number of dimensions that the operand `name` must have.
    fn axes(self, name: &str) -> usize {
        match self {
            Op::GemmBatched => 3,
            Op::Gemv if name != "A" => 1,
            _ => 2,
        }
    }
}

/// Reads an operand's header and checks its number of dimensions.
fn operand(name: &str, blob: &Digest, spec: &Spec, blobs: &dyn Blobs, faults: &mut Faults) -> Option<Header> {
    let pointer = format!("/spec/{name}");
    let header = Header::of_blob(blobs, blob).map_err(|fault| faults.add_file(&pointer, fault)).ok()?;
    if header.fortran && header.shape.len() > 2 {
        let detail = "Fortran order is not supported for arrays with more than 2 dimensions";
        let fix = "save it with numpy.save(file, numpy.ascontiguousarray(a))";
        faults.add(pointer, FailureCode::NpyFortranOrder, detail, fix);
        return None;
    }

    let axes = spec.op.axes(name);
    if header.shape.len() != axes {
        let detail = format!("{} requires `{name}` to be {axes}-D, got {}-D", spec.op.name(), header.shape.len());
        let fix = match (spec.op, name, header.shape.len()) {
            (Op::Gemm, "B", 1) => "set `op=gemv` to multiply by a vector",
            (Op::Gemv, "B", 2) => "set `op=gemm` to multiply by a matrix",
            (Op::Gemm, "A" | "B", 3) => "set `op=gemm_batched` if both operands are stacks of matrices",
            _ => "reshape it with numpy.reshape",
        };
        faults.add(pointer, FailureCode::ShapeMismatch, detail, fix);
        return None;
    }
    Some(header)
}

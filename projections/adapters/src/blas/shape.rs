//! Reads the operands' shapes from their headers and checks that they are conformable.

use super::spec::{Op, Spec, dtype_name};
use super::view::MatrixView;
use crate::faults::Faults;
use crate::npy::Header;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::Blobs;

/// Keeps the output's size in bytes within an `i64`.
const ENTRIES_MAX: u64 = 1 << 59;

/// The operands of `products` multiplications of a rows × inner matrix by an inner × cols matrix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operands {
    pub products: u64,
    pub rows: u64,
    pub cols: u64,
    pub inner: u64,
    pub a: MatrixView,
    /// For `syrk`, A transposed; for `cholesky`, A.
    pub b: MatrixView,
    pub c: Option<MatrixView>,
}

impl Operands {
    /// Reads the headers of all operands. Faults point to the spec fields that reference the blobs.
    pub fn read(spec: &Spec, blobs: &dyn Blobs, faults: &mut Faults) -> Option<Operands> {
        let mut read = |name, blob: Digest| operand(name, &blob, spec, blobs, faults).ok_or(());
        let a = read("A", spec.a);
        let b = spec.b.map(|blob| read("B", blob)).transpose();
        let c = spec.c.map(|blob| read("C", blob)).transpose();
        let (a, b, c) = (a.ok()?, b.ok()?, c.ok()?);
        let matrix = |header: &Header, transposed: bool| match (header.shape.as_slice(), transposed) {
            (&[.., rows, cols], false) | (&[.., cols, rows], true) => (rows, cols),
            (&[length], _) => (length, 1),
            ([], _) => (1, 1),
        };
        let view = |blob: Digest, header: &Header, transposed| MatrixView::new(blob, header, transposed);
        let (rows, inner) = matrix(&a, spec.trans_a);
        let a_view = view(spec.a, &a, spec.trans_a);
        let (cols, b_view) = match (&b, spec.b) {
            (Some(b), Some(blob)) => {
                let (b_rows, cols) = matrix(b, spec.trans_b);
                if b_rows != inner {
                    let detail = format!("op(A) has {inner} columns, but op(B) has {b_rows} rows");
                    faults.add("/spec/B", "shape-mismatch", detail, "check `transA` and `transB`");
                }
                (cols, view(blob, b, spec.trans_b))
            }
            _ => (rows, a_view.transpose()),
        };
        let products = a.shape[..a.shape.len() - 2].first().copied().unwrap_or(1);
        if b.as_ref().is_some_and(|b| b.shape.len() == 3 && b.shape[0] != products) {
            let detail = format!("A has a batch size of {products}, but B does not");
            faults.add("/spec/B", "shape-mismatch", detail, "use the same batch size for both");
        }
        let shape = spec.op.shape(products, rows, cols);
        if let Some(c) = c.as_ref().filter(|c| c.shape != shape) {
            let detail = format!("C has shape {:?}, but the product has {shape:?}", c.shape);
            faults.add("/spec/C", "shape-mismatch", detail, "reshape C to match the product, or omit it");
        }
        if spec.op == Op::Cholesky && rows != inner {
            let detail = format!("A must be square, got {rows}×{inner}");
            faults.add("/spec/A", "shape-mismatch", detail, "use a symmetric positive definite matrix");
        }
        if shape.contains(&0) {
            let detail = format!("the output would be empty, with shape {shape:?}");
            faults.add("/spec/A", "empty", detail, "use matrices with at least one row and column");
        }
        let count = shape.iter().try_fold(1u64, |count, axis| count.checked_mul(*axis));
        if count.is_none_or(|count| count > ENTRIES_MAX) {
            let detail = format!("an output of shape {shape:?} exceeds the limit of 2^59 entries");
            faults.add("/spec/A", "too-large", detail, "split the matrices across several jobs");
        }
        let c = c.zip(spec.c).map(|(c, blob)| view(blob, &c, false));
        faults.is_empty().then_some(Operands { products, rows, cols, inner, a: a_view, b: b_view, c })
    }
}

impl Op {
    /// Returns the shape of the output.
    pub fn shape(self, products: u64, rows: u64, cols: u64) -> Vec<u64> {
        match self {
            Op::Gemm | Op::Syrk | Op::Cholesky => [rows, cols].to_vec(),
            Op::Gemv => [rows].to_vec(),
            Op::GemmBatched => [products, rows, cols].to_vec(),
        }
    }

    fn axes(self, name: &str) -> usize {
        match self {
            Op::GemmBatched => 3,
            Op::Gemv if name != "A" => 1,
            _ => 2,
        }
    }
}

/// Reads an operand's header and checks its dtype and number of dimensions.
fn operand(name: &str, blob: &Digest, spec: &Spec, blobs: &dyn Blobs, faults: &mut Faults) -> Option<Header> {
    let pointer = format!("/spec/{name}");
    let header = Header::of_blob(blobs, blob).map_err(|fault| faults.add_file(&pointer, fault)).ok()?;
    if header.fortran && header.shape.len() > 2 {
        let detail = "Fortran order is not supported for arrays with more than 2 dimensions";
        let fix = "save it with numpy.save(file, numpy.ascontiguousarray(a))";
        faults.add(pointer, "npy-fortran-order", detail, fix);
        return None;
    }
    if !spec.dtype.holds(header.number) {
        let (found, asked) = (header.number.descr(), dtype_name(spec.dtype));
        let detail = format!("`{name}` has dtype {found}, but the job's dtype is {asked}");
        let fix = "convert it with a.astype('f8') for f64, or a.astype('f4') for f32";
        faults.add(pointer, "dtype-mismatch", detail, fix);
        return None;
    }
    let axes = spec.op.axes(name);
    if header.shape.len() != axes {
        let detail = format!("{} requires `{name}` to be {axes}-D, got {}-D", spec.op.name(), header.shape.len());
        faults.add(pointer, "shape-mismatch", detail, "reshape it with numpy.reshape");
        return None;
    }
    Some(header)
}

//! Reads the shapes of the operands from their headers, and checks that they fit together.

use super::spec::{Op, Spec, dtype_word};
use super::view::MatrixView;
use crate::faults::Faults;
use crate::npy::Header;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::Blobs;

/// The output's length in bytes must fit an i64.
const ENTRIES_MAX: u64 = 1 << 59;

/// `products` products of a (rows × inner) and an (inner × cols) matrix.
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
    /// Reads the headers of all operands. Faults point to the spec fields that name the blobs.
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
                    faults.add("/spec/B", "shape-mismatch", detail, "is a `transA` or `transB` missing?");
                }
                (cols, view(blob, b, spec.trans_b))
            }
            _ => (rows, a_view.transpose()),
        };
        let products = a.shape[..a.shape.len() - 2].first().copied().unwrap_or(1);
        if b.as_ref().is_some_and(|b| b.shape.len() == 3 && b.shape[0] != products) {
            let detail = format!("A has {products} matrices along its first axis, B another number");
            faults.add("/spec/B", "shape-mismatch", detail, "give both as many matrices");
        }
        let shape = spec.op.shape(products, rows, cols);
        if let Some(c) = c.as_ref().filter(|c| c.shape != shape) {
            let detail = format!("C has shape {:?}, the product has {shape:?}", c.shape);
            faults.add("/spec/C", "shape-mismatch", detail, "give C the product's shape, or leave it out");
        }
        if spec.op == Op::Cholesky && rows != inner {
            let detail = format!("A must be square, it is {rows} by {inner}");
            faults.add("/spec/A", "shape-mismatch", detail, "only square matrices have this factorisation");
        }
        if shape.contains(&0) {
            let detail = format!("the output has shape {shape:?}: there is nothing to compute");
            faults.add("/spec/A", "empty", detail, "give matrices with rows and columns");
        }
        let count = shape.iter().try_fold(1u64, |count, axis| count.checked_mul(*axis));
        if count.is_none_or(|count| count > ENTRIES_MAX) {
            let detail = format!("the output would have shape {shape:?}");
            faults.add("/spec/A", "too-large", detail, "cut the matrices, and submit a job for each part");
        }
        let c = c.zip(spec.c).map(|(c, blob)| view(blob, &c, false));
        faults.is_empty().then_some(Operands { products, rows, cols, inner, a: a_view, b: b_view, c })
    }
}

impl Op {
    /// Axes of the output.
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

/// Reads an operand's header, and checks its type and number of axes.
fn operand(name: &str, blob: &Digest, spec: &Spec, blobs: &dyn Blobs, faults: &mut Faults) -> Option<Header> {
    let pointer = format!("/spec/{name}");
    let header = Header::of_blob(blobs, blob).map_err(|fault| faults.add_file(&pointer, fault)).ok()?;
    if header.fortran && header.shape.len() > 2 {
        let detail = "the array is in Fortran order; only C order is read here";
        let fix = "write it as numpy.save(file, numpy.ascontiguousarray(a))";
        faults.add(pointer, "npy-fortran-order", detail, fix);
        return None;
    }
    if !spec.dtype.holds(header.number) {
        let (found, asked) = (header.number.descr(), dtype_word(spec.dtype));
        let detail = format!("`{name}` holds {found}, the job's dtype is {asked}");
        let fix = "give all of them one dtype: numpy.save(file, a.astype('f8')) writes f64, 'f4' writes f32";
        faults.add(pointer, "dtype-mismatch", detail, fix);
        return None;
    }
    let axes = spec.op.axes(name);
    if header.shape.len() != axes {
        let detail = format!("{} takes `{name}` with {axes} axes, it has {}", spec.op.word(), header.shape.len());
        faults.add(pointer, "shape-mismatch", detail, "numpy.reshape gives an array other axes");
        return None;
    }
    Some(header)
}

//! Fields that are too large for a Gram matrix to be the cheapest way, with known eigenvalues.

use super::audit::{doubles, is_caught, shards, with_wrong_shard};
use super::{run, spec_of, staged};
use crate::stages::StagedJob;
use forge_adapters::blas::gemm::Operand;
use forge_adapters::climate_pca::blocks::Split;
use forge_adapters::climate_pca::stage::{Stage, Step};
use forge_adapters::npy::{Dtype, Header, bytes_of};
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Blobs, Fault, PlanHints};
use forge_event::Digest;
use forge_kernels::blas::Gemm;
use forge_kernels::host::{Host, Kept, Stop};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

const SIDE: usize = 2060;

/// Returns the spec for a square field whose modes are cosines with these singular values. The field is symmetric, so its
/// order matters only for how it is read.
fn spec(blobs: &MemoryBlobs, singular_values: &[f64], is_fortran: bool) -> Value {
    let cosine = |mode: usize, at: usize| {
        (2.0 / SIDE as f64).sqrt() * (std::f64::consts::PI * (mode + 1) as f64 * (at as f64 + 0.5) / SIDE as f64).cos()
    };
    let rows = |(mode, value): (usize, &f64)| Vec::from_iter((0..SIDE).map(|at| value.sqrt() * cosine(mode, at)));
    let factor = Vec::from_iter(singular_values.iter().enumerate().flat_map(rows));
    let mut field = vec![0.0; SIDE * SIDE];
    Gemm::default().add(Operand::of_rows(&factor, SIDE).transpose(), Operand::of_rows(&factor, SIDE), &mut field);
    let header = Header { fortran: is_fortran, ..Header::c_order(Dtype::F64, &[SIDE as u64; 2]) };
    spec_of(blobs, &[[header.encode(), bytes_of(&field)].concat()], json!({"modes": 2, "outputs": ["eofs", "pcs"]}))
}

/// Runs a job, checks its eigenvalues, and returns its document, its side and the steps of its stages.
fn solve(job: &StagedJob<'_>, singular_values: &[f64]) -> (Value, Split, Vec<(Step, u64)>) {
    let mut steps = Vec::new();
    let mut split = None;
    let end = job.run(&mut |computed| {
        let stage = Stage::decode(computed.plan);
        if let (0, Stage::Compute(matrix, step)) = (computed.shard, &stage) {
            split = Some(matrix.blocks.split);
            steps.push((step.clone(), stage.shards()));
        }
    });
    let document = end.document();
    for (mode, value) in singular_values[..2].iter().enumerate() {
        let found = |field: &str| document[field][mode]["value"].as_f64().expect("a number");
        assert!((found("eigenvalues") * (SIDE - 1) as f64 / (value * value) - 1.0).abs() < 1e-12, "{document}");
        assert!(found("residual") < 1e-11, "{document}");
    }
    (document, split.expect("the job has computed something"), steps)
}

/// A host that keeps every value, and counts the bytes that are read from one blob.
struct Keeper<'a> {
    host: &'a mut dyn Host,
    kept: &'a RefCell<BTreeMap<Digest, Kept>>,
    input: (Digest, &'a Cell<usize>),
}

impl Blobs for Keeper<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.host.blobs().bytes(digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let (input, read) = self.input;
        read.update(|bytes| bytes + if *digest == input { buffer.len() } else { 0 });
        self.host.blobs().read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.host.blobs().put(parts)
    }
}

impl Host for Keeper<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }

    fn kept(&self, key: &Digest) -> Option<Kept> {
        self.kept.borrow().get(key).cloned()
    }

    fn keep(&self, key: Digest, _: Digest, value: Kept, _: u64) {
        self.kept.borrow_mut().insert(key, value);
    }
}

fn falling() -> Vec<f64> {
    Vec::from_iter((1..=150).map(|mode| 100.0 / f64::from(mode).powf(0.25)))
}

#[test]
fn the_bits_depend_neither_on_the_shards_nor_on_what_agents_keep() {
    for (is_fortran, expected_split) in [(false, Split::Samples), (true, Split::Points)] {
        let blobs = &MemoryBlobs::default();
        let spec = spec(blobs, &falling(), is_fortran);
        let (document, split, steps) = solve(&staged(blobs, spec.clone(), Some(1 << 20)), &falling());
        assert_eq!(split, expected_split);
        assert!(steps.iter().all(|(step, shards)| *step != Step::Gram && *shards == 1), "{steps:?}");
        let has_restarted =
            |(step, _): &(Step, u64)| matches!(step, Step::Multiply(next) if next.number > 2 && next.basis.len() == 1);
        assert!(steps.iter().any(has_restarted), "the test should cover a restart");

        let kept = &RefCell::default();
        let input =
            (spec["members"][0].as_str().and_then(|digest| digest.parse().ok()).expect("a digest"), &Cell::new(0));
        let keeping = |payload: &[u8], host: &mut dyn Host| run(payload, &mut Keeper { host, kept, input });
        let job = StagedJob {
            run: &keeping,
            hints: PlanHints { cpus: 64, ..PlanHints::default() },
            ..staged(blobs, spec, None)
        };
        let (spread, _, steps) = solve(&job, &falling());
        assert!(steps.iter().any(|(step, shards)| matches!(step, Step::Multiply(_)) && *shards > 1), "{steps:?}");
        assert_eq!(spread, document);
        assert!(input.1.get() < 9 * SIDE * SIDE, "the file should be read once, but {} bytes were", input.1.get());
    }
}

#[test]
fn a_flat_spectrum_gets_a_gram_matrix_after_all() {
    let flat = Vec::from_iter((0..500).map(|mode| 1.0 - f64::from(mode) / 4000.0));
    let blobs = &MemoryBlobs::default();
    let (_, _, steps) = solve(&staged(blobs, spec(blobs, &flat, false), None), &flat);
    assert!(
        steps.iter().any(|(step, _)| matches!(step, Step::Multiply(_)))
            && steps.iter().any(|(step, _)| *step == Step::Gram)
    );
}

#[test]
fn a_wrong_term_of_any_iteration_is_traced() {
    let blobs = &MemoryBlobs::default();
    let job = staged(blobs, spec(blobs, &[9.0, 5.0, 3.0], false), None);
    let terms = Vec::from_iter(shards(&job).into_iter().filter(|(_, step, _)| matches!(step, Step::Multiply(_))));
    for (number, ..) in [&terms[0], &terms[terms.len() - 1]] {
        let end = with_wrong_shard(&job, *number, &|term| {
            let mut term = doubles(&term);
            term[77] += 1e-4;
            bytes_of(&term)
        });
        assert!(is_caught(&end, *number), "{end:?}");
    }
}

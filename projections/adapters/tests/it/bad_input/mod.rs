//! A table of invalid submissions with their expected errors, and of unusual ones that must be accepted.
//!
//! Included by both the adapter tests and the REST tests.

mod blas;
mod cat_model;
mod climate_pca;
mod command;
mod ffmpeg;
mod files;
mod monte_carlo;
mod null;
mod python;

use forge_conformance::MemoryBlobs;
use serde_json::Value;

/// A submission that must be rejected.
#[derive(Clone, Debug)]
pub struct Rejected {
    /// Description of the problem.
    pub what: &'static str,
    pub kind: &'static str,
    pub spec: Value,
    pub shard_cells: Option<u64>,
    /// The expected error's JSON pointer into the submission.
    pub pointer: String,
    pub code: &'static str,
}

/// A submission that must be accepted.
#[derive(Clone, Debug)]
pub struct Accepted {
    pub what: &'static str,
    pub kind: &'static str,
    pub spec: Value,
}

/// All cases, and the blobs that they need.
#[derive(Debug, Default)]
pub struct Cases {
    pub blobs: MemoryBlobs,
    pub rejected: Vec<Rejected>,
    pub accepted: Vec<Accepted>,
}

impl Cases {
    /// Returns the cases for all kinds.
    pub fn all() -> Cases {
        let mut cases = Cases::default();
        null::add(&mut cases);
        monte_carlo::add(&mut cases);
        blas::add(&mut cases);
        ffmpeg::add(&mut cases);
        climate_pca::add(&mut cases);
        cat_model::add(&mut cases);
        command::add(&mut cases);
        python::add(&mut cases);
        cases
    }

    /// Adds cases that are variations of one valid spec.
    fn of<'c>(&'c mut self, kind: &'static str, good: &Value) -> Variations<'c> {
        Variations { cases: self, kind, good: good.clone() }
    }

    /// Stores a blob and returns its digest as a JSON string.
    fn keep(&self, bytes: &[u8]) -> Value {
        Value::String(format!("{}", self.blobs.keep(bytes)))
    }
}

/// Adds variations of a valid spec.
struct Variations<'c> {
    cases: &'c mut Cases,
    kind: &'static str,
    good: Value,
}

impl Variations<'_> {
    /// Adds one case per row: the field to change, its value, the path to the error within it, and the error code.
    fn fields<const N: usize>(&mut self, what: &'static str, rows: [(&str, Value, &str, &'static str); N]) {
        for (at, value, within, code) in rows {
            self.spec(what, with(&self.good, at, value), &format!("{at}{within}"), code);
        }
    }

    /// Adds an invalid spec whose error is at `at`.
    fn spec(&mut self, what: &'static str, spec: Value, at: &str, code: &'static str) {
        let pointer = format!("/spec{at}");
        self.cases.rejected.push(Rejected { what, kind: self.kind, spec, shard_cells: None, pointer, code });
    }

    /// Adds the valid spec with an invalid `shard_cells`.
    fn shard_cells(&mut self, cells: u64, code: &'static str) {
        let what = "invalid shard_cells";
        let pointer = String::from("/shard_cells");
        let spec = self.good.clone();
        self.cases.rejected.push(Rejected { what, kind: self.kind, spec, shard_cells: Some(cells), pointer, code });
    }

    /// Adds the valid spec with one field changed, which must be accepted.
    fn accepted(&mut self, what: &'static str, at: &str, value: Value) {
        let spec = with(&self.good, at, value);
        self.cases.accepted.push(Accepted { what, kind: self.kind, spec });
    }

    fn keep(&self, bytes: &[u8]) -> Value {
        self.cases.keep(bytes)
    }
}

/// Returns `spec` with the field at `at` set to `value`. Null counts as absent.
///
/// # Panics
/// If the field's parent does not exist.
fn with(spec: &Value, at: &str, value: Value) -> Value {
    let mut spec = spec.clone();
    let (parent, name) = at.rsplit_once('/').expect("a pointer has a slash");
    spec.pointer_mut(parent).expect("the parent is there")[name] = value;
    spec
}

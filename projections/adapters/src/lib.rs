//! The hub's side of each built-in kind of job: validating specs, planning stages, checking results and computing the
//! result document. The [`Registry`] also lists the `command` and `python` kinds, which are implemented in
//! `forge-tasks`.
//!
//! The crate is pure: it does no I/O of its own. The kernels, which are the code that computes shards on agents, are in
//! `forge-kernels`, which the hub does not depend on.
//!
//! # Examples
//!
//! ```
//! use forge_adapters::Registry;
//! use forge_contract::adapter::Adapters;
//! use serde_json::json;
//!
//! let adapter = Registry.newest("null").expect("a built-in kind");
//! let checked = adapter.check_spec(&json!({"shards": 1e3}), None).expect("a valid spec");
//! assert_eq!(checked.spec, br#"{"shards":1000,"sleep_us":0,"payload_bytes":0}"#);
//!
//! let faults = adapter.check_spec(&json!({"shard": 1000}), None).expect_err("a misspelled field");
//! assert_eq!(faults[0].fix.as_deref(), Some("did you mean `shards`?"));
//! ```
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

// Fail the build unless `TARGET_CPU` is set, because the binary would not be portable. `.cargo/config.toml` sets it,
// but Cargo reads that file only if it is started inside the repository.
const _: &str = env!(
    "TARGET_CPU",
    "this binary would run only on CPUs like this one; run Cargo inside the repository, or set TARGET_CPU=x86-64"
);

pub mod blas;
pub mod cat_model;
mod check_rng;
pub mod climate_pca;
pub mod exact_sum;
pub mod ffmpeg;
mod memory;
pub mod monte_carlo;
pub mod npy;
pub mod null;
pub mod number;
pub mod pairwise;
mod released;
pub mod shard_results;
pub mod shard_size;
pub mod volumes;
pub mod waivers;
pub mod warnings;

use alloc::vec::Vec;
use forge_contract::adapter::{Adapter, Adapters};
use forge_spec::fields;
use forge_spec::results::{Document, ResultFormat};
use forge_tasks::{command, python};

/// Everything that this crate provides for one kind of job.
struct Registration {
    adapter: &'static dyn Adapter,
    describe: fn() -> fields::Kind,
    result: ResultFormat,
}

const fn register<D: Document>(adapter: &'static dyn Adapter, describe: fn() -> fields::Kind) -> Registration {
    Registration { adapter, describe, result: ResultFormat::of::<D>() }
}

/// All kinds, in the order in which they are presented to users.
static KINDS: &[Registration] = &[
    register::<monte_carlo::result::MonteCarloResult>(&monte_carlo::MonteCarlo, monte_carlo::fields::describe),
    register::<blas::result::BlasResult>(&volumes::BLAS, blas::fields::describe),
    register::<ffmpeg::result::FfmpegResult>(&ffmpeg::Ffmpeg, ffmpeg::fields::describe),
    register::<climate_pca::result::ClimatePcaResult>(&volumes::CLIMATE_PCA, climate_pca::fields::describe),
    register::<cat_model::result::CatModelResult>(&cat_model::CatModel, cat_model::fields::describe),
    register::<command::result::CommandResult>(&command::Command, command::fields::describe),
    register::<python::result::PythonResult>(&python::Python, python::fields::describe),
    register::<null::result::NullResult>(&null::Null, null::fields::describe),
];

fn find(kind: &str) -> Option<&'static Registration> {
    KINDS.iter().find(|registered| registered.adapter.kind() == kind)
}

/// Returns the description of each kind's spec.
pub fn descriptions() -> Vec<fields::Kind> {
    KINDS.iter().map(|registered| (registered.describe)()).collect()
}

/// Returns the format of a kind's result documents, or `None` for an unknown kind.
///
/// # Examples
/// ```
/// let format = forge_adapters::result_format("null").expect("a built-in kind");
/// let summary = (format.summary)(br#"{"kind":"null","format":1,"shards":1000}"#, br#"{"shards":1000}"#)?;
/// assert_eq!(summary.to_string(), "1,000 shards");
/// # Ok::<(), serde_json::Error>(())
/// ```
pub fn result_format(kind: &str) -> Option<ResultFormat> {
    find(kind).map(|registered| registered.result)
}

/// The adapters built into this binary.
#[derive(Clone, Copy, Debug, Default)]
pub struct Registry;

impl Adapters for Registry {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        find(kind).map(|registered| registered.adapter)
    }

    fn kinds(&self) -> Vec<&'static str> {
        KINDS.iter().map(|registered| registered.adapter.kind()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adapter_lookup_requires_a_matching_version() {
        for kind in Registry.kinds() {
            let adapter = Registry.newest(kind).expect("kinds are known");
            assert_eq!(adapter.kind(), kind);
            assert!(Registry.adapter(kind, adapter.version()).is_some());
            assert!(Registry.adapter(kind, adapter.version() + 1).is_none());
        }
    }
}

//! The workload families: planner, checks and reducer of each. The kernels that run shards are in `forge-kernels`, on
//! which the hub does not depend.
//!
//! Pure: bytes in, bytes out.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod blas;
mod canonical;
pub mod cat_model;
mod check_rng;
pub mod climate_pca;
pub mod encoding;
pub mod exact_sum;
pub mod faults;
pub mod ffmpeg;
pub mod fields;
pub mod json;
pub mod monte_carlo;
pub mod npy;
pub mod null;
pub mod number;
pub mod shard_results;
pub mod shard_size;
pub mod warnings;

use alloc::vec::Vec;
use forge_projections::adapter::{Adapter, Adapters};

/// Every family, the simplest first.
static ADAPTERS: [&dyn Adapter; 6] = [
    &null::Null,
    &monte_carlo::MonteCarlo,
    &blas::Blas,
    &ffmpeg::Ffmpeg,
    &climate_pca::ClimatePca,
    &cat_model::CatModel,
];

/// The fields of the specs of all kinds, for documentation.
pub fn descriptions() -> [fields::Kind; 6] {
    [
        monte_carlo::fields::describe(),
        blas::fields::describe(),
        ffmpeg::fields::describe(),
        climate_pca::fields::describe(),
        cat_model::fields::describe(),
        null::fields::describe(),
    ]
}

/// Every family of this build.
#[derive(Clone, Copy, Debug, Default)]
pub struct Registry;

impl Adapters for Registry {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        ADAPTERS.into_iter().find(|f| f.kind() == kind)
    }

    fn adapter(&self, kind: &str, version: u16) -> Option<&dyn Adapter> {
        self.newest(kind).filter(|f| f.version() == version)
    }

    fn kinds(&self) -> Vec<&'static str> {
        ADAPTERS.iter().map(|adapter| adapter.kind()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_found_in_its_version_only() {
        for kind in Registry.kinds() {
            let adapter = Registry.newest(kind).expect("kinds are known");
            assert_eq!(adapter.kind(), kind);
            assert!(Registry.adapter(kind, adapter.version()).is_some());
            assert!(Registry.adapter(kind, adapter.version() + 1).is_none());
        }
    }

    #[test]
    fn the_kinds_have_an_order() {
        assert_eq!(Registry.kinds(), ["null", "monte_carlo", "blas", "ffmpeg", "climate_pca", "cat_model"]);
    }
}

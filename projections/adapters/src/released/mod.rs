//! The plans that releases up to 0.4 have stored for `blas` and `climate_pca` jobs.
//!
//! No shard of such a plan runs again, because an upgrade has unfinished jobs planned anew. The plans still have to be
//! read for two purposes. A finished job's metadata comes from them, and recovery from a crash applies the old release's
//! last events, whose payments follow from the plans' costs.
//!
//! A released plan starts with the byte 0 or 1, and a current one with [`CURRENT`].

pub mod blas;
pub mod climate_pca;

use alloc::vec::Vec;
use forge_spec::encoding::encode;
use serde::Serialize;
use serde::de::DeserializeOwned;

const CURRENT: u8 = 2;

/// The plan of a kind in a released version.
pub trait Released: DeserializeOwned {
    /// Decodes a plan, or returns `None` if it is a current one.
    fn decode(plan: &[u8]) -> Option<Self> {
        (!is_current(plan)).then(|| postcard::from_bytes(plan).expect("the plan was encoded by an earlier release"))
    }
}

/// Returns whether this version of its kind has encoded a plan.
pub fn is_current(plan: &[u8]) -> bool {
    plan.first() == Some(&CURRENT)
}

/// Encodes a plan of this version.
pub fn encode_current(stage: &impl Serialize) -> Vec<u8> {
    encode(&(CURRENT, stage))
}

/// Decodes the output of [`encode_current`].
///
/// # Panics
/// If the plan is anything else.
pub fn decode_current<T: DeserializeOwned>(plan: &[u8]) -> T {
    assert!(is_current(plan), "the plan of an earlier release cannot be run");
    postcard::from_bytes(&plan[1..]).expect("the plan was encoded by this adapter")
}

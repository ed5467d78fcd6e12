//! Containers for the state. They are cheap to clone, and their encodings and digests depend only on their contents.

mod cow_map;
mod cow_set;
mod interner;
mod shard_set;

pub(crate) use cow_map::{Bound, CowMap};
pub(crate) use cow_set::CowSet;
pub(crate) use interner::Interner;
pub(crate) use shard_set::ShardSet;

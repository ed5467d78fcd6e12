//! Agents that fail again and again.
//!
//! The shards may be to blame, and an agent that claims to have done one may be a rival that made up the result. So after some failures in
//! a row, the last shard becomes a test: the agent is quarantined if an anchor does it or confirms its result. In a hub without anchors,
//! two providers that agree are enough.

use crate::cow::CowMap;
use crate::digest::digest_of;
use forge_event::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Failures {
    /// Failures of each agent since its last accepted result. Shards that fail together count once.
    pub(crate) in_row: CowMap<AgentId, u32>,
    /// Shards of open jobs that are tests, and the agent that failed at each.
    pub(crate) tests: CowMap<(JobId, ShardIndex), AgentId>,
}

impl Failures {
    pub(crate) fn is_empty(&self) -> bool {
        self.in_row.is_empty() && self.tests.is_empty()
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.in_row.root(), self.tests.root()])
    }
}

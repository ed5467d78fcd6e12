//! The project has exactly the blobs that something holds, and it is charged for their sum.

use super::{Invariant, Observation, ensure};
use crate::holds::Holds;
use forge_event::Digest;
use forge_projections::genesis::PROJECT;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct QuotaMatchesBlobs {
    holds: Holds,
}

impl Invariant for QuotaMatchesBlobs {
    fn name(&self) -> &'static str {
        "quota_matches_blobs"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            self.holds.apply(index, event);
        }
        let held = self.holds.sizes();
        let blobs = world.tenants.blobs();
        let known: BTreeMap<Digest, u64> = blobs.from(Digest::default()).collect();
        let odd = || held.keys().chain(known.keys()).find(|digest| held.get(digest) != known.get(digest));
        ensure(held == known, || {
            format!("{} blobs are held, but the state has {}; see {:?}", held.len(), known.len(), odd())
        })?;
        let usage = blobs.usage(PROJECT);
        let sizes = Vec::from_iter(held.values().copied().chain(self.holds.packs(world).map(|(_, bytes)| bytes)));
        let expected = (sizes.len() as u64, sizes.iter().sum::<u64>());
        ensure((usage.count, usage.bytes) == expected, || {
            format!("the project is charged for {usage:?}, but has {} blobs of {} bytes", expected.0, expected.1)
        })?;
        let of_users: u64 = blobs.bytes_by_user(PROJECT).map(|(_, bytes)| bytes).sum();
        ensure(of_users == usage.bytes, || format!("the users have {of_users} bytes, but the project has {usage:?}"))
    }
}

//! The format changes immediately after a barrier, and nowhere else. The first batch of a format records the upgrade.

use super::{Invariant, Observation, ensure};
use forge_event::{CLUSTER_FORMAT, Event};

#[derive(Default)]
pub struct BarrierEndsTheFormat {
    barrier_count: u8,
    upgrade_count: u8,
}

impl Invariant for BarrierEndsTheFormat {
    fn name(&self) -> &'static str {
        "barrier_ends_the_format"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        let earlier_barriers = self.barrier_count;
        for (_, event) in batch.batch.events() {
            self.barrier_count += u8::from(matches!(event, Event::UpgradeStarted(_)));
            self.upgrade_count += u8::from(matches!(event, Event::ClusterUpgraded(_)));
        }
        let number = batch.head.batches;
        let format = batch.batch.version.format;
        ensure(format == CLUSTER_FORMAT + earlier_barriers, || {
            format!("batch {number} has format {format}, after {earlier_barriers} barriers")
        })?;
        ensure(self.upgrade_count == earlier_barriers, || {
            format!("by batch {number}, {} upgrades are recorded for {earlier_barriers} barriers", self.upgrade_count)
        })
    }
}

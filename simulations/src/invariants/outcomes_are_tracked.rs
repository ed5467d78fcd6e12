//! Each of a machine's unsettled tasks has an outcome reported by that machine, and each result that awaits a verdict
//! is among the unsettled tasks of exactly one machine. No rule would otherwise come back to it.

use super::{Invariant, Observation, ensure};
use forge_event::ShardIndex;
use std::collections::BTreeSet;

pub struct OutcomesAreTracked;

impl Invariant for OutcomesAreTracked {
    fn name(&self) -> &'static str {
        "outcomes_are_tracked"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { world, .. } = observation else { return Ok(()) };
        let records = world.scheduler.track_records();
        for (id, work) in world.scheduler.all_work().filter(|(id, _)| world.jobs[*id].has_tasks()) {
            let mut unsettled = BTreeSet::new();
            for agent in records.watched_in(id) {
                for &task in records.unsettled(id, agent) {
                    let has_reports = work.history(task).reports.of(agent).is_some();
                    ensure(has_reports, || {
                        format!("{id}.{task} is unsettled for {agent}, which has reported no outcome")
                    })?;
                    ensure(unsettled.insert(task), || format!("{id}.{task} is unsettled twice"))?;
                }
            }
            for task in 0..world.jobs[id].shard_count as ShardIndex {
                let is_tracked = !work.history(task).reports.has_votes() || unsettled.contains(&task);
                ensure(is_tracked, || format!("{id}.{task} awaits a verdict, but is not unsettled"))?;
            }
        }
        Ok(())
    }
}

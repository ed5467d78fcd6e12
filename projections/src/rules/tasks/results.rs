//! The results of tasks, which take effect as soon as they are accepted. A signature only settles their pay.
//!
//! A lease can cover a batch of tasks, whose result then has a *part* for each run of tasks with one outcome. A *row*
//! is the record of a task's final outcome.

use super::{metering, rows};
use crate::adapter::{Adapters, TaskVerdict};
use crate::aggregation::{Outcome, UnsignedResult};
use crate::rules::base::results::{end_accepted_leases, mark_accepted};
use crate::world::World;
use forge_event::{LeaseId, ResultAccepted};

/// Returns whether a result has the values of more tasks than its lease covers.
///
/// In a verified job, failed tasks count too. The hub has hashed the result as a whole, so if it cut off the surplus
/// tasks, it could not check the digest of the remainder.
pub fn exceeds_lease(world: &World, result: &UnsignedResult, adapters: &dyn Adapters) -> bool {
    let LeaseId { job, shard, .. } = result.lease;
    let (Some(work), Some(inline)) = (world.scheduler.work(job), &result.inline) else { return false };
    let are_results_compared = world.jobs[job].task_verification().is_some();
    let adapter = world.jobs[job].adapter(adapters).tasks().expect("the job has tasks");
    let mut parts = adapter.outcomes(inline);
    parts.retain(|part| are_results_compared || part.verdict == TaskVerdict::Succeeded);
    let task_count: u64 = parts.iter().map(|part| u64::from(part.count)).sum();
    task_count > work.batch_of(shard).count()
}

/// Bills for accepted results and ends their leases. Each task then either gets its final outcome or runs again.
pub fn accepted(world: &mut World, e: &ResultAccepted, adapters: &dyn Adapters) {
    // The order of these steps matters. The results can be read only while they are undecided, billed only while their
    // leases are live, and recorded only after those leases have ended.
    let finished = rows::Finished::read(world, e, adapters).expect("only results of live leases are accepted");
    let end = mark_accepted(world, e, Outcome::AcceptedTasks);
    metering::bill_results(world, end, &finished.outcomes);
    // A task that its agent's time limit has cut off must next go to an agent that stays longer.
    finished.note_outlasting(world, end);
    end_accepted_leases(world, e, end);
    finished.record(world, end, adapters);
}

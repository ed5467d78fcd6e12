//! Keeps an outage of the hub from counting against a job. While an outage lasts, work waits, and none of the job's
//! retries or time limits is used up.
//!
//! | Trouble | Recorded by | Consequence |
//! |---|---|---|
//! | no leader, or a stalled one | `leader.started`, `leader.resumed` | the lease clock skips the outage |
//! | no agent can reach the hub | `leases.paused` | the lease clock stops until they have had time to return |
//! | storage full or away | `storage.changed` | agents that keep reporting keep their leases, beyond any timeout |
//!
//! The *lease clock* measures lease deadlines, and does not count the time of the first two kinds of outage. An
//! attempt's *timeout* is the total time that it may take, and a *term* is the time until its lease has to be
//! renewed. A *grant* is the leases from one `shard.assigned` event that their agent still holds.

use crate::rules::base::decider::Decider;
use crate::scheduler::Grant;
use crate::world::World;
use forge_event::{DurationMs, LeasesPaused, LeasesResumed, StorageChanged, Timestamp};

/// How long agents take after an outage to reconnect, to resume their transfers and to report on their attempts.
const RECOVERY_TIME: DurationMs = DurationMs(15_000);

/// Pauses all leases if the hub has just lost contact with all of its agents, and resumes them when the pause is over.
/// Call it before any step that expires leases or deadlines.
pub fn pause_or_resume(d: &mut Decider<'_>) {
    if pause_end(&d.world).is_some_and(|end| end <= d.world.at) {
        d.emit(LeasesResumed { missing: d.world.agents.losses().missing_count() });
    }
    // The clock stops when the hub has lost contact with its agents, so that their leases do not all expire. Without
    // jobs, there is nothing to protect.
    let agents = &d.world.agents;
    if d.world.scheduler.has_jobs() && agents.losses().calls_for_pause(agents.connected_count(), d.world.now().lease) {
        d.emit(LeasesPaused { missing: agents.losses().missing_count() });
    }
}

/// Returns when paused leases resume.
pub fn pause_end(world: &World) -> Option<Timestamp> {
    let end = world.agents.losses().pause_end()?;
    Some(if world.scheduler.has_jobs() { world.clocks().date_of(end) } else { world.at })
}

pub fn paused(world: &mut World) {
    let now = world.now();
    world.batch.record_cause(world.agents.losses().latest());
    world.agents.losses_mut().pause(now);
    world.cluster.timeline_mut().pause();
}

pub fn resumed(world: &mut World) {
    let now = world.now();
    world.batch.record_cause(world.agents.losses().paused_by());
    world.agents.losses_mut().resume(now);
    world.cluster.timeline_mut().resume();
    world.cluster.end_outage(now);
}

/// Records the start or end of a storage outage, and keeps it from using up the time of running attempts.
pub fn storage_changed(world: &mut World, e: &StorageChanged) {
    let now = world.now();
    let earlier = world.cluster.storage_outage();
    world.cluster.set_storage_fault(e.fault, now);
    match (earlier, e.fault) {
        // An outage begins, during which attempts may exceed their timeout. Renew all leases now, because their
        // current terms may have been cut short to fit the timeout.
        (None, Some(_)) => world.scheduler.renew_all(world.agents.connected(), &world.cluster, now.at),
        // The outage ends. Running attempts get more time, to make up for it.
        (Some(outage), None) => {
            let lasted = now.elapsed.since(outage.since);
            world.scheduler.extend_timeouts(lasted, RECOVERY_TIME, now.elapsed);
            world.cluster.end_outage(now);
        }
        _ => {}
    }
}

/// Returns whether an outage of the hub may be the reason why the leases in `grant` look slow or have not started. Such
/// work is not moved to another agent or given a speculative attempt.
///
/// That is so during an outage, and for `RECOVERY_TIME` after it if the leases were granted before the outage ended.
pub fn may_have_held_up(d: &Decider<'_>, grant: &Grant) -> bool {
    let world = &*d.world;
    if world.cluster.storage_outage().is_some() || world.agents.losses().paused_by().is_some() {
        return true;
    }
    let ended = world.cluster.last_outage_end();
    let recovered_at = world.clocks().date_of(ended.elapsed.after(RECOVERY_TIME));
    let is_recovering = grant.assigned < ended.index && world.at < recovered_at;
    if is_recovering {
        d.wake_at(recovered_at);
    }
    is_recovering
}

//! What explanations have to satisfy after every batch of a random history.

use forge_event::{ShardId, Timestamp};
use forge_projections::World;
use forge_projections::explain::{Audience, Explainer, JOB_WAITING_REASONS, Reason, Supplies};

/// Checks that explanations are consistent, and that no assignable shard is left waiting after a batch.
pub fn check(world: &World, next_decision: Option<Timestamp>) {
    let busy = next_decision.is_some_and(|at| at <= world.at);
    let mut supplies = Supplies::default();
    for (id, job) in world.jobs.iter() {
        let explained = Explainer(world).job(id, Audience::Operator).expect("the job should exist");
        let waits_for = Some(explained.reason).filter(|code| JOB_WAITING_REASONS.contains(code));
        assert_eq!(Explainer(world).waiting(id, job, &mut supplies).map(|why| why.code), waits_for, "{explained:?}");
        assert!(busy || explained.reason != Reason::NextInLine, "{explained:?}");
        for shard in 0..job.shard_count as u32 {
            let shard = ShardId { job: id, shard };
            let explained = Explainer(world).shard(shard, Audience::Client).expect("the shard should exist");
            // The reason comes from the scheduler's index, and the funnel from a scan of all agents.
            let has_free_agent = explained.funnel.last().is_some_and(|step| step.remaining > 0);
            assert!(!(has_free_agent && explained.headline.contains("busy")), "{explained:?}");
            assert!(explained.agents.is_empty(), "agents should be hidden from this caller");
            assert!(busy || explained.reason != Reason::NextInLine, "{explained:?}");
        }
    }
}

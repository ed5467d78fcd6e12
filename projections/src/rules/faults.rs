//! Bugs in the rules: the leader's record of a panic, and the check that replicas have not diverged.
//!
//! A panic is not part of the rules, so a replay cannot derive it. The leader records how it avoids the bug as a fact,
//! from which every node derives the same decisions without reaching the code that panicked.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use alloc::vec::Vec;
use forge_event::{Failure, Part, RulesFaulted, StateRooted, Step};

/// Checks that the record of a panic in the rules is within its limits, and blames only unfinished jobs.
pub(super) fn admit(world: &World, e: &RulesFaulted) -> Admitted {
    let is_bounded = e.message.len() <= RulesFaulted::MESSAGE_BYTES_MAX
        && e.jobs.len() <= RulesFaulted::JOBS_MAX
        && e.steps.len() <= Step::ALL.len();
    ensure(is_bounded, || Rejection::internal("the record of a panic in the hub's rules is too large"))?;
    let are_unfinished = e.jobs.iter().all(|job| world.jobs.unfinished(*job).is_some());
    ensure(are_unfinished, || Rejection::internal("only unfinished jobs can be blamed for a panic in the hub's rules"))
}

pub(super) fn faulted(world: &mut World, e: &RulesFaulted) {
    world.cluster.record_fault(e, world.now());
    let cause = world.batch.index;
    for &job in &e.jobs {
        world.jobs.request_failure(job, Failure::Internal(cause), cause);
    }
}

/// Compares the state with the digests that the leader recorded.
///
/// # Panics
/// If they differ, because a replica that has diverged must not carry on.
pub(super) fn assert_same_state(world: &mut World, e: &StateRooted) {
    let roots = world.roots();
    let differing = Part::ALL.iter().enumerate().filter(|(index, _)| roots.get(*index) != e.roots.get(*index));
    let names: Vec<&str> = differing.map(|(_, part)| part.name()).collect();
    assert!(
        roots == e.roots,
        "this replica's state differs from the one recorded at index {} in: {}",
        e.upto,
        names.join(", ")
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::{Digest, EventIndex};

    #[test]
    #[should_panic(expected = "at index 9 in: jobs")]
    fn divergence_names_the_part_that_differs() {
        let mut world = World::default();
        let mut roots = world.roots();
        roots[Part::Jobs as usize] = Digest::of(b"other jobs");
        assert_same_state(&mut world, &StateRooted { upto: EventIndex(9), roots });
    }
}

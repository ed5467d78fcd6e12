//! Backfill and preemption on a saturated fleet.

use forge_rule_simulations::sharing::{backfill, preemption};

#[test]
fn backfill_keeps_reserved_starts_and_uses_the_fleet_like_easy() {
    let run = backfill::run(1, 1000);
    assert!(run.reserved_count > 20, "too few jobs had to wait: {run:?}");
    assert_eq!(run.late_count, 0, "{run:?}");
    assert!(run.utilisation > run.easy_utilisation - 3.0, "{run:?}");
}

#[test]
fn preemption_keeps_its_invariants() {
    let runs = [1, 2, 3].map(preemption::run);
    assert!(runs.iter().all(|run| run.preempted_count > 0), "{runs:?}");
    assert_eq!(preemption::run(10).preempted_count, 0, "this seed has preemption turned off");
}

//! Backfill on a saturated fleet.

use forge_rule_simulations::sharing::backfill;

#[test]
fn backfill_keeps_reserved_starts_and_uses_the_fleet_like_easy() {
    let run = backfill::run(1, 1000);
    assert!(run.reserved_count > 20, "too few jobs had to wait: {run:?}");
    assert_eq!(run.late_count, 0, "{run:?}");
    assert!(run.utilisation > run.easy_utilisation - 3.0, "{run:?}");
}

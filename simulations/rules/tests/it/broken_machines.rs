//! A sample of the fleet matrix. `forge-rule-simulations broken-machines` runs all of it.

use forge_rule_simulations::broken_machines::Case;

#[test]
fn broken_machines_do_not_spoil_a_job() {
    // The stride shares no factor with the matrix's dimensions, so it visits every value of each.
    for case in Case::matrix(1).into_iter().step_by(5) {
        let comparison = Case { task_ms: 200, ..case }.compare();
        assert_eq!(comparison.violation(), None, "{comparison:?}");
        // A large fleet can take all tasks before a machine joins or breaks.
        assert!(comparison.broken.broken_attempt_count > 0 || case.machine_count > 3, "nothing broke: {comparison:?}");
    }
}

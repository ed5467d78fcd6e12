//! A few seeds of every small fleet. `forge-rule-simulations small-fleets` runs more.

use forge_rule_simulations::small_fleets::{Shape, Tally};

#[test]
fn evidence_against_a_machine_is_never_ignored() {
    let mut sum = Tally::default();
    for (shape, number) in Shape::all().into_iter().zip(0..) {
        for seed in [3, 100 + number] {
            sum += shape.run(seed).unwrap_or_else(|violation| panic!("{violation}"));
        }
    }
    assert!(sum.disputes > 100 && sum.failed > 0 && sum.succeeded > 5 * sum.failed, "{sum:?}");
}

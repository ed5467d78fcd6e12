//! A sample of the fleet matrix. `forge-rule-simulations broken-machines` runs all of it.

use forge_rule_simulations::broken_machines::{Case, Mode, scenarios};
use std::collections::BTreeSet;

fn values_of(case: &Case) -> [u64; 7] {
    let Case { mode, machine_count, provider_count, task_count, onset, breakage, program, .. } = *case;
    [mode as u64, machine_count, provider_count, task_count, onset as u64, breakage as u64, program as u64]
}

#[test]
fn every_pair_of_values_is_covered_with_and_without_verification() {
    let (unverified, verified): (Vec<Case>, Vec<Case>) =
        Case::one_broken(1).into_iter().partition(|case| case.mode == Mode::None);
    for (cases, mode_count) in [(unverified, 1), (verified, 4)] {
        let sizes: [usize; 7] = [mode_count, 3, 3, 2, 3, 14, 4];
        for (a, a_size) in sizes.into_iter().enumerate() {
            for (b, b_size) in sizes.into_iter().enumerate().skip(a + 1) {
                let pairs = BTreeSet::from_iter(cases.iter().map(values_of).map(|values| (values[a], values[b])));
                assert_eq!(pairs.len(), a_size * b_size, "dimensions {a} and {b} have {pairs:?}");
            }
        }
    }
}

#[test]
fn broken_machines_do_not_spoil_a_job() {
    let small = Case::matrix(1).into_iter().filter(|case| case.task_count == 100 && case.machine_count <= 5);
    let mut broken_attempt_count = 0;
    for case in small.step_by(3) {
        let run = case.run();
        assert_eq!(case.violation(&run), None, "{case}: {run:?}");
        broken_attempt_count += run.broken_attempt_count;
    }
    assert!(broken_attempt_count > 100, "only {broken_attempt_count} attempts went wrong");
}

#[test]
fn tasks_in_place_start_once_and_no_machine_drains_their_queue() {
    for case in Case::in_place(1) {
        let run = case.run();
        println!("{case}: {} lost", run.lost_count);
        assert_eq!(case.violation(&run), None, "{case}: {run:?}");
    }
}

#[test]
fn judgements_that_span_jobs_are_fair() {
    let measures = scenarios(1);
    assert!(measures.iter().all(|measure| measure.value <= measure.max), "{measures:#?}");
}

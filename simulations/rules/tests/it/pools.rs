//! Machines on demand, in simulated time. Each run checks its own invariants.

use forge_rule_simulations::pools::{Workload, run_with_time_limit};

#[test]
fn burst_takes_little_more_than_with_an_ideal_allocator() {
    let burst = Workload { job_count: 1, interval_s: 0, task_count: 1200, task_s: 120 };
    let actual = burst.run(1);
    let ideal = burst.ideal(1);
    assert!(actual.duration_s <= 1.25 * ideal.duration_s, "{actual:?} against {ideal:?}");
    assert!(actual.machine_s <= 1.25 * ideal.machine_s, "{actual:?} against {ideal:?}");
}

#[test]
fn stream_does_not_keep_spare_machines_alive() {
    let stream = Workload { job_count: 60, interval_s: 30, task_count: 20, task_s: 120 };
    let actual = stream.run(1);
    let ideal = stream.ideal(1);
    assert!(actual.machine_s <= 1.35 * ideal.machine_s, "{actual:?} against {ideal:?}");
}

#[test]
fn jobs_finish_despite_faulty_engines_and_a_hostile_pool() {
    for (seed, task_count) in [(1, 3), (2, 40)] {
        let run = Workload { job_count: 4, interval_s: 200, task_count, task_s: 60 }.run_with_faults(seed);
        assert!(run.turnaround_s < 1800.0, "{run:?}");
    }
}

#[test]
fn task_that_outlasts_every_machine_waits_for_a_longer_lived_one() {
    (1..=3).for_each(run_with_time_limit);
}

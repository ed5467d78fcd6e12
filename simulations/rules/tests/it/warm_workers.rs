//! Worker affinity, in simulated time.

use forge_event::DurationMs;
use forge_rule_simulations::warm_workers::SharedAgent;

/// Gives each of `people` a job on agents of several sizes, with calls that are prefetched and calls that are not.
fn assert_workers_stay_warm(people: &[&'static str]) {
    let mut misses = Vec::new();
    for (cpus, call_ms) in [(1, 400), (3, 400), (8, 400), (1, 2_000), (3, 2_000), (8, 2_000)] {
        let mut agent = SharedAgent::new(1, cpus, call_ms);
        people.iter().for_each(|person| agent.submit(person));
        // This is enough time for 800 calls if no model is loaded and no CPU is idle.
        let jobs = agent.run(DurationMs(800 * call_ms / u64::from(cpus)));
        let calls: u64 = jobs.iter().map(|job| job.calls).sum();
        let loads: u64 = jobs.iter().map(|job| job.loads).sum();
        println!("{people:?}, {cpus} CPUs, calls of {call_ms} ms: {loads} loads in {calls} calls");
        if calls < 560 || loads * 8 > calls {
            misses.push((cpus, call_ms, jobs));
        }
    }
    assert!(misses.is_empty(), "{misses:?}");
}

#[test]
fn jobs_of_one_person_keep_their_workers_and_their_shares() {
    assert_workers_stay_warm(&["anna", "anna"]);
}

#[test]
fn colleagues_keep_their_workers_and_their_shares() {
    assert_workers_stay_warm(&["anna", "ben"]);
}

#[test]
fn job_that_keeps_its_cpus_does_not_starve_its_sibling() {
    assert_workers_stay_warm(&["anna", "ben", "ben"]);
}

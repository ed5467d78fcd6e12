//! Runs a few seeds with all faults and all invariants.

use forge_simulations::cuts::{self, Case};
use forge_simulations::{Corpus, FAULTS, Options, Report, WORKLOADS, cpu_count, plan_of, run_on_threads, run_seed};

/// Highest seed to try while waiting for rare faults to trigger.
const SEED_MAX: u64 = 24;
/// Triggers once in hundreds of seeds, so it is left to `simulate --seeds 300`. Other tests resume shards explicitly.
const RAREST: &str = "shard resumed";

fn run(seeds: &[u64]) -> Vec<Report> {
    run_on_threads(seeds, cpu_count(), |seed| run_seed(seed, Options::default()))
}

#[test]
#[ignore = "adds whole-cluster simulations until every fault has occurred"]
fn every_invariant_holds_under_every_fault() {
    let faults: Vec<&str> = FAULTS.into_iter().chain(WORKLOADS).filter(|fault| *fault != RAREST).collect();
    let mut corpus = Corpus::default();
    let first_runs = run(&[1, 2, 3, 4]);
    assert_ne!(first_runs[0].trace, first_runs[1].trace, "different seeds produced the same trace");
    first_runs.iter().for_each(|report| corpus.add(report));
    // Any change in message order changes which seeds hit rare faults, so keep going until all have triggered.
    for more in (5..=SEED_MAX).step_by(2) {
        if corpus.never_triggered(&faults).is_empty() {
            break;
        }
        run(&[more, more + 1]).iter().for_each(|report| corpus.add(report));
    }
    assert!(corpus.failures.is_empty(), "an invariant failed:\n{corpus}");
    assert!(corpus.virtual_ms_min >= 10_000, "a run was shorter than 10 simulated seconds:\n{corpus}");
    assert!(corpus.leader_changes_min >= 1, "a run had no leader change:\n{corpus}");
    assert!(corpus.jobs_min >= 50, "a run had too few jobs:\n{corpus}");
    assert_eq!(corpus.never_triggered(&faults), Vec::<&str>::new(), "these never happened:\n{corpus}");
}

#[test]
fn run_with_faults_keeps_every_invariant_and_repeats_exactly() {
    let reports = run(&[1, 1]);
    let first = &reports[0];
    let again = &reports[1];
    assert_eq!(first.failures, vec![], "an invariant failed");
    assert!(first.leader_changes >= 1 && first.jobs >= 50, "too little happened: {first:?}");
    assert_eq!((&first.trace, first.steps), (&again.trace, again.steps));
}

#[test]
#[ignore = "simulates whole clusters"]
fn fault_free_run_keeps_its_leader_and_finishes_its_jobs() {
    let report = run_seed(7, Options { without_faults: true, ..Options::default() });
    assert_eq!(report.failures, vec![], "an invariant failed without faults");
    assert_eq!(report.leader_changes, 0, "the leader changed without faults");
    assert!(report.jobs >= 50 && report.succeeded > report.jobs / 2, "too few jobs succeeded: {report:?}");
}

#[test]
#[ignore = "simulates whole clusters"]
fn outages_of_the_hub_cost_no_attempt() {
    let report = run_seed(1, Options { hub_faults: true, ..Options::default() });
    assert_eq!(report.failures, vec![], "an invariant failed");
    assert!(report.faults.contains_key("leases paused"), "the hub never lost its agents: {report:?}");
}

#[test]
#[ignore = "simulates whole clusters"]
fn upgrade_survives_faults_at_its_steps() {
    let options = Options { upgrade: true, ..Options::default() };
    let mut corpus = Corpus::default();
    run_on_threads(&[2, 3], cpu_count(), |seed| run_seed(seed, options)).iter().for_each(|report| corpus.add(report));
    assert!(corpus.failures.is_empty(), "an invariant failed:\n{corpus}");
    assert_eq!(corpus.workloads.get("cluster upgraded"), Some(&2), "{corpus}");
    assert!(corpus.workloads.contains_key("lease held across an upgrade"), "the cluster was idle:\n{corpus}");
}

#[test]
fn patterns_of_cuts_are_counted_up_to_symmetry() {
    // These are the numbers of rooted graphs, OEIS A000666.
    assert_eq!([3, 5].map(|node_count| cuts::patterns(node_count).len()), [6, 90]);
}

#[test]
fn cluster_works_and_status_is_true_while_the_leaders_disk_hangs() {
    let options = Options { cuts: true, ..Options::default() };
    assert!(matches!(plan_of(2, options).case, Some(Case::Faults(faults)) if faults.hanging.contains_key(&1)));
    let report = run_seed(2, options);
    assert_eq!(report.failures, vec![], "an invariant failed");
    assert_eq!((report.leader_changes, report.succeeded), (1, 1), "{report:?}");
}

#[test]
fn declared_cluster_forms_again_after_its_founder_is_wiped_and_replaces_lost_disks() {
    let report = run_seed(15, Options { declared: true, ..Options::default() });
    assert_eq!(report.failures, vec![], "an invariant failed");
    assert_eq!(report.workloads.get("cluster founded"), Some(&2), "{report:?}");
    assert!(report.workloads["node joined"] > 2, "no node was replaced: {report:?}");
}

//! Verification against dishonest and unreliable agents. The `forge-rule-simulations` binary prints the full tables.

use forge_event::Verify;
use forge_rule_simulations::attacks::{Kind, Outcome, Scenario, run, run_with_duplication};

fn small(bad: Kind, bad_percent: usize, attack_permille: u32) -> Scenario {
    Scenario {
        agents: 100,
        anchors: 3,
        shards_per_agent: 200,
        bad,
        bad_percent,
        attack_permille,
        ..Scenario::default()
    }
}

fn assert_jobs_finish(outcome: &Outcome, what: &str) {
    assert_eq!((outcome.failed_jobs, outcome.stalled_jobs), (0, 0), "{what}: jobs failed or stalled: {outcome:?}");
    assert_eq!(outcome.honest_removed, 0, "{what}: honest agents were removed: {outcome:?}");
}

#[test]
fn collusion_yields_fewer_wrong_results_than_with_ten_percent_duplication() {
    let scenario = Scenario { bad_per_provider: 20, ..small(Kind::Colluding, 20, 60) };
    let hub = run(scenario);
    let duplication = run_with_duplication(scenario);
    assert_jobs_finish(&hub, "collusion");
    assert!(hub.wrong * 3 <= duplication.wrong, "{hub:?} vs. {duplication:?}");
    assert!(hub.bad_removed > 0, "no colluding agent was caught: {hub:?}");
}

#[test]
fn critical_assurance_stops_all_independent_wrong_results() {
    let verify = Some(Verify::Critical);
    let outcome = run(Scenario { verify, ..small(Kind::Independent, 20, 200) });
    assert_jobs_finish(&outcome, "critical jobs");
    assert_eq!(outcome.wrong, 0, "{outcome:?}");
}

#[test]
#[ignore = "simulates tens of thousands of shards"]
fn disruptive_agents_cannot_stall_a_job() {
    for kind in [
        Kind::DisputesResults,
        Kind::IgnoresChecks,
        Kind::DelaysChecks,
        Kind::FailsChecks,
        Kind::Slow,
        Kind::Flaky,
        Kind::Vanishing,
    ] {
        let outcome = run(small(kind, 30, 0));
        assert_jobs_finish(&outcome, &format!("{kind:?}"));
        assert_eq!((outcome.wrong, outcome.honest_distrusted), (0, 0), "{kind:?}: {outcome:?}");
    }
}

#[test]
fn jobs_finish_when_dishonest_agents_reenrol() {
    let outcome = run(Scenario {
        returning: true,
        bad_per_provider: 1,
        shards_per_agent: 100,
        ..small(Kind::Independent, 20, 1000)
    });
    assert_jobs_finish(&outcome, "re-enrolling agents");
    assert!(outcome.bad_removed > 100, "{outcome:?}");
}

#[test]
fn only_broken_agents_are_quarantined() {
    let outcome = run(small(Kind::Broken, 10, 0));
    assert_jobs_finish(&outcome, "broken agents");
    assert_eq!(outcome.honest_distrusted, 10, "{outcome:?}");
}

#[test]
#[ignore = "simulates tens of thousands of shards"]
fn jobs_finish_when_no_agent_is_eligible_for_spot_checks() {
    let one = Scenario { agents: 1, anchors: 0, shards_per_agent: 300, ..Scenario::default() };
    assert_jobs_finish(&run(one), "a single agent");
    let without_anchor = Scenario { anchors: 0, ..small(Kind::IgnoresChecks, 30, 0) };
    assert_jobs_finish(&run(without_anchor), "without an anchor");
    for rare_agents in [1, 2] {
        assert_jobs_finish(&run(Scenario { rare_agents, ..small(Kind::IgnoresChecks, 30, 0) }), "a rare class");
    }
}

#[test]
#[ignore = "simulates tens of thousands of shards"]
fn spot_check_rate_is_constant_whether_or_not_agents_are_honest() {
    // The scenario has 20,000 results, of which about 8% are spot-checked. Probation adds four checks to each agent's
    // 200 results, which is another 2%.
    let checked = |scenario| run(scenario).checks as f64 / 20_000.0;
    let honest = checked(small(Kind::Honest, 0, 0));
    let attacked = checked(small(Kind::Independent, 20, 40));
    assert!((0.085..0.11).contains(&honest), "8% and probation: {honest}");
    assert!((0.085..0.125).contains(&attacked), "8%, probation and disputes: {attacked}");
}

#[test]
#[ignore = "simulates tens of thousands of shards"]
fn jobs_can_set_their_own_redundancy() {
    let honest = |verify| run(Scenario { verify: Some(verify), ..small(Kind::Honest, 0, 0) });
    let thirty = honest(Verify::Redundant { percent: 30 });
    assert!((0.28..0.4).contains(&thirty.extra_share()), "30% plus probation: {thirty:?}");
    let three_times = honest(Verify::Quorum { agree: 3 });
    assert!((1.95..2.1).contains(&three_times.extra_share()), "every shard is computed three times: {three_times:?}");
    assert_jobs_finish(&three_times, "quorum");
}

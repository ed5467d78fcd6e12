//! Agents that cheat or misbehave, under the hub's rules. `cargo run --release -p forge-rule-simulations` prints the whole table.

use forge_event::{Assurance, Verify};
use forge_rule_simulations::cheating::{Kind, Outcome, Scenario, run, run_with_duplication};

fn small(bad: Kind, bad_percent: usize, cheating_permille: u32) -> Scenario {
    Scenario {
        agents: 100,
        anchors: 3,
        shards_per_agent: 200,
        bad,
        bad_percent,
        cheating_permille,
        ..Scenario::default()
    }
}

fn assert_jobs_end(outcome: &Outcome, what: &str) {
    assert_eq!((outcome.failed_jobs, outcome.hanging_jobs), (0, 0), "{what}: jobs that failed or hang: {outcome:?}");
    assert_eq!(outcome.honest_removed, 0, "{what}: honest agents are never removed: {outcome:?}");
}

#[test]
fn agents_that_agree_on_lies_get_fewer_wrong_results_through_than_where_a_tenth_is_done_twice() {
    let scenario = Scenario { bad_per_provider: 20, ..small(Kind::Ring, 20, 60) };
    let (hub, duplication) = (run(scenario), run_with_duplication(scenario));
    assert_jobs_end(&hub, "a ring");
    assert!(hub.wrong * 3 <= duplication.wrong, "{hub:?} against {duplication:?}");
    assert!(hub.bad_removed > 0, "some of the ring are caught: {hub:?}");
}

#[test]
fn a_job_whose_shards_are_all_computed_twice_has_no_wrong_result_of_a_lone_liar() {
    let verify = Some(Verify::Adaptive { assurance: Assurance::Critical });
    let outcome = run(Scenario { verify, ..small(Kind::Liar, 20, 200) });
    assert_jobs_end(&outcome, "critical jobs");
    assert_eq!(outcome.wrong, 0, "{outcome:?}");
}

#[test]
fn no_job_hangs_because_of_agents_that_misbehave() {
    for kind in [Kind::Framer, Kind::Refuser, Kind::Delayer, Kind::Saboteur, Kind::Slow, Kind::Flaky, Kind::Vanishing] {
        let outcome = run(small(kind, 30, 0));
        assert_jobs_end(&outcome, &format!("{kind:?}"));
        assert_eq!((outcome.wrong, outcome.honest_distrusted), (0, 0), "{kind:?}: {outcome:?}");
    }
}

#[test]
fn jobs_end_although_liars_return_under_new_names() {
    let outcome =
        run(Scenario { returning: true, bad_per_provider: 1, shards_per_agent: 100, ..small(Kind::Liar, 20, 1000) });
    assert_jobs_end(&outcome, "returning liars");
    assert!(outcome.bad_removed > 100, "{outcome:?}");
}

#[test]
fn agents_that_break_are_quarantined_and_no_others() {
    let outcome = run(small(Kind::Broken, 10, 0));
    assert_jobs_end(&outcome, "broken agents");
    assert_eq!(outcome.honest_distrusted, 10, "{outcome:?}");
}

#[test]
fn jobs_end_where_nobody_can_check() {
    let one = Scenario { agents: 1, anchors: 0, shards_per_agent: 300, ..Scenario::default() };
    assert_jobs_end(&run(one), "a single agent");
    let without_anchor = Scenario { anchors: 0, ..small(Kind::Refuser, 30, 0) };
    assert_jobs_end(&run(without_anchor), "without an anchor");
    for rare_agents in [1, 2] {
        assert_jobs_end(&run(Scenario { rare_agents, ..small(Kind::Refuser, 30, 0) }), "a rare class");
    }
}

#[test]
fn spot_check_rate_is_constant_whether_or_not_agents_cheat() {
    // Probation adds four checks to each agent's 200 results, which is 2%.
    let checked = |scenario| run(scenario).checks as f64 / 20_000.0;
    let (honest, cheating) = (checked(small(Kind::Honest, 0, 0)), checked(small(Kind::Liar, 20, 40)));
    assert!((0.085..0.11).contains(&honest), "8% and probation: {honest}");
    assert!((0.085..0.125).contains(&cheating), "8%, probation and disputes: {cheating}");
}

#[test]
fn clients_can_order_their_own_share_of_checks() {
    let honest = |verify| run(Scenario { verify: Some(verify), ..small(Kind::Honest, 0, 0) });
    let thirty = honest(Verify::Redundant { percent: 30 });
    assert!((0.28..0.4).contains(&thirty.extra_share()), "30 %, and the first results of new agents: {thirty:?}");
    let three_times = honest(Verify::Quorum { copies: 3, agree: 2 });
    assert!((1.95..2.1).contains(&three_times.extra_share()), "every shard is computed three times: {three_times:?}");
    assert_jobs_end(&three_times, "quorum");
}

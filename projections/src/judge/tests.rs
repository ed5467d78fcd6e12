//! The judge's cases, without a hub. Agents are named by letters.

use super::*;
use crate::jobs::EndedAttempt;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::{
    AgentId, Digest, DurationMs, Elapsed, EventIndex, JobId, LeaseId, ProgramId, ProviderId, RequeueReason, Timestamp,
    UserId,
};

const A: AgentId = AgentId(1);
const B: AgentId = AgentId(2);
const C: AgentId = AgentId(3);
const JOB: JobId = JobId(10);
const SCRIPT: Work = Work { user: UserId(1), program: ProgramId(1) };

/// Returns a success with this output, by an agent that votes for itself.
fn success(agent: AgentId, output: u8) -> Vote<'static> {
    Vote {
        agent,
        voter: Voter::Agent(agent),
        class: Class { cpu: "avx2", gpu_model: None },
        has_succeeded: true,
        product: Digest([output; 32]),
        has_timed_out: false,
        needs_confirmation: false,
    }
}

fn failure(agent: AgentId) -> Vote<'static> {
    Vote { has_succeeded: false, ..success(agent, 0) }
}

fn on_gpu(model: &'static str, vote: Vote<'static>) -> Vote<'static> {
    Vote { class: Class { gpu_model: Some(model), ..vote.class }, ..vote }
}

fn verdict(votes: &[Vote<'_>], prospect: Prospect) -> Verdict {
    Poll::new(votes.iter().copied(), 2, 0).verdict(|_| true, || prospect)
}

/// Returns the penalty of A, which B and C have to outvote.
fn penalty_of_a(votes: [Vote<'_>; 3]) -> Penalty {
    assert_eq!(verdict(&votes, Prospect::None), Verdict::Confirmed { agreeing: vec![B, C], outvoted: vec![A] });
    Poll::new(votes, 2, 0).penalty(&votes[0], &[B, C])
}

#[test]
fn two_results_that_differ_need_a_third() {
    let votes = [success(A, 1), success(B, 2)];
    assert_eq!(verdict(&votes, Prospect::Available), Verdict::RunAgain);
    assert_eq!(verdict(&votes, Prospect::Expected), Verdict::Undecided);
}

#[test]
fn success_that_like_machines_outvote_is_held_against_the_agent() {
    assert_eq!(penalty_of_a([success(A, 1), success(B, 2), success(C, 2)]), Penalty::WithinProject);
}

#[test]
fn success_that_failures_outvote_costs_only_the_job() {
    assert_eq!(penalty_of_a([success(A, 1), failure(B), failure(C)]), Penalty::WithinJob);
}

#[test]
fn another_gpu_model_blames_nobody() {
    let others = [B, C].map(|agent| on_gpu("a100", success(agent, 2)));
    assert_eq!(penalty_of_a([on_gpu("h100", success(A, 1)), others[0], others[1]]), Penalty::Blameless);
    assert_eq!(penalty_of_a([on_gpu("a100", success(A, 1)), others[0], others[1]]), Penalty::WithinProject);
}

#[test]
fn timeouts_do_not_outvote_a_success() {
    let [slow, slower] = [B, C].map(|agent| Vote { has_timed_out: true, ..failure(agent) });
    assert_eq!(verdict(&[success(A, 1), slow, slower], Prospect::Available), Verdict::Undecided);
}

#[test]
fn job_does_not_outvote_agents_that_it_cannot_spare() {
    let poll = Poll::new([success(A, 1), success(B, 2), success(C, 2)], 2, 0);
    assert_eq!(poll.verdict(|_| false, || Prospect::Available), Verdict::Undecided);
}

#[test]
fn agents_of_one_provider_count_once() {
    let votes = [A, B].map(|agent| Vote { voter: Voter::Provider(ProviderId(7)), ..success(agent, 1) });
    assert_eq!(verdict(&votes, Prospect::Available), Verdict::RunAgain);
    assert_eq!(verdict(&votes, Prospect::None), Verdict::Unconfirmed { agreeing: vec![A, B] });
}

#[test]
fn result_that_needs_confirmation_never_stands_alone() {
    let votes = [Vote { needs_confirmation: true, ..success(A, 1) }];
    assert_eq!(verdict(&votes, Prospect::Possible), Verdict::RunAgain);
    assert_eq!(verdict(&votes, Prospect::None), Verdict::Undecided);
    assert_eq!(verdict(&[success(A, 1)], Prospect::Possible), Verdict::Unconfirmed { agreeing: vec![A] });
}

#[test]
fn erratic_program_gets_five_votes() {
    let votes = Vec::from_iter((1..=5).map(|number| success(AgentId(number.into()), number)));
    assert_eq!(verdict(&votes[..4], Prospect::Available), Verdict::RunAgain);
    assert_eq!(verdict(&votes, Prospect::Available), Verdict::Undecided);
}

/// Records that a task has failed on A, and then succeeded on `other`.
fn contradict_a(records: &mut TrackRecords, other: AgentId) {
    let ended = EndedAttempt {
        lease: LeaseId { job: JOB, shard: 0, attempt: 1 },
        number: 1,
        agent: A,
        start: None,
        recorded: EventIndex(0),
        ended_at: Timestamp(0),
        reason: RequeueReason::TaskFailed,
        reported: None,
        result: None,
        checkpoint: None,
    };
    let kind = OutcomeKind::Vote { has_succeeded: false, product: Digest::default() };
    let report = ReportedOutcome { ended: Arc::new(ended), kind, ran: DurationMs(0), attempt_count: 1 };
    records.update(JOB, A, |record| record.contradict(&report, &[other]));
    records.update(JOB, other, |record| record.success_count += 1);
}

#[test]
fn two_failures_are_rerun_and_all_once_the_agent_is_contradicted() {
    let mut records = TrackRecords::default();
    let fail = |records: &mut TrackRecords, task| {
        records.update(JOB, A, |record| record.task_count += 1);
        let need = records.check_failure(JOB, A);
        records.update(JOB, A, |record| record.unsettled.push(task));
        need
    };
    let needs = [0, 1, 2, 3, 4].map(|task| fail(&mut records, task));
    assert_eq!(needs, [Need::Verifier, Need::Verifier, Need::EarlierVerdicts, Need::Verifier, Need::EarlierVerdicts]);
    contradict_a(&mut records, B);
    assert_eq!(fail(&mut records, 5), Need::Verifier);
}

#[test]
fn exclusion_takes_three_contradictions_from_two_agents() {
    let mut records = TrackRecords::default();
    let exclusion = |records: &TrackRecords, peer_count: usize, excluded_count| {
        records.exclusion((JOB, A), DurationMs(1_000), excluded_count, |count| count <= peer_count)
    };
    contradict_a(&mut records, B);
    contradict_a(&mut records, B);
    assert_eq!(exclusion(&records, 1, 0), None);
    contradict_a(&mut records, B);
    assert_eq!(exclusion(&records, 1, 0), Some(DurationMs(30_000)), "B is the only other agent");
    assert_eq!(exclusion(&records, 2, 0), None, "B may report success for anything");
    contradict_a(&mut records, C);
    assert_eq!(exclusion(&records, 2, 0), Some(DurationMs(30_000)));
    assert_eq!(exclusion(&records, 2, 2), None, "most agents would be excluded");
}

fn at(seconds: u64) -> Elapsed {
    Elapsed(seconds * 1000)
}

/// Fails a task in place on machine `a`, one second after its start.
fn fail_in_place(runs: &mut FailureRuns, work: Work, second: u64) {
    runs.count_failure((work, "a"), DurationMs(1_000), at(second), DurationMs(0));
}

/// Returns the second until which machine `a` waits, if another has been running the work for `elsewhere` seconds.
fn waits_until(runs: &FailureRuns, work: Work, second: u64, elsewhere: u64) -> Option<u64> {
    runs.delay((work, "a"), None, at(second), || DurationMs(elsewhere * 1000)).map(|delay| delay.until.0 / 1000)
}

fn three_failures() -> FailureRuns {
    let mut runs = FailureRuns::default();
    for second in 1..=3 {
        assert_eq!(waits_until(&runs, SCRIPT, second, 600), None);
        fail_in_place(&mut runs, SCRIPT, second);
    }
    runs
}

#[test]
fn without_a_comparison_the_delay_stays_short() {
    let mut runs = three_failures();
    for second in (9..600).step_by(6) {
        fail_in_place(&mut runs, SCRIPT, second);
        assert_eq!(waits_until(&runs, SCRIPT, second, 0), Some(second + 5));
    }
    runs.count_success(SCRIPT, "a");
    assert_eq!(waits_until(&runs, SCRIPT, 597, 0), None);
}

#[test]
fn success_elsewhere_excludes_for_a_growing_time() {
    let mut runs = three_failures();
    runs.count_success(SCRIPT, "b");
    assert_eq!(waits_until(&runs, SCRIPT, 4, 0), Some(33));
    fail_in_place(&mut runs, SCRIPT, 34);
    fail_in_place(&mut runs, SCRIPT, 34);
    assert_eq!(waits_until(&runs, SCRIPT, 34, 0), Some(34 + 120), "failures that come together count once");
}

#[test]
fn running_ten_times_as_long_elsewhere_is_a_comparison() {
    let runs = three_failures();
    assert_eq!(waits_until(&runs, SCRIPT, 9, 9), None);
    assert_eq!(waits_until(&runs, SCRIPT, 10, 10), Some(33));
}

#[test]
fn other_scripts_and_other_users_are_no_comparison() {
    let other_script = Work { program: ProgramId(2), ..SCRIPT };
    let other_user = Work { user: UserId(2), ..SCRIPT };
    let mut runs = three_failures();
    runs.count_success(other_script, "b");
    runs.count_success(other_user, "b");
    assert_eq!(waits_until(&runs, SCRIPT, 4, 0), Some(8));
    runs.count_success(SCRIPT, "b");
    assert_eq!(waits_until(&runs, other_script, 4, 600), Some(8));
    assert_eq!(waits_until(&runs, other_user, 4, 600), None);
}

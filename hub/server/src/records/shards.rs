//! A job's shards, which may be tasks, with their attempts.

use super::attempts::log;
use super::attempts::tasks::TaskAttempts;
use super::history::History;
use super::paging::PageRequest;
use super::{FoundJob, JobSnapshot, on_thread, unreadable};
use crate::requester::Requester;
use forge_api::Problem;
use forge_api::attempt::{Attempt, AttemptOutcome};
use forge_api::page::Page;
use forge_api::running::RunningShards;
use forge_api::shard::{Shard, ShardState};
use forge_event::{Run, ShardId, ShardIndex};
use forge_projections::explain::Audience;
use forge_projections::jobs::JobState;
use forge_projections::scheduler;

/// Maximum number of shards scanned for one filtered page. A job can have 2³² shards, few of which may match.
const SCAN_MAX: u64 = 20_000;

/// A request for one page of a job's shards.
pub struct Listing {
    pub paging: PageRequest,
    pub states: Option<Vec<ShardState>>,
    /// Whether to leave out the shards that have had no attempt.
    pub only_begun: bool,
    pub audience: Audience,
}

impl Listing {
    /// Returns the requested page of the job's shards, with their attempts.
    pub async fn page(
        self,
        requester: &Requester,
        history: &History,
        job: &JobSnapshot,
    ) -> Result<Page<Shard>, Problem> {
        let Listing { paging, states, only_begun, audience } = self;
        let shard_count = job.get().record.shard_count;
        let as_of_index = job.get().index().0;
        // Without a filter, one extra shard is enough to tell whether there is a next page.
        let window_length = if states.is_some() || only_begun { SCAN_MAX } else { paging.limit as u64 + 1 };
        // Page keys are one-based shard numbers, so that "after 0" selects the first page.
        let (first, last) = paging.window(1, shard_count, window_length);
        if first > last {
            return Ok(Page { data: Vec::new(), next_page_token: None, as_of_index });
        }
        let window = Run { first: (first - 1) as ShardIndex, last: (last - 1) as ShardIndex };
        query(requester, history, job, window, audience, move |read_shard| {
            let mut found = Vec::new();
            for number in paging.in_order(window.first..=window.last) {
                let shard = read_shard(number)?;
                let matches_state = states.as_ref().is_none_or(|states| states.contains(&shard.state));
                if matches_state && (!only_begun || !shard.attempts.is_empty()) {
                    found.push((u64::from(number) + 1, shard));
                }
                if found.len() > paging.limit {
                    break;
                }
            }
            let mut page = paging.page_of(found, as_of_index);
            let (window_end, has_more) =
                if paging.descending { (first, first > 1) } else { (last, last < shard_count) };
            // A filter may leave the page short although shards remain. The next page then starts after this window.
            if page.next_page_token.is_none() && has_more {
                page.next_page_token = Some(paging.token(window_end));
            }
            Ok(page)
        })
        .await
    }
}

/// Returns one shard of a job.
pub async fn one(
    requester: &Requester,
    history: &History,
    job: &JobSnapshot,
    number: ShardIndex,
    audience: Audience,
) -> Result<Shard, Problem> {
    let window = Run { first: number, last: number };
    query(requester, history, job, window, audience, move |read_shard| read_shard(number)).await
}

type ReadShard<'a> = &'a dyn Fn(ShardIndex) -> Result<Shard, Problem>;

/// Runs `answer` on a thread, with a function that reads any shard in `window`.
async fn query<T: Send + 'static>(
    requester: &Requester,
    history: &History,
    snapshot: &JobSnapshot,
    window: Run,
    audience: Audience,
    answer: impl FnOnce(ReadShard<'_>) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let snapshot = snapshot.clone();
    if snapshot.get().record.has_tasks() {
        let blobs = requester.blobs.clone();
        return on_thread(move || {
            let job = snapshot.get();
            let running = job.running_shards();
            let scanned = job.hub.retired().scan(|store| {
                let attempts = TaskAttempts::new(job, store, &blobs, window);
                Ok(answer(&|task| {
                    describe(
                        job,
                        task,
                        &running,
                        KnownAttempts { attempts: attempts.of(task).map_err(unreadable)?, is_complete: true },
                        audience,
                    )
                }))
            });
            scanned.map_err(unreadable)?
        })
        .await;
    }
    let logged = log::read(requester, history, snapshot.get(), window).await?;
    on_thread(move || {
        let job = snapshot.get();
        let running = job.running_shards();
        let trust = job.world.verification.trust();
        answer(&|number| {
            let known = KnownAttempts { attempts: logged.of(number, trust), is_complete: logged.is_complete };
            describe(job, number, &running, known, audience)
        })
    })
    .await
}

/// The attempts at a shard, as far as they are known.
struct KnownAttempts {
    attempts: Vec<Attempt>,
    /// `false` if earlier attempts may be missing, because the part of the log that has them was not or cannot be read.
    is_complete: bool,
}

/// Builds a shard's status. Spot checks of an active built-in job are hidden from a client.
///
/// # Errors
/// 404 if the shard has not been planned.
fn describe(
    found: FoundJob<'_>,
    number: ShardIndex,
    running: &RunningShards,
    KnownAttempts { mut attempts, is_complete }: KnownAttempts,
    audience: Audience,
) -> Result<Shard, Problem> {
    let FoundJob { record: job, world, .. } = found;
    let id = ShardId { job: found.id, shard: number };
    let sees_spot_checks = audience.sees_agents() || job.has_tasks();
    attempts.retain(|attempt| sees_spot_checks || job.ended.is_some() || !attempt.is_spot_check());
    let planned = job.stage_or_first(id.shard).ok_or_else(|| Problem::not_found(format!("shard {id}")))?.planned;
    // Tasks that were added to an open job have their own entries in `job.stages`. Users see only the job's original
    // stage, so such tasks are reported as part of stage 0.
    let stage = job.stages.iter().position(|stage| stage.planned == planned && stage.added.is_none()).unwrap_or(0);

    let work = world.scheduler.work(id.job);
    let retry = work.and_then(|w| w.wait(id.shard));
    let is_recheck = job.submitted.recheck.is_some();
    let work_attempts = || attempts.iter().rev().filter(|attempt| is_recheck || !attempt.is_spot_check());
    let accepted_attempt = work_attempts().find(|attempt| attempt.outcome == Some(AttemptOutcome::Accepted));
    let is_done = match work {
        Some(work) => work.is_accepted(id.shard) && !matches!(work.state(id.shard), scheduler::ShardState::Pending(_)),
        // Tasks keep their results even if their job fails or is cancelled.
        None => {
            let is_reused = job.reused.tasks.contains(id.shard);
            job.has_tasks() && (job.is_complete() || accepted_attempt.is_some() || is_reused)
        }
    };
    let live_attempt = work_attempts().find(|attempt| attempt.outcome.is_none());
    let has_open_check = sees_spot_checks && world.verification.spot_checks().get(id.job, id.shard).is_some();
    let is_verifying = has_open_check || (job.withholds_results() && job.ended.is_none());
    let is_dropped = job.submitted.skips(id.shard) || job.stage_of(id.shard).is_some_and(|stage| stage.discarded);
    let ended_without_result = is_done && job.has_tasks() && accepted_attempt.is_none() && !attempts.is_empty();
    let state = if is_dropped || (ended_without_result && !is_verifying) {
        ShardState::Closed
    } else if is_done && is_verifying {
        ShardState::Verifying
    } else if is_done || job.state == JobState::Succeeded {
        ShardState::Completed
    } else if job.state.is_final() {
        ShardState::Closed
    } else if live_attempt.is_some() || accepted_attempt.is_some() {
        // A result counts only once the agent has signed it. Until then, the shard is still shown as running.
        ShardState::Running
    } else if retry.is_some_and(|retry| retry.ready_at > world.elapsed()) {
        ShardState::Backoff
    } else {
        ShardState::Queued
    };

    let final_attempt = if is_done { work_attempts().next() } else { None };
    let agent = accepted_attempt.or(live_attempt).or(final_attempt).map(|attempt| attempt.agent.clone());
    let shows_host = sees_spot_checks || job.ended.is_some();
    let record = agent.as_ref().and_then(|id| world.agents.get(id.parse().ok()?));
    let host = if shows_host { record.map(|record| record.capabilities.host.clone()) } else { None };
    let failed_attempts = attempts.iter().filter(|attempt| attempt.failed).count() as u16;
    Ok(Shard {
        id: id.to_string(),
        stage: stage as u16,
        state,
        percent: running.get(&id.shard).map(|progress| progress.permille() / 10),
        agent,
        host: host.filter(|host| !host.is_empty()),
        attempts,
        attempts_complete: is_complete,
        failed_attempts,
    })
}

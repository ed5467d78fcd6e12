//! Fetches the data that `forge top` displays.

use crate::jobs::{diagnosis, explain, job_output};
use crate::session::Session;
use crate::terminal::fail::{AUTH, Failure};
use forge_api::activity::Activity;
use forge_api::agent::{Agent, AgentSummary};
use forge_api::cluster::Cluster;
use forge_api::explain::Explanation;
use forge_api::job::{Job, JobState, JobSummary};
use forge_api::overview;
use forge_api::page::Page;
use forge_api::usage::ProjectUsage;
use forge_client::{Body, Client, Request, Response, path};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const RUNNING: &[JobState] = &[JobState::Running, JobState::Verifying, JobState::Reducing];
const WAITING: &[JobState] = &[JobState::Planning, JobState::Queued, JobState::Paused];
const FINISHED: &[JobState] = &[JobState::Succeeded, JobState::Failed, JobState::Cancelled];
/// Maximum number of running jobs, of waiting jobs and of agents that are listed.
const ROWS_MAX: usize = 100;
const FINISHED_MAX: usize = 5;
/// Averaging window for the throughput.
const WINDOW: Duration = Duration::from_secs(5);

/// A snapshot of the hub. Parts that the API key is not allowed to read are omitted.
#[derive(Serialize)]
pub struct View {
    pub cluster: Option<Cluster>,
    pub agents: Option<AgentSummary>,
    /// The connected agents, busy ones first.
    pub connected: Vec<Agent>,
    pub jobs: JobSummary,
    /// The most recently submitted running jobs.
    pub running: Vec<Job>,
    /// The most recently submitted jobs that are being planned, queued or paused.
    pub queued: Vec<Job>,
    pub finished: Vec<Job>,
    pub usage: ProjectUsage,
    pub activity: Activity,
    pub shards_per_second: f64,
    /// The p50, p99 and p99.9 latency of each operation, in seconds.
    pub latencies: Vec<(&'static str, [f64; 3])>,
}

impl View {
    /// Fetches a snapshot, retrying each request for up to `retry_for`.
    pub async fn read(client: &Client, retry_for: Duration) -> Result<View, Failure> {
        let source = Source { client, retry_for };
        let jobs = async |states: &[JobState], limit: usize| -> Result<Vec<Job>, Failure> {
            let filters = [("state", Some(crate::terminal::output::text(&states))), ("limit", Some(limit.to_string()))];
            Ok(source.get::<Page<Job>>(&path("/v1/jobs", &filters)).await?.data)
        };
        // Fetch the lists in the order of a job's life, so that a job that changes state between two requests is not
        // missed.
        let mut queued = jobs(WAITING, ROWS_MAX).await?;
        let mut running = jobs(RUNNING, ROWS_MAX).await?;
        let finished = jobs(FINISHED, FINISHED_MAX).await?;
        // Such a job can appear in two lists, so keep only its later state.
        queued.retain(|job| running.iter().chain(&finished).all(|later| later.id != job.id));
        running.retain(|job| finished.iter().all(|later| later.id != job.id));
        let agents = source.get::<Page<Agent>>(&format!("/v1/agents?state=ready,busy,draining&limit={ROWS_MAX}")).await;
        let mut connected = if_allowed(agents)?.map(|page| page.data).unwrap_or_default();
        // Idle agents go last.
        connected.sort_by_key(|agent| agent.leases == 0);
        let activity_of_all_projects: Option<Activity> = if_allowed(source.get("/v1/activity?all=true").await)?;
        let activity = match activity_of_all_projects {
            Some(activity) => activity,
            None => source.get("/v1/activity").await?,
        };
        let metrics = if_allowed(source.send("/metrics").await)?.map(|response| response.bytes).unwrap_or_default();
        // The last minute is still in progress, so use the one before it.
        let shards_per_minute = activity.data.iter().rev().nth(1).map_or(0, |minute| minute.shards);
        Ok(View {
            cluster: if_allowed(source.get("/v1/cluster").await)?,
            agents: if_allowed(source.get("/v1/agents/summary").await)?,
            jobs: source.get("/v1/jobs/summary").await?,
            usage: source.get("/v1/usage").await?,
            connected,
            running,
            queued,
            finished,
            activity,
            shards_per_second: shards_per_minute as f64 / 60.0,
            latencies: overview::latencies(&String::from_utf8_lossy(&metrics)),
        })
    }

    /// Returns the jobs in the order in which they are shown.
    pub fn listed(&self) -> impl Iterator<Item = &Job> {
        self.running.iter().chain(&self.queued).chain(&self.finished)
    }

    pub fn running_count(&self) -> u64 {
        self.jobs.count(RUNNING)
    }

    pub fn waiting_count(&self) -> u64 {
        self.jobs.count(WAITING)
    }
}

/// Returns the rows of `forge job show` and, for an active job, what `forge explain` adds.
pub async fn details(session: &Session, id: &str) -> Result<Vec<(String, String)>, Failure> {
    let source = Source { client: &session.client, retry_for: Duration::ZERO };
    let job: Body<Job> = source.get(&format!("/v1/jobs/{id}")).await?;
    let mut diagnosis = diagnosis::of(session, &job).await;
    if !job.state.is_final() {
        let explanation: Explanation = source.get(&format!("/v1/jobs/{id}/explain")).await?;
        diagnosis.help.extend(explain::suggestions(&explanation).lines().map(String::from));
        diagnosis.scheduling = Some(explanation.headline);
    }
    Ok(job_output::rows(session, &job, diagnosis))
}

/// A client with a custom retry budget.
struct Source<'c> {
    client: &'c Client,
    retry_for: Duration,
}

impl Source<'_> {
    async fn send(&self, path: &str) -> Result<Response, Failure> {
        Ok(self.client.send(Request { retry_for: self.retry_for, ..Request::get(path) }).await?)
    }

    /// Reads from the node's local state, so that `top` keeps working without a leader.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        Ok(self.send(&self::path(path, &[("consistency", Some("local".into()))])).await?.json()?)
    }
}

/// Converts an authorization failure into `None`.
fn if_allowed<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(failure) if failure.exit == AUTH => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Recent activity samples, from which the current throughput is computed.
#[derive(Default)]
pub struct RateWindow(VecDeque<(Instant, Activity)>);

impl RateWindow {
    /// Records a snapshot, and returns it with the current throughput filled in.
    pub fn add(&mut self, mut view: View) -> View {
        let now = Instant::now();
        self.0.push_back((now, view.activity.clone()));
        // Drop the oldest snapshot for as long as the next one is also old enough to span the whole window.
        while self.0.len() > 2
            && let Some((second_oldest_at, _)) = self.0.get(1)
            && now - *second_oldest_at >= WINDOW
        {
            self.0.pop_front();
        }
        let (oldest_at, oldest) = &self.0[0];
        let seconds = (now - *oldest_at).as_secs_f64();
        if seconds > 0.0 {
            view.shards_per_second = finished_between(oldest, &view.activity) as f64 / seconds;
        }
        view
    }
}

/// Counts the shards completed between two samples.
fn finished_between(before: &Activity, after: &Activity) -> u64 {
    let Some(last_minute) = before.data.last() else { return 0 };
    // That minute was still in progress, so both samples count some of its shards.
    let since_its_start =
        after.data.iter().filter(|minute| minute.at >= last_minute.at).map(|minute| minute.shards).sum::<u64>();
    since_its_start.saturating_sub(last_minute.shards)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::activity::Minute;

    #[test]
    fn throughput_spans_minute_boundaries() {
        let activity = |counts: &[(&str, u64)]| {
            let minute = |(at, shards): &(&str, u64)| Minute {
                at: (*at).into(),
                shards: *shards,
                jobs_succeeded: 0,
                jobs_failed: 0,
            };
            Activity { data: counts.iter().map(minute).collect(), as_of_index: 0 }
        };
        let before = activity(&[("10:13", 500), ("10:14", 40)]);
        assert_eq!(finished_between(&before, &activity(&[("10:13", 500), ("10:14", 45), ("10:15", 7)])), 12);
        assert_eq!(finished_between(&activity(&[]), &before), 0);
    }
}

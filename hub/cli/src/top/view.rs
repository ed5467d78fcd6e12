//! What `forge top` shows, from several requests.

use crate::client::{Client, Request, Response, path};
use crate::fail::{AUTH, Failure};
use forge_api::activity::Activity;
use forge_api::agent::AgentSummary;
use forge_api::cluster::Cluster;
use forge_api::job::{Job, JobSummary};
use forge_api::overview::{self, Waiting};
use forge_api::page::Page;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const RUNNING: &str = "running,verifying,reducing";
const WAITING: &str = "planning,queued,paused";
const JOBS_MAX: usize = 100;
/// The present speed is that of this time.
const WINDOW: Duration = Duration::from_secs(5);

/// A moment of the hub. What the API key may not see is absent.
#[derive(Serialize)]
pub struct View {
    pub cluster: Option<Cluster>,
    pub agents: Option<AgentSummary>,
    pub jobs: JobSummary,
    /// The newest ones.
    pub running: Vec<Job>,
    pub waiting: Vec<Waiting>,
    pub activity: Activity,
    /// Shards finished a second.
    pub shards_per_second: f64,
    /// Names of steps; their median and slowest cases in seconds.
    pub latencies: Vec<(&'static str, [f64; 3])>,
}

impl View {
    /// `retry_for`: how long to wait for a node that answers.
    pub async fn read(client: &Client, retry_for: Duration) -> Result<View, Failure> {
        let source = Source { client, retry_for };
        let jobs = async |states: &str| -> Result<Page<Job>, Failure> {
            let filters = [("state", Some(states.to_owned())), ("limit", Some(JOBS_MAX.to_string()))];
            source.get(&path("/v1/jobs", &filters)).await
        };
        let (running, waiting) = (jobs(RUNNING).await?.data, jobs(WAITING).await?.data);
        let all: Option<Activity> = if_allowed(source.get("/v1/activity?all=true").await)?;
        let activity = match all {
            Some(all) => all,
            None => source.get("/v1/activity").await?,
        };
        let metrics = if_allowed(source.send("/metrics").await)?.map(|response| response.bytes).unwrap_or_default();
        // The last minute is not over.
        let minute = activity.data.iter().rev().nth(1).map_or(0, |minute| minute.shards);
        Ok(View {
            cluster: if_allowed(source.get("/v1/cluster").await)?,
            agents: if_allowed(source.get("/v1/agents/summary").await)?,
            jobs: source.get("/v1/jobs/summary").await?,
            waiting: overview::waiting(running.iter().chain(&waiting)),
            running,
            activity,
            shards_per_second: minute as f64 / 60.0,
            latencies: overview::latencies(&String::from_utf8_lossy(&metrics)),
        })
    }

    /// Jobs in one of these states.
    fn count(&self, states: &str) -> u64 {
        self.jobs.by_state.iter().filter(|(state, _)| states.contains(state.name())).map(|(_, n)| n).sum()
    }

    pub fn running_count(&self) -> u64 {
        self.count(RUNNING)
    }

    pub fn waiting_count(&self) -> u64 {
        self.count(WAITING)
    }
}

/// Where the answers come from.
struct Source<'c> {
    client: &'c Client,
    retry_for: Duration,
}

impl Source<'_> {
    async fn send(&self, path: &str) -> Result<Response, Failure> {
        self.client.send(Request { retry_for: self.retry_for, ..Request::get(path) }).await
    }

    /// From a node's own state, which also works without a leader.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let local = format!("{path}{}consistency=local", if path.contains('?') { '&' } else { '?' });
        let body = self.send(&local).await?.json()?;
        T::deserialize(body).map_err(|error| Failure::from(anyhow::anyhow!("reading {path}: {error}")))
    }
}

/// `None` if the API key may not see this.
fn if_allowed<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Ok(found) => Ok(Some(found)),
        Err(failure) if failure.exit == AUTH => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The views of the last seconds, from which the present speed follows.
#[derive(Default)]
pub struct Recent(VecDeque<(Instant, Activity)>);

impl Recent {
    /// Adds a view; gives it with the present speed.
    pub fn add(&mut self, mut view: View) -> View {
        let now = Instant::now();
        self.0.push_back((now, view.activity.clone()));
        while self.0.len() > 2 && now - self.0[1].0 >= WINDOW {
            self.0.pop_front();
        }
        let (then, before) = &self.0[0];
        let seconds = (now - *then).as_secs_f64();
        if seconds > 0.0 {
            view.shards_per_second = finished_between(before, &view.activity) as f64 / seconds;
        }
        view
    }
}

/// Shards that were finished between two answers.
fn finished_between(before: &Activity, after: &Activity) -> u64 {
    let Some(last) = before.data.last() else { return 0 };
    let since = after.data.iter().filter(|minute| minute.at >= last.at).map(|minute| minute.shards).sum::<u64>();
    since.saturating_sub(last.shards)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::activity::Minute;

    #[test]
    fn the_speed_counts_over_the_end_of_a_minute() {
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

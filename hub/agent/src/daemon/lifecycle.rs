//! Runs an agent from start to finish in one call. It enrols if necessary, works, and stops when it is asked to, has
//! been idle for too long, or nears its time limit.

use super::agent::{AgentHandle, Stopped};
use super::config::AgentConfig;
use super::enrol::EnrolError;
use super::fleet::{Fleet, StartError};
use crate::attempt::Trigger;
use crate::data_dir::{KEY_FILE, StoreError, Stored};
use crate::work::activity::{LOG_INTERVAL, ShardCounts};
use forge_event::AgentId;
use forge_protocol::{Token, TokenKind};
use futures::stream::{Stream, StreamExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// How often the agent checks whether it is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long an agent that stops at once waits for its shards to be abandoned. It then waits as long again for its
/// connections to the hub to close.
const STOP_DEADLINE: Duration = Duration::from_millis(500);
/// How long before its time limit the agent abandons its running shards, so that it can exit in time. For a short time
/// limit, the margin is at most a quarter of the limit.
const EXIT_MARGIN: Duration = Duration::from_secs(2);
/// The shortest and longest time for which an agent that was started on demand by a pool keeps trying to reach the hub.
/// If the network is blocked, the agent reports that only after the shortest time.
const HUB_WAIT_MIN: Duration = Duration::from_secs(300);
const HUB_WAIT_MAX: Duration = Duration::from_secs(86_400);

const STOP_REQUESTED: &str = "asked to stop";

/// How [`Fleet::run`] enrols, and when it ends.
#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// The enrolment token. It is used if the data directory holds no agent yet, or if the hub has forgotten that
    /// agent.
    pub token: Option<Token>,
    /// Whether to enrol a new agent with `token` if the agent in the data directory had already been removed from the
    /// hub when this process started.
    pub replaces_removed: bool,
    /// Exit after this long without a shard, or without having reached a hub.
    pub idle_timeout: Option<Duration>,
    /// If a pool started this agent on demand: how long the request for its machine waited in the queue of the batch
    /// system, such as Slurm.
    pub queued_for: Option<Duration>,
    /// The time after its start by which the agent must have exited.
    pub time_limit: Option<Duration>,
    /// How long running shards get to finish when the agent stops. By default, they get a tenth of `time_limit` if the
    /// agent stops because of that limit, and otherwise as long as they need.
    pub drain_timeout: Option<Duration>,
}

impl RunOptions {
    /// Returns how long the agent tries to reach a hub, or `None` if it never gives up. An agent whose machine came
    /// from a batch system tries for about as long as that machine was queued, because a replacement would have to
    /// queue again.
    fn connect_timeout(&self) -> Option<Duration> {
        let idle_timeout = self.idle_timeout?;
        let Some(queued_for) = self.queued_for else { return Some(idle_timeout) };
        Some(idle_timeout.max(queued_for.clamp(HUB_WAIT_MIN, HUB_WAIT_MAX)))
    }
}

/// Why an agent did not start, or stopped without being asked to.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Enrol(#[from] EnrolError),
    #[error(transparent)]
    Stopped(Stopped),
    #[error("{} belongs to another cluster than the token; choose another data directory", .0.display())]
    OtherCluster(PathBuf),
    #[error("the time limit passed before the agent could connect to a hub")]
    NeverConnected,
}

/// The times at which an agent with a time limit stops taking new shards (`drain_at`), and abandons those that are
/// still running (`stop_at`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Schedule {
    drain_at: Option<Instant>,
    stop_at: Option<Instant>,
}

impl Schedule {
    fn of(options: &RunOptions, start: Instant) -> Schedule {
        let Some(limit) = options.time_limit else { return Schedule::default() };
        let stop_after = limit - EXIT_MARGIN.min(limit / 4);
        // Use the default drain timeout if the configured one would take up the whole time limit, as it can in a short
        // batch allocation. The agent would otherwise start draining at once.
        let drain_timeout = options.drain_timeout.filter(|timeout| *timeout < limit);
        let drain_after = stop_after.saturating_sub(drain_timeout.unwrap_or(limit / 10));
        Schedule { drain_at: start.checked_add(drain_after), stop_at: start.checked_add(stop_after) }
    }
}

impl Fleet {
    /// Runs the agent in `config.data`, enrolling it first if necessary. Without an idle timeout or a time limit, it
    /// waits for as long as no hub is reachable. The caller holds that directory's [`DataDir`](crate::DataDir).
    ///
    /// The first of `stop_requests` drains the agent, and the second abandons its shards once tasks have had their
    /// grace period. `on_ready` is called at the first connection, and again if the agent has had to enrol anew.
    /// Returns after an orderly stop, with the connections of all agents of this `Fleet` closed.
    ///
    /// # Errors
    /// [`RunError`].
    pub async fn run(
        &self,
        config: AgentConfig,
        mut options: RunOptions,
        mut stop_requests: impl Stream<Item = ()> + Unpin,
        mut on_ready: impl FnMut(AgentId),
    ) -> Result<(), RunError> {
        let schedule = Schedule::of(&options, Instant::now());
        let connect_timeout = options.connect_timeout();
        let data = &config.data;
        let mut needs_enrolment = needs_enrolment(data, options.token.as_ref())?;
        if options.token.is_some() && !needs_enrolment {
            tracing::info!(
                "this agent has already enrolled, and keeps its identity and its provider; the token is not used to \
                 enrol it again"
            );
        }
        if let (Some(hub), Some(token)) = (&config.hub, &mut options.token) {
            hub.add_to(&mut token.hubs);
        }
        loop {
            if needs_enrolment && let Some(token) = &options.token {
                tokio::select! { biased;
                    Some(()) = stop_requests.next() => {
                        tracing::info!("the agent was stopped before enrolling with the hub");
                        return Ok(());
                    }
                    () = until(schedule.drain_at) => return Err(RunError::NeverConnected),
                    enrolled = self.enrol_when_reachable(token, data, connect_timeout) => enrolled?,
                }
            }
            if let Some(token) = &options.token
                && let Err(error) = Stored::add_addresses(data, token)
            {
                tracing::warn!(%error, "failed to save the token's addresses");
            }
            let time_left = schedule.drain_at.map(|at| at - Instant::now());
            let agent = self.start(AgentConfig { time_left, connect_timeout, ..config.clone() }).await?;
            let mut has_connected = false;
            let ready = || {
                has_connected = true;
                on_ready(agent.agent_id());
            };
            match supervise(&agent, &options, schedule, &mut stop_requests, ready).await {
                // If the hub has forgotten this agent, enrol again. The exception is an agent that has just enrolled
                // and never connected, for which this could loop forever.
                Err(RunError::Stopped(Stopped::Unknown))
                    if options.token.is_some() && (has_connected || !needs_enrolment) =>
                {
                    tracing::info!(agent = %agent.agent_id(), "the hub does not know this agent; enrolling again");
                    needs_enrolment = true;
                }
                Err(RunError::Stopped(Stopped::Removed(reason)))
                    if options.replaces_removed && options.token.is_some() && !has_connected && !needs_enrolment =>
                {
                    tracing::warn!(agent = %agent.agent_id(), reason, "this agent was removed; enrolling a new one");
                    let path = data.join(KEY_FILE);
                    std::fs::remove_file(&path).map_err(|source| StartError::from(StoreError::Io { path, source }))?;
                    needs_enrolment = true;
                }
                outcome => {
                    let _ = tokio::time::timeout(STOP_DEADLINE, self.dialer().close()).await;
                    return outcome;
                }
            }
        }
    }
}

/// Returns whether a data directory has no agent yet, and checks that the token suits it.
fn needs_enrolment(data: &Path, token: Option<&Token>) -> Result<bool, RunError> {
    match (Stored::load(data), token) {
        (_, Some(token)) if token.kind != TokenKind::Agent => Err(EnrolError::NodeToken.into()),
        (Ok(stored), Some(token)) if !stored.is_of_cluster(token) => Err(RunError::OtherCluster(data.into())),
        // An agent that has lost its key enrols anew, if there is a token to do so with.
        (Ok(_), token) => Ok(token.is_some() && !data.join(KEY_FILE).exists()),
        (Err(StoreError::NotEnrolled { .. }), Some(_)) => Ok(true),
        (Err(error), _) => Err(StartError::from(error).into()),
    }
}

/// Waits until the agent is asked to stop, nears its time limit or has been idle for too long, and then drains it.
/// Meanwhile it logs periodic summaries of the agent's work.
async fn supervise(
    agent: &AgentHandle,
    options: &RunOptions,
    schedule: Schedule,
    stop_requests: &mut (impl Stream<Item = ()> + Unpin),
    mut on_ready: impl FnMut(),
) -> Result<(), RunError> {
    let mut summary = Summary { at: Instant::now() + LOG_INTERVAL, counts: ShardCounts::default() };
    let mut idle_check = tokio::time::interval(IDLE_CHECK_INTERVAL);
    idle_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // `None` until the agent has connected.
    let mut idle_since = None::<Instant>;
    let mut last_counts = ShardCounts::default();
    let why = loop {
        tokio::select! { biased;
            Some(()) = stop_requests.next() => break STOP_REQUESTED,
            stopped = agent.ended() => return Err(RunError::Stopped(stopped)),
            Ok(()) = agent.ready(), if idle_since.is_none() => {
                idle_since = Some(Instant::now());
                on_ready();
            }
            () = until(schedule.drain_at) => match idle_since {
                Some(_) => break "the agent's time limit is near",
                None => {
                    abandon(agent).await;
                    return Err(RunError::NeverConnected);
                }
            },
            () = tokio::time::sleep_until(summary.at) => summary.log(agent),
            now = idle_check.tick(), if options.idle_timeout.is_some() => {
                let counts = agent.shard_counts();
                let is_active = counts != last_counts || counts.running > 0;
                last_counts = counts;
                if is_active {
                    if let Some(since) = &mut idle_since {
                        *since = now;
                    }
                } else if let (Some(since), Some(timeout)) = (idle_since, options.idle_timeout)
                    && now - since >= timeout
                {
                    break "no work has arrived within the idle timeout";
                }
            }
        }
    };
    drain(agent, options, schedule, stop_requests, summary, why).await
}

/// Drains an agent for the reason `why`. Abandons its shards at the deadline, or after further stop requests.
async fn drain(
    agent: &AgentHandle,
    options: &RunOptions,
    schedule: Schedule,
    stop_requests: &mut (impl Stream<Item = ()> + Unpin),
    mut summary: Summary,
    why: &str,
) -> Result<(), RunError> {
    match agent.shard_counts().running {
        0 => tracing::info!("draining: {why}"),
        running => tracing::info!(running, "draining: {why}; SIGTERM or Ctrl-C now abandons the running shards"),
    }
    let timeout_at = options.drain_timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    let stop_at = timeout_at.into_iter().chain(schedule.stop_at).min();
    let trigger = if why == STOP_REQUESTED { Trigger::Signal } else { Trigger::Other };
    agent.shutdown.begin(Instant::now().into_std(), stop_at.map(Instant::into_std), trigger);

    let mut is_evicting = false;
    let stopped = loop {
        tokio::select! { biased;
            stopped = agent.drain() => break stopped,
            Some(()) = stop_requests.next() => {
                // The first request during a drain stops tasks gracefully, if there are any. The next abandons them.
                if is_evicting || !agent.shard_counts().has_tasks {
                    break abandon(agent).await;
                }
                is_evicting = true;
                tracing::info!("stopping tasks; SIGTERM or Ctrl-C now cuts their grace period short");
                agent.shutdown.evict(Instant::now().into_std());
            }
            stopped = leave_after_tasks(agent), if is_evicting => break stopped,
            () = until(stop_at) => break abandon(agent).await,
            () = tokio::time::sleep_until(summary.at) => summary.log(agent),
        }
    };
    match stopped {
        Stopped::Drained | Stopped::Stopped | Stopped::Undelivered | Stopped::CutOff(_) => Ok(()),
        other => Err(RunError::Stopped(other)),
    }
}

/// The state of the periodic log line about the agent's shards: when the next line is due, and the counts when the last
/// one was written.
struct Summary {
    at: Instant,
    counts: ShardCounts,
}

impl Summary {
    fn log(&mut self, agent: &AgentHandle) {
        let counts = agent.shard_counts();
        counts.log_since(&self.counts);
        *self = Summary { at: Instant::now() + LOG_INTERVAL, counts };
    }
}

/// Waits until an agent's tasks have ended, and has it leave once the hub has their results.
async fn leave_after_tasks(agent: &AgentHandle) -> Stopped {
    while agent.shard_counts().has_tasks {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
    }
    // Let the session pick up the last results.
    tokio::time::sleep(STOP_DEADLINE).await;
    agent.leave().await
}

/// Stops an agent at once, even in the middle of a handshake.
async fn abandon(agent: &AgentHandle) -> Stopped {
    agent.stop();
    tokio::time::timeout(STOP_DEADLINE, agent.ended()).await.unwrap_or_else(|_| {
        agent.abort();
        tracing::info!(agent = %agent.agent_id(), "stopped without telling the hub, because an orderly stop took too \
            long");
        Stopped::Stopped
    })
}

/// Waits until `time`, or forever.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_waits_for_the_hub_as_long_as_it_has_queued() {
        for (queued_s, expected_s) in [(None, 30), (Some(0), 300), (Some(7200), 7200), (Some(u64::MAX), 86_400)] {
            let idle_timeout = Some(Duration::from_secs(30));
            let queued_for = queued_s.map(Duration::from_secs);
            let options = RunOptions { idle_timeout, queued_for, ..RunOptions::default() };
            assert_eq!(options.connect_timeout(), Some(Duration::from_secs(expected_s)), "{queued_s:?}");
        }
    }

    #[test]
    fn agent_drains_and_stops_before_its_time_limit() {
        let seconds = |limit, drain_timeout: Option<u64>| {
            let time_limit = Some(Duration::from_secs(limit));
            let drain_timeout = drain_timeout.map(Duration::from_secs);
            let start = Instant::now();
            let schedule = Schedule::of(&RunOptions { time_limit, drain_timeout, ..RunOptions::default() }, start);
            [schedule.drain_at, schedule.stop_at].map(|at| at.map(|at| (at - start).as_secs_f64()))
        };
        assert_eq!(seconds(3600, None), [Some(3238.0), Some(3598.0)]);
        assert_eq!(seconds(3600, Some(60)), [Some(3538.0), Some(3598.0)]);
        assert_eq!(seconds(3600, Some(7200)), seconds(3600, None));
        assert_eq!(seconds(5, None), [Some(3.25), Some(3.75)]);
        assert_eq!(seconds(u64::MAX, None), [None, None]);
    }
}

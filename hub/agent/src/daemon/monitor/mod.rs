//! The monitor runs probes: checks of the agent's machine, such as its sandbox, disk and GPUs. They run at start-up and
//! then every few seconds.
//!
//! A probe returns its findings and the names of the software that it has found. The agent logs the findings that are
//! new. If the capabilities that it offers have changed, it starts a new session with the hub. `forge doctor` runs the
//! same probes once.

mod logged;
pub mod network;
mod probes;
mod storage;

pub(super) use storage::Storage;
pub(super) use storage::restore_identity;

use super::capabilities;
use super::config::AgentConfig;
use crate::machine::Finding;
use forge_event::Capabilities;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use logged::Logged;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// The pause between two runs of a probe, which is a periodic check of the agent's machine.
const INTERVAL: Duration = Duration::from_secs(10);
/// If one process runs many agents, the pause between two runs of a check of the machine is at least this long per
/// agent. Thousands of agents then cost no more than ten.
const INTERVAL_PER_AGENT: Duration = Duration::from_secs(1);
/// A check of the machine that takes longer than this is reported as hung. The external programs that checks run have
/// shorter timeouts.
const PROBE_DEADLINE: Duration = Duration::from_secs(75);

/// The part of the agent's machine or setup that a check examines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(into = "&str")]
pub enum Subject {
    Sandbox,
    Cgroups,
    Resources,
    Scratch,
    Files,
    Python,
    Software,
    Gpus,
    Network,
    Clock,
}

impl From<Subject> for &'static str {
    fn from(subject: Subject) -> &'static str {
        match subject {
            Subject::Sandbox => "sandbox",
            Subject::Cgroups => "cgroups",
            Subject::Resources => "resources",
            Subject::Scratch => "scratch",
            Subject::Files => "files",
            Subject::Python => "python",
            Subject::Software => "software",
            Subject::Gpus => "gpus",
            Subject::Network => "network",
            Subject::Clock => "clock",
        }
    }
}

/// One result of examining the agent's machine: what was examined, and what was found.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub struct Check {
    pub subject: Subject,
    #[serde(flatten)]
    pub finding: Finding,
}

/// A function that checks one aspect of the machine and returns its findings. It appends any software that the agent
/// can offer to its second argument. It may block, even for ever.
type Examine = dyn Fn(&AgentConfig, &mut Vec<String>) -> Vec<Finding> + Send + Sync;

#[derive(Default)]
struct Outcome {
    findings: Vec<Finding>,
    software: Vec<String>,
}

struct Probe {
    subject: Subject,
    examine: Arc<Examine>,
    /// A run of this probe that has exceeded its deadline. No other run starts until it has ended.
    overdue: Option<oneshot::Receiver<Outcome>>,
    outcome: Outcome,
    logged: Logged,
}

impl Probe {
    /// Runs the probe and stores its outcome.
    async fn run(&mut self, config: &Arc<AgentConfig>) {
        // If an earlier run missed its deadline, keep waiting for it instead of starting another thread.
        let mut running = self.overdue.take().unwrap_or_else(|| self.start(config.clone()));
        match tokio::time::timeout(PROBE_DEADLINE, &mut running).await {
            Ok(Ok(outcome)) => self.outcome = outcome,
            Ok(Err(_thread_gone)) => {
                let remedy = "check that the agent's user has not reached its limit on processes (`ulimit -u`)";
                self.outcome.findings =
                    vec![Finding::warning("this check of the machine could not be completed", remedy)];
            }
            Err(_timed_out) => {
                let summary = format!("this check of the machine did not finish within {} s", PROBE_DEADLINE.as_secs());
                let remedy = "look in `dmesg` for a hung driver, or a hung file system that is on the PATH";
                self.outcome = Outcome { findings: vec![Finding::error(summary, remedy)], software: Vec::new() };
                self.overdue = Some(running);
            }
        }
    }

    /// Starts one run of the probe, and returns the channel on which its outcome arrives.
    fn start(&self, config: Arc<AgentConfig>) -> oneshot::Receiver<Outcome> {
        let examine = self.examine.clone();
        let (sender, receiver) = oneshot::channel();
        // Run the probe on a plain thread, because it may hang, and a hung Tokio blocking thread would keep the process
        // from exiting. If the thread cannot start, the receiver sees a closed channel.
        let _ = std::thread::Builder::new().name("forge-monitor".into()).spawn(move || {
            let mut software = Vec::new();
            let findings = examine(&config, &mut software);
            let _ = sender.send(Outcome { findings, software });
        });
        receiver
    }

    fn checks(&self) -> Vec<Check> {
        self.outcome.findings.iter().map(|finding| Check { subject: self.subject, finding: finding.clone() }).collect()
    }
}

/// Runs the checks (probes) with which an agent examines its machine, such as its sandbox, disk, GPUs and software.
pub struct Monitor {
    config: Arc<AgentConfig>,
    pub(super) storage: Arc<Storage>,
    probes: Vec<Probe>,
}

impl Monitor {
    /// Returns a monitor with the standard checks for an agent with this configuration. Checks that need files create
    /// them in `scratch`.
    pub fn new(config: AgentConfig, scratch: &Path) -> Monitor {
        let mut monitor =
            Monitor { storage: Storage::new(&config.data).into(), config: Arc::new(config), probes: Vec::new() };
        probes::add_all(&mut monitor, scratch);
        monitor
    }

    /// Adds a periodic check of the machine. `examine` returns its findings, and appends the software that it has found
    /// to its second argument.
    pub(super) fn add(
        &mut self,
        subject: Subject,
        examine: impl Fn(&AgentConfig, &mut Vec<String>) -> Vec<Finding> + Send + Sync + 'static,
    ) {
        let examine = Arc::new(examine);
        self.probes.push(Probe {
            subject,
            examine,
            overdue: None,
            outcome: Outcome::default(),
            logged: Logged::default(),
        });
    }

    /// Runs all probes at the same time, and returns what they have found.
    pub async fn run_once(&mut self) -> Vec<Check> {
        join_all(self.probes.iter_mut().map(|probe| probe.run(&self.config))).await;
        self.probes.iter().flat_map(Probe::checks).collect()
    }

    /// Runs all checks of the machine once and publishes the agent's capabilities to `offers`. Then repeats the checks
    /// periodically, and publishes the capabilities again whenever they change. Never returns.
    pub(super) async fn watch(mut self, offers: watch::Sender<Capabilities>, agent_count: impl Fn() -> u32) {
        self.run_once().await;
        let Monitor { config, mut probes, .. } = self;
        for probe in &mut probes {
            probe.logged.replace(probe.checks());
        }
        let mut software = Vec::from_iter(probes.iter().map(|probe| probe.outcome.software.clone()));
        offers.send_replace(capabilities::offer(&config, software.concat()));

        let repeat = |(index, mut probe): (usize, Probe)| {
            let pause = INTERVAL.max(INTERVAL_PER_AGENT * agent_count());
            let config = config.clone();
            async move {
                tokio::time::sleep(pause).await;
                probe.run(&config).await;
                (index, probe)
            }
        };
        // Each probe repeats on its own schedule, so one that hangs does not delay the others.
        let mut running = FuturesUnordered::from_iter(probes.into_iter().enumerate().map(&repeat));
        while let Some((index, mut probe)) = running.next().await {
            probe.logged.replace(probe.checks());
            software[index].clone_from(&probe.outcome.software);
            let offer = capabilities::offer(&config, software.concat());
            if *offers.borrow() != offer {
                let previous = offers.send_replace(offer.clone());
                log_change(&previous, &offer);
            }
            running.push(repeat((index, probe)));
        }
    }
}

/// Logs the software, volumes and GPUs that the agent has stopped or started offering to the hub.
fn log_change(before: &Capabilities, after: &Capabilities) {
    let items = |offer: &Capabilities| {
        let volumes = offer.commands.volumes.iter().map(|(_, name)| format!("volume {name}"));
        let gpus = offer.gpu.iter().map(|gpus| format!("GPUs {gpus}"));
        BTreeSet::from_iter(offer.software.iter().cloned().chain(volumes).chain(gpus))
    };
    let lost = Vec::from_iter(&items(before) - &items(after));
    let gained = Vec::from_iter(&items(after) - &items(before));
    if !lost.is_empty() {
        tracing::warn!("this agent is no longer offering {} to jobs", lost.join(", "));
    }
    if !gained.is_empty() {
        tracing::info!("this agent is now offering {} to jobs", gained.join(", "));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[tokio::test(start_paused = true)]
    async fn hung_probe_is_reported_and_awaited_instead_of_repeated() {
        let mut monitor = Monitor { probes: Vec::new(), ..Monitor::new(AgentConfig::new("."), Path::new(".")) };
        let barrier = Arc::new(Barrier::new(2));
        let hang = barrier.clone();
        monitor.add(Subject::Python, move |_, _| {
            hang.wait();
            vec![Finding::ok("back")]
        });
        for _ in 0..2 {
            assert_eq!(
                monitor.run_once().await[0].finding.summary,
                "this check of the machine did not finish within 75 s"
            );
        }
        tokio::time::resume();
        barrier.wait();
        assert_eq!(monitor.run_once().await[0].finding.summary, "back");
    }
}

//! The loop of `forge pool run`, which starts machines on demand. It lists the machines that exist in a system such as
//! Slurm (the engine), reports them to the hub, and starts or cancels machines as the hub orders.
//!
//! The hub decides everything and the engine knows what exists, so this process can be killed at any moment.

mod engine;
mod folder;

pub use engine::{Engine, Templates};
pub use folder::root;

use super::signal;
use crate::terminal::fail::{AUTH, CONFLICT, Failure, NOT_FOUND, USAGE};
use crate::terminal::{output, systemd};
use anyhow::Context;
use folder::Folder;
use forge_api::pool::{ListedMachine, MachineStart, PoolOrders, PoolReport};
use forge_client::Client;
use futures::future::join_all;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How many of an engine's commands run at once. By default, sshd refuses more than ten logins at a time.
const COMMANDS_MAX: usize = 8;
/// A requested machine counts as failed if the engine's `list` command has not shown it within this time.
const LISTING_DELAY_MAX: Duration = Duration::from_secs(20);
/// The pause after a poll has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

const NEVER_LISTED: &str = "a requested machine was never listed: either it ended at once, or the engine's `list` \
    command never printed a line that starts with its name";

/// Runs a pool until SIGTERM or Ctrl-C, and then cancels its pending machines.
///
/// # Errors
/// Fails if the pool is already running, if the hub rejects it, or if the hub is unreachable at the start or the end.
pub async fn run(
    client: &Client,
    mut engine: Engine,
    report: PoolReport,
    listing_interval: Duration,
) -> Result<(), Failure> {
    let tag = poll(client, &report).await?.tag;
    let folder = Folder::lock(&tag)?;
    tracing::info!(pool = %report.name, %tag, max = report.max, folder = %folder.path.display(), "starting");
    engine.variables.insert("POOL_TAG", tag.clone());
    engine.variables.insert("POOL_FOLDER", folder.path.to_string_lossy().into());
    if let Some(patch) = &engine.patch {
        let copy = folder.path.join("patch.yaml");
        std::fs::write(&copy, patch).with_context(|| format!("writing {}", copy.display()))?;
        engine.variables.insert("POOL_PATCH", copy.to_string_lossy().into());
    }
    let mut pool = Pool {
        client,
        engine,
        report,
        tag,
        folder,
        unlisted: BTreeMap::new(),
        failed_starts: Vec::new(),
        cancel_error: None,
    };

    let stop_request = || signal::shutdown().map_err(anyhow::Error::from);
    // A signal handler stays installed after its stream is dropped, so this makes the process ignore SIGHUP.
    drop(signal::hangups().map_err(anyhow::Error::from)?);
    tokio::select! { biased;
        () = stop_request()? => {}
        failure = pool.serve(listing_interval) => return Err(failure),
    }
    tracing::info!("stopping: pending machines are cancelled, and running agents leave once they are idle");
    tokio::select! { biased;
        // A second signal exits without waiting for the cancellations.
        () = stop_request()? => Ok(()),
        stopped = pool.stop() => stopped,
    }
}

/// Sends a report to the hub, and returns its orders if their names and tokens are well-formed.
async fn poll(client: &Client, report: &PoolReport) -> Result<PoolOrders, Failure> {
    let orders: PoolOrders = client.post("/v1/pools/poll", report).await?;
    // The names reach commands that run with the user's credentials, which the hub must not be able to misuse.
    let is_safe =
        |name: &str| name.starts_with("forge-") && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let is_token = |token: &str| !token.contains(char::is_whitespace) && token.parse::<forge_protocol::Token>().is_ok();
    if !is_safe(&orders.tag) || !orders.start.iter().all(|machine| is_safe(&machine.name) && is_token(&machine.token)) {
        return Err(anyhow::anyhow!("the hub sent a malformed machine name or token").into());
    }
    Ok(orders)
}

/// Checks the hub's order to `start` machines. Returns `true` if every name is an unused one of the form `TAG-NUMBER`,
/// and the pool would have at most `machines_max` machines, including those already `listed`.
fn may_start(start: &[MachineStart], listed: Option<&[ListedMachine]>, tag: &str, machines_max: u32) -> bool {
    // Without a listing, the number of machines is unknown, so none may start.
    let Some(listed) = listed else { return start.is_empty() };
    let number = |name: &str| name.strip_prefix(tag)?.strip_prefix('-')?.parse::<u64>().ok();
    let mut numbers_in_use = BTreeSet::from_iter(listed.iter().filter_map(|machine| number(&machine.name)));
    // Each accepted machine is added to the set, so it counts towards the maximum and its number cannot repeat.
    start.iter().all(|machine| {
        numbers_in_use.len() < machines_max as usize
            && number(&machine.name).is_some_and(|new| numbers_in_use.insert(new))
    })
}

struct Pool<'a> {
    client: &'a Client,
    engine: Engine,
    /// What is sent to the hub at each poll: the pool's settings, and the latest list of its machines, updated with the
    /// starts and cancellations since that list was made.
    report: PoolReport,
    tag: String,
    folder: Folder,
    /// The machines that the engine has accepted but never listed, with the times of their starts.
    unlisted: BTreeMap<String, Instant>,
    /// The failed starts that the hub has not heard of yet.
    failed_starts: Vec<ListedMachine>,
    /// Why the latest cancellations failed, if they did.
    cancel_error: Option<String>,
}

impl Pool<'_> {
    /// Follows the hub's orders until the hub rejects the pool.
    async fn serve(&mut self, listing_interval: Duration) -> Failure {
        let mut last_logged_status = String::new();
        let mut has_printed_ready = false;
        let mut listed_at = None::<Instant>;
        loop {
            let is_listing_due = listed_at.is_none_or(|at| at.elapsed() >= listing_interval);
            if is_listing_due {
                self.list().await;
                listed_at = Some(Instant::now());
            }
            let orders = match self.send_report().await {
                Ok(orders) => orders,
                Err(failure) if matches!(failure.exit, USAGE | NOT_FOUND | AUTH | CONFLICT) => return failure,
                Err(failure) => {
                    if replace_if_new(&mut last_logged_status, failure.code().into()) {
                        tracing::warn!("cannot report to the hub, will keep trying: {}", failure.detail());
                    }
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
            };
            systemd::set_status(self.report.error.as_deref().unwrap_or(systemd::READY));
            if !has_printed_ready {
                has_printed_ready = true;
                output::json(&json!({"ready": true, "pool": orders.pool.id, "pid": std::process::id()}));
            }
            if replace_if_new(&mut last_logged_status, orders.pool.status()) {
                tracing::info!("{last_logged_status}");
            }
            // A cancellation that has failed is repeated only after the next listing.
            if is_listing_due || self.cancel_error.is_none() {
                self.cancel(&orders.cancel).await;
            }
            // Stop waiting for machines to be listed once the hub has none pending. A machine whose agent has connected
            // may start and end between two listings, which is not a failure.
            if orders.pool.pending == 0 && self.cancel_error.is_none() {
                self.unlisted.clear();
            }
            self.start(&orders.start).await;
            // A start that has just failed is reported without a pause.
            if orders.start.is_empty() || self.failed_starts.is_empty() {
                sleep(Duration::from_millis(orders.poll_after_ms)).await;
            }
        }
    }

    /// Winds the pool down: reports a maximum of zero machines, and cancels the machines that the hub names in
    /// response.
    async fn stop(&mut self) -> Result<(), Failure> {
        self.report.max = 0;
        self.list().await;
        let orders = self.send_report().await?;
        self.cancel(&orders.cancel).await;
        match self.report.error.as_ref().or(self.cancel_error.as_ref()) {
            Some(error) => Err(Failure::from(anyhow::anyhow!("cannot cancel the pending machines: {error}"))
                .with_fix("run the pool again, or cancel them with the engine's own tools")),
            None => Ok(()),
        }
    }

    /// Has the engine list its machines, and stores them or its error for the next report.
    async fn list(&mut self) {
        let listed = self.engine.list(&self.tag).await;
        let error = listed.as_ref().err().map(ToString::to_string);
        if error != self.report.error
            && let Some(error) = &error
        {
            tracing::warn!("cannot list the machines, so none will start: {error}");
        }
        self.report.error = error;
        if let Ok(listed) = &listed {
            self.explain_missing(listed);
        }
        self.report.machines = listed.ok();

        // `unlisted` has the machines that were started but have never been listed. They may still exist, if the
        // engine's `list` is wrong. Report the overdue ones as failed, which makes the hub order them cancelled.
        let Some(machines) = &mut self.report.machines else { return };
        for machine in machines.iter() {
            self.unlisted.remove(&machine.name);
        }
        let is_stopping = self.report.max == 0;
        let overdue =
            self.unlisted.extract_if(.., |_, started_at| is_stopping || started_at.elapsed() > LISTING_DELAY_MAX);
        machines.extend(overdue.map(|(name, _)| ListedMachine { name, note: Some(NEVER_LISTED.into()), failed: true }));
        machines.extend(self.unlisted.keys().map(|name| requested(name)));
    }

    /// Reports the machines that are no longer `listed` as failed, if their agents have logged an error such as a
    /// rejected enrolment. Many engines forget a machine as soon as it ends.
    fn explain_missing(&mut self, listed: &[ListedMachine]) {
        let previously_listed = self.report.machines.iter().flatten().filter(|machine| !machine.failed);
        let mut missing = BTreeSet::from_iter(previously_listed.map(|machine| machine.name.clone()));
        missing.extend(self.unlisted.keys().cloned());
        for machine in listed {
            missing.remove(&machine.name);
        }
        for name in missing {
            if let Some(error) = engine::logged_error(&self.folder.path.join(format!("{name}.log"))) {
                self.unlisted.remove(&name);
                self.failed_starts.push(ListedMachine { name, note: Some(error), failed: true });
            }
        }
    }

    /// Reports the latest listing together with the failed starts, and returns the hub's orders.
    async fn send_report(&mut self) -> Result<PoolOrders, Failure> {
        let mut report = self.report.clone();
        report.error = report.error.or(self.cancel_error.clone());
        if let Some(machines) = &mut report.machines {
            machines.retain(|listed| self.failed_starts.iter().all(|failed| failed.name != listed.name));
            machines.extend_from_slice(&self.failed_starts);
        }
        let orders = poll(self.client, &report).await?;
        // Check the hub's orders, because the pool's owner pays for the machines and may not be the hub's operator.
        if !may_start(&orders.start, report.machines.as_deref(), &self.tag, report.max) {
            return Err(anyhow::anyhow!("the hub ordered machines that exceed `--max` or have invalid names").into());
        }
        // The failed starts are sent only as part of a listing. Without one, they are kept for the next report.
        if report.machines.is_some() {
            self.failed_starts.clear();
        }
        Ok(orders)
    }

    /// Cancels the named machines. A name that is not in the latest listing is ignored.
    async fn cancel(&mut self, names: &[String]) {
        let Some(machines) = &mut self.report.machines else { return };
        let names = Vec::from_iter(names.iter().filter(|name| machines.iter().any(|machine| machine.name == **name)));
        let mut latest_error = None;
        let engine = &self.engine;
        for batch in names.chunks(COMMANDS_MAX) {
            let outcomes = join_all(batch.iter().map(|name| engine.cancel(name))).await;
            for (&name, outcome) in batch.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => {
                        machines.retain(|machine| machine.name != *name);
                        self.unlisted.remove(name);
                    }
                    Err(error) => latest_error = Some(error.to_string()),
                }
            }
        }
        if latest_error != self.cancel_error
            && let Some(error) = &latest_error
        {
            tracing::warn!("failed to cancel a machine: {error}");
        }
        self.cancel_error = latest_error;
    }

    /// Starts machines until one fails. Those that have not been tried by then fail with the same error.
    async fn start(&mut self, machines: &[MachineStart]) {
        let failed = |machine: &MachineStart, note| ListedMachine { name: machine.name.clone(), note, failed: true };
        if !machines.is_empty() {
            self.folder.delete_old_logs();
        }
        for batch in machines.chunks(COMMANDS_MAX) {
            if let Some(note) = self.failed_starts.last().map(|earlier| earlier.note.clone()) {
                self.failed_starts.extend(batch.iter().map(|machine| failed(machine, note.clone())));
                continue;
            }
            let outcomes = join_all(batch.iter().map(|machine| self.engine.start(machine))).await;
            for (machine, outcome) in batch.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => {
                        tracing::info!(machine = %machine.name, "requested a machine");
                        self.unlisted.insert(machine.name.clone(), Instant::now());
                        if let Some(listed) = &mut self.report.machines {
                            listed.push(requested(&machine.name));
                        }
                    }
                    Err(error) => {
                        tracing::warn!(machine = %machine.name, "failed to request a machine: {error}");
                        self.failed_starts.push(failed(machine, Some(error.to_string())));
                    }
                }
            }
        }
    }
}

/// Returns the report entry for a machine that has been requested, but that the engine does not list yet. It has to be
/// reported, or the hub would give up on the machine.
fn requested(name: &str) -> ListedMachine {
    ListedMachine { name: name.into(), note: None, failed: false }
}

/// Sets `current` to `latest`, and returns whether that has changed it.
fn replace_if_new(current: &mut String, latest: String) -> bool {
    let is_new = *current != latest;
    *current = latest;
    is_new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hub_cannot_exceed_the_maximum() {
        let listed = [ListedMachine { name: "t-1".into(), note: None, failed: false }];
        for (names, expected) in [("t-2", true), ("t-2 t-3", false), ("t-1", false), ("other-2", false)] {
            let start = names.split(' ').map(|name| MachineStart { name: name.into(), token: String::new() });
            assert_eq!(may_start(&Vec::from_iter(start), Some(&listed[..]), "t", 2), expected, "{names}");
        }
    }
}

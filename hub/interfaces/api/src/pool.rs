//! Pools, which start machines on demand: what `forge pool run` reports to the hub, what the hub tells it to do, and
//! what users see.

use crate::agent::AllowedCommands;
use crate::fields::formats::{self, id, line, valid};
use crate::fields::request;
use crate::{schema, text};
use forge_event::limits::{CPUS_MAX, WORDS_MAX};
use forge_event::{CommandConsent, Digest, DurationMs, EventIndex, PoolPolled, PoolSpec, ProviderId, digest};
use forge_spec::fields::{Type, list, with_default};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

pub use forge_contract::states::PoolState;

/// The largest integer that every JSON parser reads exactly.
const INTEGER_MAX: u64 = (1 << 53) - 1;
/// How many times a pool polls the hub within its agents' idle timeout. The interval has the bounds below.
const POLLS_PER_IDLE_TIMEOUT: u64 = 6;
const POLL_INTERVAL_MS_MIN: u64 = 500;
const POLL_INTERVAL_MS_MAX: u64 = 5_000;

fn pool_name() -> Type {
    let keywords = json!({"pattern": "^[A-Za-z0-9._-]{1,63}$"});
    formats::format("1 to 63 letters, digits, dots, underscores or hyphens", "slurm", keywords, |name| {
        (1..=63).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    })
}

fn words(example: &'static str) -> Type {
    list(line(example), 0..=WORDS_MAX)
}

fn allowed_commands() -> Type {
    Type::Object(vec![
        with_default("projects", words("ocean"), json!([]), "Project IDs or names."),
        with_default("network", Type::Boolean, false, "Whether jobs that ask for the network may use it."),
        with_default("unconfined", Type::Boolean, false, "Whether commands may run without a sandbox."),
        with_default("secrets", words("ocean:TOKEN"), json!([]), "Secrets, as `PROJECT:NAME`."),
        with_default("volumes", words("ocean:grids"), json!([]), "Volumes, as `PROJECT:NAME` and `PROJECT:NAME:rw`."),
    ])
}

request! {
    /// What a pool's machines will offer, as far as that is known before they start. The hub learns the rest from their
    /// agents.
    pub struct PoolOffer {
        /// CPUs per machine.
        cpus: Option<u32> = optional(Type::Integer(1..=CPUS_MAX.into())),
        /// Memory per machine.
        memory_bytes: Option<u64> = optional(Type::Integer(1..=INTEGER_MAX)),
        /// GPUs per machine. A pool that declares any starts machines only for work that needs a GPU.
        gpu: Option<String> = optional(line("a100:4")),
        /// The agents' region.
        region: Option<String> = optional(line("eu-west")),
        /// The kinds of job that the agents accept. An empty list means all kinds.
        kinds: Vec<String> = with_default(words("command"), json!([])),
        /// The projects whose commands the agents run, and what those commands may access.
        commands: AllowedCommands = required(allowed_commands()),
        /// How long each machine may run before it is ended, such as a batch job's time limit.
        time_limit_ms: Option<u64> = optional(Type::Integer(1..=INTEGER_MAX)),
        /// How long an agent waits for work before it leaves.
        idle_timeout_ms: u64 = required(Type::Integer(0..=INTEGER_MAX)),
    }
}

request! {
    /// One of a pool's machines, as listed by the pool's engine (the system that starts machines, such as Slurm), or a
    /// machine that failed to start.
    pub struct ListedMachine {
        /// The name that the hub gave the machine. Machines with other names are ignored.
        name: String = required(Type::String),
        /// The engine's reason why the machine is pending or has failed. The first 1,000 bytes are kept.
        note: Option<String> = optional(Type::String),
        /// Whether the machine has failed permanently.
        failed: bool = with_default(Type::Boolean, false),
    }
}

request! {
    /// Body of `POST /v1/pools/poll`.
    pub struct PoolReport {
        /// The provider that owns the machines.
        provider: String = required(id::<ProviderId>("a provider ID", "v12")),
        /// The pool's name, which is unique within its provider.
        name: String = required(pool_name()),
        /// The user and host that run the pool. Reports for this pool from any other runner are refused until this one
        /// has stopped or gone offline.
        runner: String = required(line("ada@login1")),
        /// The name of the system that starts the pool's machines, for display.
        engine: String = required(line("slurm")),
        /// Any text that changes whenever a setting changes that is not otherwise in this report, such as the Slurm
        /// partition. A hash of those settings will do.
        fingerprint: String = required(line("9f2c41d7")),
        /// The limit on pending and running machines together. 0 stops the pool.
        max: u32 = required(Type::Integer(0..=PoolPolled::MACHINES_MAX.into())),
        /// The number of hosts, if the pool has a fixed list of them. If one host turns out not to suit the waiting
        /// work, the hub then tries the next at once.
        host_count: Option<u32> = optional(Type::Integer(1..=PoolPolled::MACHINES_MAX.into())),
        /// What the machines offer.
        offer: PoolOffer = required(Type::Object(PoolOffer::fields())),
        /// All of the pool's machines that have not ended. If this is omitted, the hub starts no machines. If `error`
        /// is omitted too, the report does not change an existing pool.
        machines: Option<Vec<ListedMachine>> = optional(list(Type::Object(ListedMachine::fields()), 0..=PoolPolled::MACHINES_MAX as usize)),
        /// An error from the system that starts the machines, if it concerns no single machine. The first 1,000 bytes
        /// are kept.
        error: Option<String> = optional(Type::String),
    }
}

impl PoolReport {
    /// Returns the prefix for the names of the pool's machines. It depends on the cluster, so that two clusters can
    /// share a batch system without confusing their machines.
    pub fn tag(&self, cluster: Digest) -> String {
        let hash = Digest::of(format!("{cluster} {} {}", self.provider, self.name).as_bytes());
        format!("forge-{}", digest::hex(&hash.0[..4]))
    }

    /// Returns how often the pool should poll the hub, which depends on its machines' idle timeout.
    pub fn poll_interval_ms(&self) -> u64 {
        (self.offer.idle_timeout_ms / POLLS_PER_IDLE_TIMEOUT).clamp(POLL_INTERVAL_MS_MIN, POLL_INTERVAL_MS_MAX)
    }

    /// Converts a validated report to a `PoolPolled` event. `tag` is the prefix of the pool's machine names. The
    /// event's `token_digests` are left empty, for the caller to fill in.
    pub fn to_event(&self, tag: &str, is_pending: impl Fn(EventIndex) -> bool) -> PoolPolled {
        // The pool's machines are named `TAG-ID`.
        let id_in = |name: &str| name.strip_prefix(tag)?.strip_prefix('-')?.parse().ok().map(EventIndex);
        let mut listed = Vec::new();
        let mut failed = BTreeMap::new();
        let mut pending = BTreeMap::new();
        for machine in self.machines.iter().flatten() {
            let Some(id) = id_in(&machine.name) else { continue };
            listed.push(id);
            if machine.failed {
                failed.insert(id, machine);
            } else if is_pending(id) {
                pending.insert(id, machine);
            }
        }
        PoolPolled {
            provider: valid(&self.provider),
            name: self.name.clone(),
            spec: self.spec(),
            listed: if self.machines.is_some() { Some(sorted(listed)) } else { None },
            failed: failed.keys().copied().collect(),
            failure: failed.values().rev().find_map(|machine| one_line(machine.note.as_deref()?)),
            note: pending.values().find_map(|machine| one_line(machine.note.as_deref()?)),
            error: self.error.as_deref().and_then(one_line),
            token_digests: Vec::new(),
        }
    }

    /// Returns the pool's settings with sorted lists. Drops the secrets and volumes of projects that are not allowed.
    fn spec(&self) -> PoolSpec {
        let PoolOffer { cpus, memory_bytes, gpu, region, kinds, commands, time_limit_ms, idle_timeout_ms } =
            self.offer.clone();
        let AllowedCommands { projects, network, unconfined, secrets, volumes } = commands;
        // An entry is `PROJECT:NAME`, but both parts can contain colons, so match it against the allowed projects.
        let split_project = |entry: &String| {
            projects.iter().find_map(|project| {
                let name = entry.strip_prefix(project.as_str())?.strip_prefix(':')?;
                Some((project.clone(), name.to_owned()))
            })
        };
        let secrets = sorted(secrets.iter().filter_map(split_project));
        let volumes = sorted(volumes.iter().filter_map(split_project));
        PoolSpec {
            runner: self.runner.clone(),
            engine: self.engine.clone(),
            fingerprint: self.fingerprint.clone(),
            machines_max: self.max,
            cpus,
            memory_bytes,
            gpu,
            region,
            kinds: sorted(kinds),
            commands: CommandConsent { projects: sorted(projects), network, unconfined, secrets, volumes },
            time_limit: time_limit_ms.map(DurationMs),
            idle_timeout: DurationMs(idle_timeout_ms),
            host_count: self.host_count.unwrap_or(0),
        }
    }
}

/// Sorts the items and removes duplicates.
fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    BTreeSet::from_iter(items).into_iter().collect()
}

/// Makes an engine's message safe to store and display. Returns `None` if it is blank.
fn one_line(message: &str) -> Option<String> {
    let line = text::clean(&Vec::from_iter(message.split_whitespace()).join(" "), PoolPolled::TEXT_BYTES_MAX);
    if line.is_empty() { None } else { Some(line) }
}

/// The hub's response to a pool's poll: which machines to start and to cancel.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct PoolOrders {
    /// The prefix of the names of the pool's machines. It never changes.
    #[schema(example = "forge-9f2c41d7")]
    pub tag: String,
    pub start: Vec<MachineStart>,
    /// The names of listed machines to cancel. They have no work, and their tokens are no longer valid.
    pub cancel: Vec<String>,
    /// How long to wait before the next poll.
    pub poll_after_ms: u64,
    pub pool: Pool,
}

/// A machine to start.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct MachineStart {
    #[schema(example = "forge-9f2c41d7-1842")]
    pub name: String,
    /// The single-use enrolment token of its agent, which is valid for as long as the machine is pending.
    pub token: String,
}

/// A source of machines that start when there is work.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Pool {
    /// The pool's ID, which is the log index of its first poll.
    pub id: String,
    pub name: String,
    pub provider: String,
    pub provider_name: String,
    pub engine: String,
    /// The user and host that run the pool, such as `ada@login1`.
    pub runner: String,
    #[schema(value_type = schema::PoolState)]
    pub state: PoolState,
    /// The limit on pending and running machines together.
    pub max: u32,
    /// Number of machines that have been requested, and whose agents have not connected yet.
    pub pending: u32,
    /// Number of machines whose agents are connected.
    pub running: u32,
    /// Why a machine is still pending, according to the system that starts the machines, such as Slurm.
    pub note: Option<String>,
    /// The latest error from the system that starts the machines. An error from starting a machine is kept until a
    /// later machine has connected.
    pub error: Option<String>,
    /// When the pool may start machines again, if it is backing off.
    pub retry_at: Option<String>,
}

impl Pool {
    /// Describes the pool in one line: its state, its numbers of machines, and any problem.
    pub fn status(&self) -> String {
        let Pool { state, running, pending, max, .. } = self;
        let detail = self.detail().map(|detail| format!("; {detail}")).unwrap_or_default();
        format!("{state}, {running} running and {pending} pending of at most {max}{detail}")
    }

    /// Returns why the pool is not starting machines, or why they are still pending. Returns `None` if there is no such
    /// reason.
    pub fn detail(&self) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(error) = &self.error {
            parts.push(error.clone());
        } else if self.retry_at.is_some() {
            parts.push("a machine was started but got no work".into());
        }
        if let Some(note) = &self.note {
            parts.push(format!("pending: {note}"));
        }
        // Show only the time of day from the RFC 3339 timestamp.
        if let Some(retry_at) = &self.retry_at
            && let Some(time) = retry_at.split(['T', '.', 'Z']).nth(1)
        {
            parts.push(format!("backing off until {time} UTC"));
        }
        if parts.is_empty() { None } else { Some(parts.join("; ")) }
    }
}

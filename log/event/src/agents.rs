//! Agent events: providers, enrolment and sessions.

use crate::digest::Digest;
use crate::id::{AgentId, Epoch, EventIndex, KeyId, LeaseId, NodeId, ProjectId, ProviderId, UserId};
use crate::time::Timestamp;
use crate::{Features, Gpus, Resources, gpu, named};
use alloc::string::String;
use alloc::vec::Vec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A provider was created. Providers operate agents and are paid for their work.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProviderCreated {
    /// The provider's name.
    pub name: String,
}

/// A token was created with which a provider's agents can enrol.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct EnrolmentCreated {
    pub provider: ProviderId,
    /// Whether agents that enrol with the token become trust anchors, which the operator trusts to settle disputes
    /// about results.
    pub anchor: bool,
    pub name: Option<String>,
    pub expires_at: Option<Timestamp>,
    /// The number of agents that may enrol with the token, or `None` for any number.
    pub uses_max: Option<u32>,
    pub token_digest: Digest,
}

impl EnrolmentCreated {
    /// Returns the event for an unnamed enrolment token that only one agent can use.
    pub fn single_use(provider: ProviderId, anchor: bool, expires_at: Timestamp, token_digest: Digest) -> Self {
        EnrolmentCreated { provider, anchor, name: None, expires_at: Some(expires_at), uses_max: Some(1), token_digest }
    }
}

/// An enrolment token was revoked, so no further agent can enrol with it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct EnrolmentRevoked {
    /// The token's `enrolment.created` event.
    pub enrolment: EventIndex,
}

/// An enrolment token that can no longer be used is removed from the replicated state.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct EnrolmentForgotten {
    /// The token's `enrolment.created` event.
    pub enrolment: EventIndex,
}

/// A new agent redeemed an enrolment token and registered its public key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentEnrolled {
    pub provider: ProviderId,
    /// Whether the agent is a trust anchor, which the operator trusts to settle disputes about results.
    pub anchor: bool,
    /// The Ed25519 key that verifies the agent's signatures.
    pub public_key: [u8; 32],
    /// The `enrolment.created` event whose token was redeemed.
    pub enrolment: EventIndex,
}

/// An agent replaced its public key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentKeyReplaced {
    pub agent: AgentId,
    /// The key being replaced.
    pub replaces: [u8; 32],
    pub public_key: [u8; 32],
    /// Ed25519 signature of [`crate::signing::key_message`] by the old key, in two halves.
    pub signature: [[u8; 32]; 2],
}

/// The hardware and software that an agent offers.
///
/// Agents send this type over the wire, so its encoding must stay compatible with the messages that are recorded for
/// each supported release of the agent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Capabilities {
    /// The machine's host name, as the agent reports it. It is only displayed, and need not be unique.
    pub host: String,
    /// The CPU's vector instruction set: `sse2`, `avx2`, `avx512` or `neon`.
    pub cpu_class: String,
    pub gpu: Option<String>,
    pub memory_bytes: u64,
    /// Disk space for the temporary files of shards.
    pub disk_bytes: u64,
    pub region: String,
    /// Installed software, such as `ffmpeg-5.1`. Sorted and deduplicated.
    pub software: Vec<String>,
    /// The kinds of job that the agent accepts; empty means all. Sorted and deduplicated.
    pub kinds: Vec<String>,
    pub commands: CommandConsent,
    /// How much longer the agent will run, counted from the start of its session, if it has a time limit.
    #[serde(rename = "time_left_ms")]
    pub time_left: Option<crate::DurationMs>,
    /// Whether the agent's identity ends with its process, so that it cannot return after a restart.
    pub is_ephemeral: bool,
    /// The release that the agent runs. It is only displayed.
    pub release: String,
    /// The job kinds, versions and options that the agent's build can run. `None` matches every job, and is used for a
    /// machine that a pool has not started yet.
    pub features: Option<Features>,
}

/// Which projects may run their own programs on an agent, and on what terms, as set by its owner. By default, none may.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct CommandConsent {
    /// The IDs or names of the projects that may run programs. An entry that has the form of an ID is never a name. The
    /// list may also name the machine's owner, with an [`owner_entry`](CommandConsent::owner_entry), and the API key
    /// that started the agent, with a [`key_entry`](CommandConsent::key_entry). Sorted and deduplicated.
    pub projects: Vec<String>,
    /// Whether a job that asks for the network may use it.
    pub network: bool,
    /// Whether tasks may run even if the machine cannot isolate them in a sandbox.
    pub unconfined: bool,
    /// The secrets that the owner provides, as pairs of an entry of `projects` and the secret's name. Sorted and
    /// deduplicated.
    pub secrets: Vec<(String, String)>,
    /// The volumes (folders on the machine) that the owner offers, as pairs of an entry of `projects` and the volume's
    /// name. A writable volume is listed three times: as `NAME`, as `NAME:rw` and by its absolute path. Sorted and
    /// deduplicated.
    pub volumes: Vec<(String, String)>,
}

impl CommandConsent {
    const OWNER_PREFIX: &str = "user:";
    const KEY_PREFIX: &str = "key:";

    /// Returns the entry of `projects` that names `user` as the machine's owner. That user may run jobs *in place*:
    /// without a sandbox, in their own folder, and with access to the whole machine.
    pub fn owner_entry(user: UserId) -> String {
        alloc::format!("{}{user}", CommandConsent::OWNER_PREFIX)
    }

    /// Returns the user that an entry of `projects` names if it is an [`owner_entry`](CommandConsent::owner_entry), or
    /// `None` if the entry names a project.
    pub fn owner_in(entry: &str) -> Option<UserId> {
        entry.strip_prefix(CommandConsent::OWNER_PREFIX)?.parse().ok()
    }

    /// Returns the user whom the machine names as its owner. Anyone can name any user, so this proves nothing.
    pub fn named_owner(&self) -> Option<UserId> {
        self.projects.iter().find_map(|entry| CommandConsent::owner_in(entry))
    }

    /// Returns the entry of `projects` that names the API key with which the machine's owner started the agent.
    pub fn key_entry(key: KeyId) -> String {
        alloc::format!("{}{key}", CommandConsent::KEY_PREFIX)
    }

    fn key_in(entry: &str) -> Option<KeyId> {
        entry.strip_prefix(CommandConsent::KEY_PREFIX)?.parse().ok()
    }

    /// Returns the API key that the machine names with a [`key_entry`](CommandConsent::key_entry).
    pub fn named_key(&self) -> Option<KeyId> {
        self.projects.iter().find_map(|entry| CommandConsent::key_in(entry))
    }

    /// Returns whether the project with this ID and name is listed.
    pub fn allows(&self, project: ProjectId, name: &str) -> bool {
        self.projects.iter().any(|entry| CommandConsent::is_entry_for(entry, project, name))
    }

    /// Returns a copy of these settings with only the entries, secrets and volumes for the project with this ID and
    /// name.
    pub fn for_project(&self, project: ProjectId, name: &str) -> CommandConsent {
        let mut own = self.clone();
        own.projects.retain(|entry| CommandConsent::is_entry_for(entry, project, name));
        own.secrets.retain(|(entry, _)| CommandConsent::is_entry_for(entry, project, name));
        own.volumes.retain(|(entry, _)| CommandConsent::is_entry_for(entry, project, name));
        own
    }

    /// Returns those of the `wanted` secrets or volumes that are not `offered` to the project with this ID and name.
    pub fn missing<'a>(
        wanted: &'a [String],
        offered: &'a [(String, String)],
        project: ProjectId,
        project_name: &'a str,
    ) -> impl Iterator<Item = &'a String> {
        wanted.iter().filter(move |wanted| {
            !offered.iter().any(|(project_entry, offered_name)| {
                offered_name == *wanted && CommandConsent::is_entry_for(project_entry, project, project_name)
            })
        })
    }

    /// Returns whether an entry of `projects` means the project with this ID and name.
    pub fn is_entry_for(entry: &str, project: ProjectId, name: &str) -> bool {
        match entry.parse::<ProjectId>() {
            Ok(id) => id == project,
            Err(_) => {
                entry == name && CommandConsent::owner_in(entry).is_none() && CommandConsent::key_in(entry).is_none()
            }
        }
    }
}

impl Capabilities {
    /// Returns the resources of an agent with these capabilities.
    pub fn resources(&self, cpus: u32) -> Resources {
        let gpu_permille = self.gpu.as_deref().map_or(0, |offer| Gpus::of(offer).device_count() * gpu::WHOLE_PERMILLE);
        Resources { cpus, memory_bytes: self.memory_bytes, gpu_permille, disk_bytes: self.disk_bytes }
    }
}

/// A random number that an agent process picks when it starts. It distinguishes that process from earlier and later
/// processes of the same agent.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProcessId(pub u64);

/// An agent connected to a node and started a session.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentJoined {
    pub agent: AgentId,
    /// The node that the agent is connected to.
    pub node: NodeId,
    pub epoch: Epoch,
    pub cpus: u32,
    pub capabilities: Capabilities,
    /// The shards that were running when the agent's previous process crashed, in ascending order.
    pub crashed: Vec<LeaseId>,
    /// The leases of the tasks that the agent kept running while it was disconnected. If it has lost such a lease in
    /// the meantime, it gets the lease back, unless another agent has the task.
    pub held: Vec<LeaseId>,
    /// The process that has connected. `None` means that the agent cannot tell, so it may have restarted.
    pub process: Option<ProcessId>,
}

/// The user whom an agent names as its owner has confirmed that the agent is theirs. The agent may therefore receive
/// that user's environment variables, to run jobs in the user's own folder.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentClaimed {
    pub agent: AgentId,
    pub user: UserId,
}

/// A node refused an agent's session, because the agent's release is incompatible with the node's. Repeated attempts
/// are recorded once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentRejected {
    pub agent: AgentId,
    /// The release that the agent runs.
    pub release: String,
    /// The node's message to the agent: both releases, and what to do.
    pub reason: String,
}

/// The agent is shutting down, and wants no more work in this session.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentStopping {
    pub agent: AgentId,
    pub epoch: Epoch,
}

/// An operator has drained the agent. It gets no work, in any session, until [`AgentUndrained`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentDrained {
    pub agent: AgentId,
    pub reason: Option<String>,
}

/// An agent's drain was lifted, so it accepts work again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentUndrained {
    pub agent: AgentId,
}

/// The agent was taken out of service for good: it is disconnected, and its key no longer works. Its trust level, its
/// results and its earnings are not affected, so a spot check can still prove one of its results wrong.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentRetired {
    pub agent: AgentId,
}

/// An agent that has long been offline is removed from the replicated state. Its machine has to enrol again.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentForgotten {
    pub agent: AgentId,
}

/// Too many of a provider's agents have been proven wrong. Any of its agents that connects from now on is suspended.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct ProviderSuspended {
    pub provider: ProviderId,
}

named! {
    /// Why a session ended.
    pub enum LostReason {
        /// The connection closed or timed out.
        Disconnected = "disconnected",
        /// The agent drained and disconnected cleanly.
        Left = "left",
        /// The agent violated the protocol.
        Protocol = "protocol",
    }
}

/// An agent's session ended.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentLost {
    pub agent: AgentId,
    pub epoch: Epoch,
    pub reason: LostReason,
}

/// The network between an agent and the cluster. The default stands for a local network.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct AgentLink {
    /// The round-trip time between the agent and the node that it is connected to.
    pub latency_us: u32,
    /// How long the agent's node takes to hear from a quorum, or 0 if the nodes are close together.
    pub quorum_us: u32,
    /// The rate that the agent reports for its recent large downloads, or 0 while that is unknown.
    pub download_bytes_per_s: u32,
    pub is_tunnelled: bool,
}

impl AgentLink {
    /// The smallest delay that counts as network distance. A shorter one may just as well come from a busy machine.
    pub const DELAY_US_MIN: u32 = 20_000;
    /// The download rate assumed for an agent that has not reported one yet.
    const ASSUMED_BYTES_PER_S: u32 = 50_000_000;

    /// Returns the network delay between an agent's message and the hub's committed reply: the round trip to its node,
    /// plus that node's to a quorum. It is 0 on a local network.
    pub fn delay_ms(self) -> u64 {
        let us = self.latency_us.saturating_add(self.quorum_us);
        if us < AgentLink::DELAY_US_MIN { 0 } else { u64::from(us / 1000) }
    }

    /// Returns how long the agent is expected to take to download this much.
    pub fn download_us(self, bytes: u64) -> u64 {
        let rate =
            if self.download_bytes_per_s == 0 { AgentLink::ASSUMED_BYTES_PER_S } else { self.download_bytes_per_s };
        bytes.saturating_mul(1_000_000) / u64::from(rate)
    }
}

/// One agent's network connection and its CPU load, as its node has observed them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct Observation {
    pub agent: AgentId,
    pub link: AgentLink,
    /// The share of the agent's CPUs that are running shards, from 0 to 1000, coarsely rounded.
    pub load_permille: u16,
}

/// A node's latest observations of its connected agents.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug)]
pub struct AgentsObserved {
    pub node: NodeId,
    pub agents: Vec<Observation>,
}

//! `forge dev`: a hub cluster and its agents in a single process.

use super::hub::{CorsFlags, ListenFlags, storage_failed};
use super::installed::Program;
use super::private_host;
use super::ready::Ready;
use crate::terminal::fail::Failure;
use anyhow::{Context, Result, anyhow};
use forge_agent::Pythons;
use forge_agent::executors::{Secrets, Volumes};
use forge_agent::runner::{SandboxMode, SandboxPolicy};
use forge_agent::{AgentConfig, AgentHandle, Fleet, Stored};
use forge_api::agent::{Enrolment, NodeInvite, Provider};
use forge_api::ledger::Transfer;
use forge_api::project::{NewKey, Project};
use forge_api::requests::{
    CreditsRequest, EnrolmentRequest, InviteRequest, KeyRequest, ProjectRequest, ProviderRequest,
};
use forge_api::user::User;
use forge_client::{Client, Request};
use forge_event::{CommandConsent, KeyId, Scope};
use forge_hub::Hub;
use forge_hub::node::Node;
use forge_hub::node::config::{Listen, NodeFile};
use forge_hub::node::data_dir::{ADMIN_KEY_FILE, holds_a_node, write_private};
use forge_hub::node::init::{self, Settings};
use forge_log::files::private_folder;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Credits issued to the dev project.
const DEV_CREDITS: &str = "1000000.000000";
/// Timeout for the nodes to form a cluster, and for each agent to connect. An agent first probes its machine, for which
/// it allows more than a minute.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Port offset between consecutive nodes.
const PORT_STEP: u16 = 10;
/// The least memory that an agent that runs no tasks offers, so that it can still compute and spot-check shards.
const AGENT_MEMORY_BYTES_MIN: u64 = 512 << 20;
/// The minimum memory of the second agent, which exists to check the tasks of verified jobs. It equals what a task gets
/// by default.
const VERIFIER_MEMORY_BYTES_MIN: u64 = 1 << 30;
const STATE_FILE: &str = "dev.json";

#[derive(clap::Args)]
#[command(after_help = "Examples:
  forge dev
  forge dev --nodes 3 --agents 8 --listen 127.0.0.1:0 -o json")]
pub struct DevOptions {
    /// Number of hub nodes: 1, 3 or 5
    #[arg(long, default_value_t = 1, value_parser = node_count)]
    pub nodes: usize,
    /// Number of agents; the first is an anchor, whose results settle disputes
    #[arg(long, default_value_t = 4)]
    pub agents: usize,
    /// How many of the agents run commands and Python functions
    ///
    /// With 1, a second, small agent runs only the tasks of verified jobs, because those have to be checked on another
    /// agent.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub task_agents: u32,
    /// CPUs that each agent offers [default: an equal share for each of the --task-agents, and 1 for the others]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub cpus: Option<u32>,
    /// How to confine commands and Python functions: `required`, `auto`, `container` or `off`
    ///
    /// With `required`, the agents run them only if they can restrict their access to files. With `auto`, they use the
    /// best sandbox that this machine has, however weak. Use `container` inside a container that exists only for these
    /// agents. `off` uses no sandbox.
    #[arg(long, value_name = "MODE", default_value_t)]
    pub sandbox: SandboxMode,

    /// Run Python functions with this interpreter (repeatable, one per version) [default: python3 and each python3.N on the PATH]
    #[arg(long, value_name = "PATH")]
    pub python: Vec<PathBuf>,
    /// Give this environment variable, or the contents of a file, to the jobs that ask for it with `forge run --secret NAME` (repeatable)
    #[arg(long, value_name = "NAME[=@FILE]")]
    pub secret: Vec<String>,
    /// Offer this folder to the jobs that ask for it with `forge run --volume NAME`; it is read-only without :rw (repeatable)
    #[arg(long, value_name = "NAME=PATH[:rw]")]
    pub volume: Vec<String>,
    /// Data directory; state is kept across restarts
    #[arg(long, value_name = "DIR", default_value = "./.forge-dev")]
    pub data: PathBuf,
    #[command(flatten)]
    pub flags: ListenFlags,
    #[command(flatten)]
    pub cors: CorsFlags,
}

fn node_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5)) => Ok(count),
        _ => Err("expected 1, 3 or 5".into()),
    }
}

/// The dev project and its API key, persisted in the data directory.
#[derive(Serialize, Deserialize)]
struct DevState {
    project: String,
    key: String,
}

/// A running dev cluster.
pub struct Dev {
    pub nodes: Vec<Node>,
    pub agents: Vec<AgentHandle>,
    pub ready: Ready,
}

impl Dev {
    /// Starts the cluster in the data directory, creating it if necessary. `context` is the name of the context
    /// that its URL and key will be saved to, and `pythons` are the interpreters of `--python`. All agents get
    /// `policy`, with the cluster's directories and the files of its secrets hidden too.
    ///
    /// # Errors
    /// Fails if a node or an agent cannot start.
    pub async fn start(options: &DevOptions, pythons: &Pythons, policy: SandboxPolicy, context: &str) -> Result<Dev> {
        private_folder(&options.data).with_context(|| format!("opening {}", options.data.display()))?;
        let mut nodes = vec![start_node(options, 0, None).await?];
        let key = options.data.join("n1").join(ADMIN_KEY_FILE);
        let key = std::fs::read_to_string(&key).with_context(|| format!("reading {}", key.display()))?;
        let client = forge_local_cluster::client(vec![nodes[0].url()], "", key.trim())?;
        for number in 1..options.nodes {
            nodes.push(start_node(options, number, Some(&client)).await?);
        }
        // Returns once a leader has been elected.
        client.send(Request::get("/v1/cluster")).await?;
        wait_for_voters(&nodes[0].hub, options.nodes).await?;
        let state = dev_state(&options.data, &client).await?;
        let owner = forge_local_cluster::client(vec![nodes[0].url()], "", &state.key)?;
        let owner_key = forge_api::key::parse(&state.key).map_err(anyhow::Error::msg)?.id;
        let agents = start_agents(options, &client, &owner, owner_key, &state.project, pythons, policy).await?;
        let ready = Ready {
            context: context.into(),
            url: nodes[0].url(),
            urls: nodes.iter().map(Node::url).collect(),
            agents: nodes.iter().map(|n| n.listen.agents.to_string()).collect(),
            project: Some(state.project),
            dashboard: Some(private_host::link(&nodes[0].url(), &nodes[0].login_link(&state.key))),
            key: Some(state.key),
            ca: Some(
                std::path::absolute(options.data.join("n1").join(forge_hub::node::data_dir::CA_FILE))?
                    .display()
                    .to_string(),
            ),
            data: options.data.display().to_string(),
            ..Ready::new()
        };
        Ok(Dev { nodes, agents, ready })
    }

    /// Resolves when the storage of any node fails.
    pub async fn failed(&self) -> Failure {
        let fatal = self.nodes.iter().map(|node| Box::pin(async { (node.fatal().await, node.recovery_advice()) }));
        let ((fault, advice), ..) = futures::future::select_all(fatal).await;
        storage_failed(&fault.to_string(), &advice)
    }

    /// Resolves once an upgrade needs all nodes to restart.
    pub async fn ready_to_switch(&self) {
        futures::future::join_all(self.nodes.iter().map(Node::ready_to_switch)).await;
    }

    /// Drains the agents, then the followers, then the leader.
    pub async fn stop(self) {
        let drains = self.agents.iter().map(AgentHandle::drain);
        let _ = tokio::time::timeout(Duration::from_secs(5), futures::future::join_all(drains)).await;
        let (leaders, others): (Vec<_>, Vec<_>) = self.nodes.into_iter().partition(|n| n.hub.is_leader());
        for node in others.into_iter().chain(leaders) {
            node.drain().await;
        }
    }
}

/// Returns the addresses of node `number`, counting from 0. Port 0 is not shifted, since it stands for any free port.
fn listen_of(options: &DevOptions, number: usize) -> Listen {
    let base = options.flags.apply_to(Listen::default());
    let shift = PORT_STEP * number as u16;
    let shifted = |address: SocketAddr| {
        SocketAddr::new(address.ip(), if address.port() == 0 { 0 } else { address.port() + shift })
    };
    Listen { rest: shifted(base.rest), agents: shifted(base.agents), peers: shifted(base.peers) }
}

/// Starts a node, initializing it on first use: without `cluster` it creates a new cluster, otherwise it joins.
async fn start_node(options: &DevOptions, number: usize, cluster: Option<&Client>) -> Result<Node> {
    let directory = options.data.join(format!("n{}", number + 1));
    let listen = listen_of(options, number);
    if !holds_a_node(&directory) {
        let settings = Settings { listen, plain_rest: true, ..Settings::default() };
        match cluster {
            None => drop(init::found(&directory, "dev", settings).await?),
            Some(client) => {
                let invite: NodeInvite = client.post("/v1/cluster/members", &InviteRequest { ttl: None }).await?;
                init::join(&directory, &invite.token.context("the hub returned no token")?.parse()?, settings).await?;
            }
        }
    }
    let mut file = NodeFile::load(&directory)?;
    if options.flags.listen.is_some() && listen.rest.port() != 0 {
        file.listen = listen;
    }
    options.cors.apply_to(&mut file);
    Ok(Node::start_upgradable(&directory, file, Some(Program::locate()?)).await?)
}

async fn wait_for_voters(hub: &Hub, nodes: usize) -> Result<()> {
    let votes = async {
        while hub.log().status().members.iter().filter(|m| m.voter).count() < nodes {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(START_TIMEOUT, votes)
        .await
        .map_err(|_| anyhow!("timed out waiting for {nodes} nodes to form a cluster"))
}

/// Loads the dev project and its key, creating them on first start.
async fn dev_state(data: &Path, client: &Client) -> Result<DevState> {
    let path = data.join(STATE_FILE);
    if let Ok(text) = std::fs::read(&path) {
        return serde_json::from_slice(&text).with_context(|| format!("reading {}", path.display()));
    }
    let request = ProjectRequest { name: "demo".into(), quota: None, weight: None };
    let Project { id: project, .. } = client.post("/v1/projects", &request).await?;
    let request = CreditsRequest { amount: DEV_CREDITS.into(), reference: Some("forge dev".into()) };
    let _: Transfer = client.post(&format!("/v1/projects/{project}/credits"), &request).await?;
    let scopes = Some(Scope::ALL.map(|scope| scope.name().into()).into());
    let request = KeyRequest { project: Some(project.clone()), label: "dev".into(), scopes, ..KeyRequest::default() };
    let NewKey { key, .. } = client.post("/v1/keys", &request).await?;
    let state = DevState { project, key: key.context("the hub returned no key")? };
    write_private(&path, &serde_json::to_vec(&state)?).with_context(|| format!("writing {}", path.display()))?;
    Ok(state)
}

/// Starts the agents, enrolling those that are new, and waits until all have connected. `owner` has the dev key,
/// whose ID is `owner_key`.
async fn start_agents(
    options: &DevOptions,
    client: &Client,
    owner: &Client,
    owner_key: KeyId,
    project: &str,
    pythons: &Pythons,
    mut policy: SandboxPolicy,
) -> Result<Vec<AgentHandle>> {
    let directories = Vec::from_iter((1..=options.agents).map(|number| options.data.join(format!("a{number}"))));
    policy.hide(&options.data);
    // Hide each agent's directory as well, because it may be a link that leads out of the cluster's directory.
    for directory in &directories {
        policy.hide(directory);
    }

    let agent_count = options.agents as u32;
    let task_agent_count = options.task_agents.min(agent_count);
    // The dev key may have been revoked.
    let user = owner.json::<User>(Request::get("/v1/users/self")).await.ok().and_then(|user| user.id.parse().ok());
    let fleet = Fleet::default();
    let mut agents = Vec::new();
    for (number, directory) in (1..).zip(directories) {
        if !directory.join("agent.toml").exists() {
            // Each agent gets its own provider, because agents of the same provider cannot spot-check each other.
            let request = ProviderRequest { name: format!("dev {number}") };
            let Provider { id: provider, .. } = client.post("/v1/providers", &request).await?;
            let request = EnrolmentRequest { provider, anchor: Some(number == 1), ..Default::default() };
            let Enrolment { token, .. } = client.post("/v1/agents/enrolments", &request).await?;
            fleet.enrol(&token.context("the hub returned no token")?, &directory).await?;
        }
        let mut config = AgentConfig::new(directory);
        let runs_tasks = number <= task_agent_count;
        // The agents that run tasks divide the machine, or tasks would be promised the same CPUs.
        config.cpus = options.cpus.unwrap_or(if runs_tasks { (config.cpus / task_agent_count).max(1) } else { 1 });
        config.memory_bytes = memory_share(config.memory_bytes, number, task_agent_count, agent_count);
        if number == 1 {
            config.gpus = forge_agent::executors::gpus::Inventory::detected().into();
        }
        // Verification needs a second agent. Unverified tasks stay off that agent, or their failures would be rerun
        // there.
        if number == 2 && !runs_tasks {
            config.only_verifies = true;
            config.memory_bytes = config.memory_bytes.max(VERIFIER_MEMORY_BYTES_MIN);
        }
        client.allow_provider(project, &Stored::load(&config.data)?.provider.to_string()).await?;
        if runs_tasks || config.only_verifies {
            let projects = vec![project.into()];
            config.secrets = Secrets::read(&options.secret, &projects, &mut policy).map_err(anyhow::Error::msg)?;
            config.volumes = Volumes::read(&options.volume, &projects, &policy).map_err(anyhow::Error::msg)?;
            config.commands = CommandConsent { projects, network: true, ..CommandConsent::default() };
            config.pythons = pythons.clone();
            config.sandbox = options.sandbox;
            config.sandbox.check(&policy, &config.volumes.paths()).map_err(anyhow::Error::msg)?;
        }
        if runs_tasks && let Some(user) = user {
            config.commands.projects.extend([CommandConsent::owner_entry(user), CommandConsent::key_entry(owner_key)]);
        }
        config.policy = policy.clone();
        agents.push(fleet.start(config).await?);
    }
    for agent in &agents {
        tokio::time::timeout(START_TIMEOUT, agent.ready())
            .await
            .context("timed out waiting for an agent to connect")??;
    }
    if user.is_some() {
        for agent in &agents[..task_agent_count as usize] {
            if let Err(error) = owner.claim_agent(agent.agent_id()).await {
                tracing::warn!(%error, "an agent cannot run jobs in place");
            }
        }
    }
    Ok(agents)
}

/// Returns the memory that agent `number`, counting from 1, offers. Tasks can need a lot of memory, so the agents that
/// run no tasks share only a quarter of the machine's, and the task agents divide the rest.
fn memory_share(machine_bytes: u64, number: u32, task_agent_count: u32, agent_count: u32) -> u64 {
    let other_count = agent_count - task_agent_count;
    let others_bytes = if other_count == 0 { 0 } else { machine_bytes / 4 };
    if number <= task_agent_count {
        return (machine_bytes - others_bytes) / u64::from(task_agent_count);
    }
    (others_bytes / u64::from(other_count)).max(AGENT_MEMORY_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_divide_the_machines_memory() {
        const GIB: u64 = 1 << 30;
        let shares = [1, 2, 3, 4].map(|number| memory_share(24 * GIB, number, 1, 4));
        assert_eq!(shares, [18 * GIB, 2 * GIB, 2 * GIB, 2 * GIB]);
        assert_eq!(memory_share(24 * GIB, 1, 1, 1), 24 * GIB);
        assert_eq!(memory_share(24 * GIB, 2, 2, 4), 9 * GIB);
        assert_eq!(memory_share(24 * GIB, 2, 1, 100), AGENT_MEMORY_BYTES_MIN);
    }
}

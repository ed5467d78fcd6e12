//! The commands of `forge agent` that manage any agent through the hub.

use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, Format, NONE, column, field, join, wide, wide_if, with_symbol};
use crate::terminal::prompt::confirm;
use clap::{Args, Subcommand};
use forge_api::Code;
use forge_api::agent::{Agent, AgentStatus, Provider};
use forge_api::agent_tasks::{AgentTasks, FailedAttempt, RunningTask};
use forge_api::readable::{counted, credits, slowdown};
use forge_api::requests::{ClearanceRequest, JustificationRequest, ReasonRequest, RemovalRequest, SettlementRequest};
use forge_api::resources::Reserved;
use forge_client::{Body, Request, path};
use std::path::PathBuf;

const LIST_MAX: usize = 500;

#[derive(Subcommand)]
pub enum Verb {
    /// List agents, with their load and the CPUs and memory that shards have reserved on each
    List {
        /// Filter by state: ready, busy, draining or offline
        #[arg(long)]
        state: Option<String>,
        /// Filter by trust level: probation, trusted, quarantined or removed
        #[arg(long)]
        trust_level: Option<String>,
        /// Only agents that are at least 2× slower than is typical for their CPU class
        #[arg(long)]
        slow: bool,
        /// Only agents whose earnings are under review, waiting for an operator to run `forge agent settle`
        #[arg(long)]
        under_review: bool,
        /// Only agents that enrolled with this token
        #[arg(long, value_name = "TOKEN_ID")]
        enrolment: Option<u64>,
        /// Maximum number of agents to show
        #[arg(long, default_value_t = LIST_MAX)]
        limit: usize,
    },
    /// Show an agent; for the agent on this machine, also show its earnings and why it is idle
    Show {
        /// Agent ID, host name, or `last` [default: the agent on this machine, which needs no API key]
        id: Option<String>,
        /// Data directory of the agent on this machine, if there are several
        #[arg(long, value_name = "DIR", conflicts_with = "id")]
        data: Option<PathBuf>,
    },
    /// Stop assigning new shards to an agent, even if it restarts; `--disable` undoes this
    Drain {
        /// Agent ID, host name, or `last`
        id: String,
        /// Reason to record in the log
        #[arg(long)]
        reason: Option<String>,
        /// Lift the drain, so that the agent receives shards again
        #[arg(long, conflicts_with = "reason")]
        disable: bool,
    },
    /// Quarantine an agent: limit it to one shard at a time and accept a result only once another machine has confirmed it
    Quarantine {
        #[command(flatten)]
        arguments: TrustLevelArguments,
        /// Release the agent from quarantine, and put it on probation
        #[arg(long)]
        disable: bool,
    },
    /// Lift the restriction on an agent whose results other machines have contradicted
    ///
    /// An agent is outvoted when other machines agree on a different result for one of its tasks. It may then be
    /// restricted to that project's verified jobs. This command lets it run the project's other jobs again.
    Clear {
        /// Agent ID, host name, or `last`
        id: String,
        /// ID or name of the project in which the agent is restricted
        #[arg(value_name = "PROJECT")]
        outvoted_in: String,
    },
    /// Permanently retire an agent that is no longer needed
    ///
    /// The agent is disconnected, and its key stops working. Its results stay valid, and its provider keeps what it has
    /// earned.
    Retire {
        /// Agent ID, host name, or `last`
        id: String,
    },
    /// Permanently remove an agent and disconnect it
    Remove {
        #[command(flatten)]
        arguments: TrustLevelArguments,
        /// Also mark its results in all projects as untrustworthy, and forfeit its held earnings
        ///
        /// Held earnings are those that are not payable yet. This also works for an agent that has already been
        /// removed.
        #[arg(long)]
        dishonest: bool,
        /// Return the forfeited earnings, and the hub's share of the charges, to the projects that paid them
        #[arg(long, requires = "dishonest")]
        refund: bool,
    },
    /// Release or refund an agent's earnings that are under review
    ///
    /// An agent's earnings from a project can come under review when it reports far more time for a task than other
    /// agents needed. They are not paid out until an operator decides how much the project gets back.
    Settle {
        /// Agent ID, host name, or `last`
        id: String,
        /// ID or name of the project that paid the earnings
        #[arg(value_name = "PROJECT")]
        payer: String,
        /// Credits to refund to the project, or 0; the agent's provider keeps the rest
        #[arg(long = "refund-credits", value_name = "CREDITS")]
        refund: String,
    },
}

#[derive(Args)]
pub struct TrustLevelArguments {
    /// Agent ID, host name, or `last`
    id: String,
    /// Reason for the change; visible to the agent's provider
    #[arg(long)]
    reason: String,
}

const LIST_COLUMNS: &[Column<Agent>] = &[
    field!("ID", id),
    field!("HOST", host),
    field!("PROVIDER", provider_name),
    with_symbol(column("STATE", state)),
    wide_if(column("TRUST LEVEL", trust_level), Agent::hides_trust_level),
    field!("CLASS", class),
    field!("REGION", region),
    column("CPUS", |agent| cell(agent.reserved_cpus())),
    column("MEMORY", |agent| cell(agent.reserved_memory())),
    wide_if(column("GPUS", |agent| cell(agent.reserved_gpus())), |agent| agent.capacity.gpus == 0.0),
    column("LOAD", |agent| agent.load().unwrap_or(NONE.into())),
    field!("LEASES", leases),
    field!("NODE", node),
    column("LINK", |agent| agent.link().unwrap_or(NONE.into())),
    field!("ACCEPTED", accepted),
    field!("FAILED", failed),
    wide_if(column("SET ASIDE BY", set_aside_count), |agent| agent.set_aside_by.is_empty()),
    wide_if(column("OUTVOTED IN", outvoting_projects), |agent| agent.outvoted_in.is_empty()),
    column("SLOWDOWN", relative_latency),
    field!("RELEASE", release),
    wide(column("DISK", |agent| cell(agent.reserved_disk()))),
    wide(column("KINDS", Agent::accepted_kinds)),
    wide(column("COMMANDS", Agent::accepted_commands)),
    wide(field!("TOKEN", enrolment)),
    wide(field!("CONFIRMED", confirmed)),
    wide(field!("LEASE LIMIT", lease_limit)),
    wide(field!("SIGNED", signed)),
    wide(field!("SOFTWARE", software)),
    wide(column("SPEED", speeds)),
];

const DETAILS: &[Column<Agent>] = &[
    field!("agent", id),
    field!("host", host),
    field!("release", release),
    field!("provider", provider_name),
    with_symbol(field!("state", state)),
    column("rejected", |agent| agent.incompatibility.clone().unwrap_or_default()),
    column("drained", drain),
    wide_if(column("trust level", trust_level), Agent::hides_trust_level),
    wide_if(column("trust changed", trust_change), Agent::hides_trust_level),
    field!("class", class),
    field!("region", region),
    column("kinds", Agent::accepted_kinds),
    column("commands", Agent::accepted_commands),
    column("cpus", |agent| line(agent.reserved_cpus())),
    column("memory", |agent| line(agent.reserved_memory())),
    column("gpu", gpus),
    column("disk", |agent| line(agent.reserved_disk())),
    column("load", |agent| agent.load().unwrap_or_default()),
    column("leases", |agent| match agent.lease_limit {
        Some(limit) if !agent.hides_trust_level() => format!("{} (its trust level allows {limit})", agent.leases),
        _ => agent.leases.to_string(),
    }),
    field!("node", node),
    column("link", |agent| agent.link().unwrap_or_default()),
    column("results", results),
    column("under review", |agent| join(&agent.reviews, "\n", |review| review.to_string())),
    column("set aside by", |agent| join(&agent.set_aside_by, "\n", |by| format!("{} at {}", by.job, by.at))),
    column("outvoted", |agent| join(&agent.outvoted_in, "\n", ToString::to_string)),
    column("slowdown", relative_latency),
    wide(field!("token", enrolment)),
    wide(field!("signed", signed)),
    field!("software", software),
    wide(column("speed", speeds)),
];

const RUNNING_COLUMNS: &[Column<RunningTask>] = &[
    column("TASK", |task| format!("{}.{}", task.job, task.task)),
    field!("STATE", phase),
    column("CPU", |task| task.live.and_then(|live| live.cpus()).unwrap_or(NONE.into())),
    column("MEMORY", |task| task.live.and_then(|live| live.memory()).unwrap_or(NONE.into())),
    column("TIME", |task| task.live.map_or(NONE.into(), |live| live.time())),
];

const FAILURE_COLUMNS: &[Column<FailedAttempt>] = &[
    column("TASK", |failure| format!("{}.{}", failure.job, failure.task)),
    field!("FINISHED", attempt.finished_at),
    field!("ERROR", attempt.detail),
];

/// The rows that `forge agent show` prints in addition to [`DETAILS`] for the agent on this machine.
const STATUS: &[Column<AgentStatus>] = &[
    column("status", |status| join(&status.explanation, "", |explanation| explanation.headline.clone())),
    column("suggestions", |status| join(&status.explanation, "", crate::jobs::explain::suggestions)),
    column("earned", |status| {
        join(earnings(status), "", |provider| {
            format!("{} credits (all agents of {})", credits(&provider.earned), provider.name)
        })
    }),
    column("held", |status| {
        amount(status, |provider| &provider.held, " (with a provider key, `forge ledger earnings` says until when)")
    }),
    column("payable", |status| {
        amount(status, |provider| &provider.payable, " (request a payout with a provider key, or ask the operator)")
    }),
    column("paid", |status| amount(status, |provider| &provider.paid, "")),
    column("forfeited", |status| amount(status, |provider| &provider.forfeited, " (for a wrong result, or refunded)")),
];

/// Prints the status of the agent on this machine. Its earnings, and the explanation of what it is doing, appear in
/// tables and JSON, but not in the `csv` and `id` formats.
pub fn print_status(format: Format, status: &Body<AgentStatus>) {
    match format {
        Format::Json | Format::Ndjson => output::json(status),
        Format::Id | Format::Csv => output::object(format, &status.agent, DETAILS),
        Format::Table | Format::Wide => {
            let mut rows = output::rows(format, &status.agent, DETAILS);
            rows.extend(output::rows::<AgentStatus>(format, status, STATUS));
            output::lines(&rows);
        }
    }
}

/// Formats an agent's state, and adds that it is drained if being offline would hide that.
fn state(agent: &Agent) -> String {
    let is_drained_and_offline = agent.drain.is_some() && agent.node.is_none();
    format!("{}{}", agent.state.name(), if is_drained_and_offline { ", drained" } else { "" })
}

/// Formats since when and why an agent is drained, or nothing if it is not.
fn drain(agent: &Agent) -> String {
    join(&agent.drain, "", |drain| {
        format!("{}{}", drain.since, join(&drain.reason, "", |reason| format!(": {reason}")))
    })
}

fn trust_level(agent: &Agent) -> String {
    format!("{}{}", agent.trust_level, if agent.anchor { ", anchor" } else { "" })
}

/// Formats how much of one of an agent's resources is reserved, as a table cell. The cell shows a placeholder if the
/// agent does not have that resource.
fn cell(reserved: Reserved) -> String {
    if reserved.share().is_some() { reserved.to_string() } else { NONE.into() }
}

/// Formats a reservation for a detail view, which omits resources that the agent does not have.
fn line(reserved: Reserved) -> String {
    join(reserved.share(), "", |_| format!("{reserved} reserved"))
}

fn gpus(agent: &Agent) -> String {
    join(&agent.described_gpus(), "", |gpu| format!("{} ({gpu})", line(agent.reserved_gpus())))
}

fn trust_change(agent: &Agent) -> String {
    join(&agent.trust_level_change, "", |change| format!("{}: {}", change.since, change.text))
}

fn set_aside_count(agent: &Agent) -> String {
    if agent.set_aside_by.is_empty() { NONE.into() } else { counted(agent.set_aside_by.len() as u64, "job") }
}

fn outvoting_projects(agent: &Agent) -> String {
    let names = join(&agent.outvoted_in, ", ", |outvoted| outvoted.project_name.clone());
    if names.is_empty() { NONE.into() } else { names }
}

fn results(agent: &Agent) -> String {
    let confirmed = join(agent.confirmed, "", |count| format!(", {count} confirmed"));
    format!("{} accepted{confirmed}, {} failed", agent.accepted, agent.failed)
}

/// Formats the agent's time per shard relative to what is typical for its CPU class.
fn relative_latency(agent: &Agent) -> String {
    let slow = if agent.slow { " (slow)" } else { "" };
    agent.slowdown_percent.map_or(NONE.into(), |percent| format!("{}{slow}", slowdown(percent.into())))
}

/// Formats the speed of one CPU for each kind, relative to that kind's cost model.
fn speeds(agent: &Agent) -> String {
    join(&agent.rates, ", ", |rate| format!("{} {:.2}", rate.kind, rate.units_per_second as f64 / 1e9))
}

/// Returns the provider's earnings, unless the hub charges nobody.
fn earnings(status: &AgentStatus) -> Option<&Provider> {
    if status.agent.unlimited { None } else { status.earnings.as_ref() }
}

/// Formats part of the provider's earnings followed by `note`, or nothing if the amount is zero.
fn amount(status: &AgentStatus, part: fn(&Provider) -> &String, note: &str) -> String {
    let Some(provider) = earnings(status) else { return String::new() };
    let amount = credits(part(provider));
    if amount == "0" { String::new() } else { format!("{amount} credits{note}") }
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let client = &session.client;
    match verb {
        Verb::List { state, trust_level, slow, under_review, enrolment, limit } => {
            let slow = if slow { Some("true".into()) } else { None };
            let under_review = if under_review { Some("true".into()) } else { None };
            let enrolment = enrolment.map(|id| id.to_string());
            let filters = [
                ("state", state),
                ("trust_level", trust_level),
                ("slow", slow),
                ("under_review", under_review),
                ("enrolment", enrolment),
            ];
            session.print_list(&path("/v1/agents", &filters), limit, LIST_COLUMNS).await
        }
        Verb::Show { id: None, .. } => unreachable!("handled without a client"),
        Verb::Show { id: Some(id), .. } => {
            let id = ids::AGENT.find(client, &id).await?;
            session.print(Request::get(format!("/v1/agents/{id}")), DETAILS).await?;
            if session.global.format.is_table() { print_tasks(session, &id).await } else { Ok(0) }
        }
        Verb::Drain { id, reason, disable: false } => {
            let id = ids::AGENT.find(client, &id).await?;
            session.print(Request::post(format!("/v1/agents/{id}/drain"), &ReasonRequest { reason }), DETAILS).await
        }
        Verb::Drain { id, disable: true, .. } => {
            let id = ids::AGENT.find(client, &id).await?;
            session.print(Request::post(format!("/v1/agents/{id}/undrain"), &serde_json::json!({})), DETAILS).await
        }
        Verb::Quarantine { arguments, disable: false } => change_trust_level(session, "quarantine", arguments).await,
        Verb::Quarantine { arguments, disable: true } => change_trust_level(session, "release", arguments).await,
        Verb::Clear { id, outvoted_in } => {
            let id = ids::AGENT.find(client, &id).await?;
            let request = ClearanceRequest { project: ids::PROJECT.find(client, &outvoted_in).await? };
            session.print(Request::post(format!("/v1/agents/{id}/clear"), &request), DETAILS).await
        }
        Verb::Retire { id } => {
            confirm(session.global.yes, &format!("Retire {id}, so that it can never connect again"))?;
            let id = ids::AGENT.find(client, &id).await?;
            let code = session
                .print(Request::post(format!("/v1/agents/{id}/retire"), &serde_json::json!({})), DETAILS)
                .await?;
            output::hint(
                session.global.format,
                "the agent's earnings are kept; `forge ledger earnings` says when they become payable",
            );
            Ok(code)
        }
        Verb::Remove { arguments, dishonest, refund } => {
            confirm(session.global.yes, &format!("Remove {} from the cluster", arguments.id))?;
            let id = ids::AGENT.find(client, &arguments.id).await?;
            let request = RemovalRequest { reason: arguments.reason, dishonest: Some(dishonest), refund: Some(refund) };
            session.print(Request::post(format!("/v1/agents/{id}/remove"), &request), DETAILS).await
        }
        Verb::Settle { id, payer, refund } => {
            let id = ids::AGENT.find(client, &id).await?;
            let request = SettlementRequest { project: ids::PROJECT.find(client, &payer).await?, refund };
            session.print(Request::post(format!("/v1/agents/{id}/settle"), &request), DETAILS).await
        }
    }
}

/// Prints an agent's running tasks and recent failures, unless the key may not read jobs or asks about the past.
async fn print_tasks(session: &Session, id: &str) -> CommandResult {
    let tasks: AgentTasks = match session.client.get(&format!("/v1/agents/{id}/tasks")).await {
        Ok(tasks) => tasks,
        Err(forge_client::Error::Problem(problem))
            if matches!(problem.code, Code::Forbidden | Code::PointInTimeUnsupported) =>
        {
            return Ok(0);
        }
        Err(error) => return Err(error.into()),
    };
    if !tasks.running.is_empty() {
        output::out("\nRunning tasks\n");
        output::list::<RunningTask>(session.global.format, &tasks, &tasks.running, RUNNING_COLUMNS);
    }
    if !tasks.failures.is_empty() {
        output::out("\nRecent failures\n");
        output::list::<FailedAttempt>(session.global.format, &tasks, &tasks.failures, FAILURE_COLUMNS);
    }
    Ok(0)
}

async fn change_trust_level(session: &Session, action: &str, arguments: TrustLevelArguments) -> CommandResult {
    let id = ids::AGENT.find(&session.client, &arguments.id).await?;
    let request = JustificationRequest { reason: arguments.reason };
    session.print(Request::post(format!("/v1/agents/{id}/{action}"), &request), DETAILS).await
}

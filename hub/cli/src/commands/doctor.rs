//! `forge doctor`: runs once the checks with which an agent examines its machine, tests the connection to the hub, and
//! prints the findings.

use crate::arguments::global::Global;
use crate::local::agent;
use crate::session::Session;
use crate::session::contexts::{self, Contexts};
use crate::terminal::fail::{CommandResult, Failure, OTHER, UNAVAILABLE};
use crate::terminal::output::{self, Column, Format, column};
use clap::Args;
use clap::builder::Resettable;
use forge_agent::machine::{Finding, Level};
use forge_agent::monitor::{Check, Monitor, Subject, network};
use forge_agent::{DataDir, Fleet, PreferredHub, StoreError, Stored, location};
use forge_api::agent::{AgentStatus, TrustLevel};
use forge_api::readable::{counted, shell_word};
use forge_protocol::{Token, TokenKind};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

pub const HELP: &str = "Examples:
  forge doctor                                this machine, its agents and the current context
  FORGE_AGENT_TOKEN=fa_… forge doctor         before a machine joins; the token is not used up
  forge doctor --data DIR --volume ref=/lab   an enrolled agent, with its own flags

Run it as the user who runs the agent. It changes nothing, and is safe while an agent is running.
Exit codes: 0 no errors, 1 an error on this machine, 8 errors only in the connection to the hub.";

#[derive(Args)]
#[group(skip)]
#[command(mut_args = |argument| argument.requires(Resettable::Reset))]
#[command(mut_arg("allow_project", |argument| argument.default_value("default")))]
pub struct Options {
    #[command(flatten, next_help_heading = "Options of `forge agent run` to check")]
    agent: super::agent::Options,
}

const COLUMNS: &[Column<Check>] = &[
    column("SUBJECT", |check| output::text(&check.subject)),
    column("LEVEL", |check| output::text(&check.finding.level)),
    column("SUMMARY", |check| check.finding.summary.clone()),
    column("REMEDY", |check| check.finding.remedy.clone().unwrap_or_default()),
];

/// Checks this machine and its connection to the hub, and prints the findings.
pub fn run(global: &Global, Options { agent: options }: Options) -> CommandResult {
    let data = options.data.clone();
    let token = options.lifecycle.options(data.as_deref())?.token;
    if token.as_ref().is_some_and(|token| token.kind != TokenKind::Agent) {
        return Err(Failure::usage(forge_agent::EnrolError::NodeToken.to_string()));
    }
    let default_root = || {
        if options.ephemeral || location::is_batch_allocation() {
            location::scratch_root().join("forge-agent")
        } else {
            agent::state_root()
        }
    };
    let folder = data.clone().unwrap_or_else(default_root);
    let mut config = super::agent::configure(options, &folder)?;
    let hub = config.hub.clone();
    config.policy.skips_container_cleanup = true;
    let mut monitor = Monitor::new(config, &forge_agent::machine::temp_dir());

    let runtime = tokio::runtime::Runtime::new().map_err(anyhow::Error::from)?;
    let connectivity = check_connectivity(global, data.as_deref(), token, hub.as_ref());
    let (mut checks, connectivity) = runtime.block_on(futures::future::join(monitor.run_once(), connectivity));
    // A DNS lookup that hangs must not hold up the exit.
    runtime.shutdown_background();
    if connectivity.is_empty() {
        let remedy = "set FORGE_AGENT_TOKEN, pass --data with an agent's data directory, or run `forge join`";
        checks
            .push(about_network(Finding::note("the connection was not checked, because no hub is configured", remedy)));
    }
    checks.extend(connectivity);
    if checks.iter().all(|check| check.subject != Subject::Clock) {
        let finding = Finding::note(
            "this machine's clock was not checked, because no hub has reported its time",
            "run this again once a hub is reachable",
        );
        checks.push(Check { subject: Subject::Clock, finding });
    }
    checks.sort_by_key(|check| check.subject);
    // Drop duplicate findings, which arise when several agents have the same hub.
    let mut seen = BTreeSet::new();
    checks.retain(|check| seen.insert(check.clone()));
    print(global.format, &checks);
    Ok(exit_code(&checks))
}

/// Returns the exit code for the findings. An error on this machine has the lower code, and so outranks a network
/// error.
fn exit_code(checks: &[Check]) -> u8 {
    let errors = checks.iter().filter(|check| check.finding.level == Level::Error);
    errors.map(|check| if check.subject == Subject::Network { UNAVAILABLE } else { OTHER }).min().unwrap_or(0)
}

fn about_network(finding: Finding) -> Check {
    Check { subject: Subject::Network, finding }
}

/// Checks the connection to the enrolled agent's hub, or else the token's hub, or else every hub that this user has.
async fn check_connectivity(
    global: &Global,
    data: Option<&Path>,
    token: Option<Token>,
    hub: Option<&PreferredHub>,
) -> Vec<Check> {
    let unusable =
        |summary: String, remedy| vec![Check { subject: Subject::Scratch, finding: Finding::error(summary, remedy) }];
    match (data.map(|data| (data, Stored::load(data))), token) {
        (Some((data, Ok(stored))), Some(token)) if !stored.is_of_cluster(&token) => unusable(
            format!("{} belongs to another cluster than the token", data.display()),
            "choose another data directory",
        ),
        (Some((data, Ok(stored))), _) => check_as_enrolled(data, stored, hub).await,
        (None | Some((_, Err(StoreError::NotEnrolled { .. }))), Some(token)) => {
            network::as_agent(token.hubs, hub).await
        }
        (Some((data, Err(StoreError::NotEnrolled { .. }))), None) => {
            let summary =
                format!("the connection was not checked, because no agent has enrolled in {}", data.display());
            vec![about_network(Finding::warning(summary, "check the path, or set FORGE_AGENT_TOKEN"))]
        }
        (Some((_, Err(error))), _) => unusable(
            format!("{:#}", anyhow::Error::from(error)),
            "run this as the agent's user; if the file is damaged, delete it and enrol the agent again",
        ),
        (None, None) => {
            let mut checks = check_as_client(global).await.unwrap_or_else(|failure| vec![failed(&failure)]);
            for data in DataDir::enrolled(&agent::state_root()) {
                if let Ok(stored) = Stored::load(&data) {
                    checks.extend(check_as_enrolled(&data, stored, hub).await);
                }
            }
            checks
        }
    }
}

/// Checks that an enrolled agent can reach its hub, and that the hub still accepts it.
async fn check_as_enrolled(data: &Path, stored: Stored, hub: Option<&PreferredHub>) -> Vec<Check> {
    let (checks, acceptance) = futures::future::join(network::as_agent(stored.hubs, hub), enrolment(data)).await;
    checks.into_iter().chain(acceptance.map(about_network)).collect()
}

/// Asks the hub whether it still accepts the agent. Returns `None` if it is unreachable, which other findings explain.
async fn enrolment(data: &Path) -> Option<Finding> {
    let status = match Fleet::default().status(data).await {
        Err(forge_agent::StatusError::Unreachable(_)) => return None,
        status => status.map_err(anyhow::Error::from).and_then(|text| Ok(serde_json::from_str::<AgentStatus>(&text)?)),
    };
    Some(match status.map(|status| status.agent) {
        Ok(agent) if agent.trust_level == TrustLevel::Removed => Finding::error(
            format!("the hub has removed agent {}", agent.id),
            format!("run `forge agent show --data {}` to see why", shell_word(&data.to_string_lossy())),
        ),
        Ok(agent) => Finding::ok(format!("the hub knows agent {}, which is {}", agent.id, agent.state.name())),
        Err(error) => Finding::error(
            format!("{error:#}"),
            "if the hub does not know the agent, run it with a token to enrol it again",
        ),
    })
}

/// Checks the current context's hub, API key and clock. Returns no checks if no hub is configured.
async fn check_as_client(global: &Global) -> Result<Vec<Check>, Failure> {
    if global.url.is_empty() && global.context.is_none() && global.key.is_none() && Contexts::load()?.current.is_none()
    {
        return Ok(Vec::new());
    }
    let (_, context) = contexts::resolve(global)?;
    let client = Session::new(&context, global.clone())?.client;
    let reached = match client.list::<Value>("/v1/jobs", 1).await.map_err(Failure::from) {
        // `Forbidden` is not a failure: it shows that the hub has recognised the key.
        Err(failure) if failure.code() != forge_api::Code::Forbidden.name() => failed(&failure),
        _ => about_network(Finding::ok(format!("{} responds, and accepts the API key", client.current_node()))),
    };
    Ok([reached].into_iter().chain(network::clock(&client.current_url("")).await).collect())
}

/// Turns a failed request into a finding about the network.
fn failed(failure: &Failure) -> Check {
    let remedy = match failure.fixes() {
        [] => "check the URL and the key with `forge context list`".into(),
        fixes => fixes.join("; "),
    };
    about_network(Finding::error(failure.detail(), remedy))
}

fn print(format: Format, checks: &[Check]) {
    let count = |level| checks.iter().filter(|check| check.finding.level == level).count() as u64;
    if !format.is_table() {
        return output::list(format, &json!({"ok": count(Level::Error) == 0, "findings": checks}), checks, COLUMNS);
    }
    let mut text = String::new();
    for group in checks.chunk_by(|a, b| a.subject == b.subject) {
        let mut subject: &str = group[0].subject.into();
        for Finding { level, summary, remedy } in group.iter().map(|check| &check.finding) {
            text += &format!("{subject:<11}{:<9}{}\n", output::text(level), output::escaped_line(summary));
            if let Some(remedy) = remedy {
                text += &format!("{:20}help: {remedy}\n", "");
            }
            // Only the first line of a group names its subject.
            subject = "";
        }
    }
    output::out(&format!(
        "{text}\n{}, {}\n",
        counted(count(Level::Error), "error"),
        counted(count(Level::Warning), "warning")
    ));
}

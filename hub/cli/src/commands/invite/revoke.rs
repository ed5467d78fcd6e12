//! `forge invite revoke`

use super::node::{self, JOIN_TOKENS};
use super::tokens::TOKENS;
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output;
use crate::terminal::prompt::{confirm, some_of};
use forge_api::agent::Agent;
use forge_api::requests::JustificationRequest;
use forge_client::{Body, Client, Request};
use futures::{StreamExt, TryStreamExt};

const CONCURRENT_REMOVALS_MAX: usize = 32;

#[derive(clap::Args)]
pub struct Options {
    /// ID from `forge invite list`; for a person's invitation, use `forge key revoke`
    id: u64,
    /// Also remove the agents that have enrolled with the token; their tasks start again elsewhere
    #[arg(long)]
    with_agents: bool,
    /// Only show what would be revoked and removed
    #[arg(long)]
    dry_run: bool,
}

/// Revokes a token for agents or for a node.
pub async fn run(session: &Session, Options { id, with_agents, dry_run }: Options) -> CommandResult {
    let client = &session.client;
    if node::is_join_token(session, id).await? {
        if dry_run {
            output::err(&format!("Revoking token {id} keeps a node from joining with it"));
            return Ok(0);
        }
        confirm(session.global.yes, &format!("Revoke join token {id}"))?;
        session.print(Request::delete(format!("/v1/cluster/tokens/{id}")), JOIN_TOKENS).await?;
        output::note(session.global.format, "This token is revoked, so no node can join with it.");
        return Ok(0);
    }
    let agents = agents_of(client, id).await?;
    if with_agents {
        output::err(&format!("Revoking token {id} removes {}", describe(&agents)));
    } else if !agents.is_empty() {
        output::warn(&format!("without `--with-agents`, tasks still go to the token's {}", describe(&agents)));
    }
    if dry_run {
        return Ok(0);
    }
    confirm(session.global.yes, &format!("Revoke enrolment token {id}"))?;
    session.print(Request::delete(format!("/v1/agents/enrolments/{id}")), TOKENS).await?;
    if with_agents {
        // List the token's agents again, because more may have enrolled since the first listing. Now that the token is
        // revoked, this list is complete.
        let agents = agents_of(client, id).await?;
        let request = JustificationRequest { reason: format!("enrolment token {id} was revoked") };
        let removals =
            agents.iter().map(|agent| client.send(Request::post(format!("/v1/agents/{}/remove", agent.id), &request)));
        let removed =
            futures::stream::iter(removals).buffer_unordered(CONCURRENT_REMOVALS_MAX).map_ok(drop).try_collect::<()>();
        removed.await.map_err(|error| {
            Failure::from(error).with_fix("the token is revoked; repeat the command to remove its agents")
        })?;
        output::note(session.global.format, &format!("removed {}", describe(&agents)));
        if !agents.is_empty() {
            output::warn(
                "the removed agents' earlier results are kept; do not load Python results from a machine that you \
                 distrust",
            );
        }
    }
    Ok(0)
}

/// Returns the agents that have enrolled with a token, and have not been removed.
async fn agents_of(client: &Client, token: u64) -> Result<Vec<Body<Agent>>, Failure> {
    let path = format!("/v1/agents?enrolment={token}&trust_level=probation,trusted,quarantined");
    Ok(client.list(&path, usize::MAX).await?.data)
}

fn describe(agents: &[Body<Agent>]) -> String {
    let name = |agent: &Body<Agent>| format!("{} {}", agent.id, agent.host).trim_end().to_owned();
    some_of(&Vec::from_iter(agents.iter().map(name)), "agent")
}

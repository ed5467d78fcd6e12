//! `forge cluster set` and `forge cluster status --settings`.

use super::deletion::{confirm_retention, or_none};
use crate::session::Session;
use crate::terminal::fail::{AUTH, CommandResult, Failure};
use crate::terminal::output::{self, Column, column, field};
use forge_api::cluster::Leadership;
use forge_api::fields::suggestion;
use forge_api::requests::TransferRequest;
use forge_api::retention::{Retention, RetentionRequest};
use forge_api::scheduling::{Scheduling, SchedulingRequest};
use forge_api::verification::{Setting, Settings};
use forge_client::{Body, Request};
use forge_event::VerificationSetting;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the hub may take to transfer leadership.
const TRANSFER_WAIT: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
#[group(required = true, multiple = true)]
#[command(after_help = "Examples:
  forge cluster set --retention 365d
  forge cluster set --preempt-after 10m
  forge cluster set --verification standard_percent=15 trusted_after=default
  forge cluster set --leader n2

`forge cluster status --settings` shows the current values.")]
pub struct Changes {
    /// Delete every project's finished jobs and unused uploads after this long, e.g. 365d, or `none`
    #[arg(long, value_name = "DURATION")]
    retention: Option<String>,
    /// How long a finished job stays in memory before it moves to disk, where it remains readable
    #[arg(long, value_name = "DURATION")]
    retire_after: Option<String>,
    /// Preempt tasks for a user who has waited this long below their fair share, e.g. 10m, or `never`
    ///
    /// The hub then stops tasks of users who have more than their share. Those tasks return to the queue.
    #[arg(long, value_name = "DURATION")]
    preempt_after: Option<String>,
    /// Verification settings to change; they take effect immediately, including for running jobs
    #[arg(long, value_name = "NAME=VALUE", num_args = 1.., value_parser = setting)]
    verification: Vec<(String, Option<u32>)>,
    /// Transfer leadership to this node, e.g. n2
    #[arg(long, value_name = "NODE")]
    leader: Option<String>,
}

/// Parses `NAME=VALUE`. The value `default` is returned as `None`.
fn setting(word: &str) -> Result<(String, Option<u32>), String> {
    let (name, value) = word.split_once('=').ok_or("expected NAME=VALUE, such as standard_percent=15")?;
    let names = VerificationSetting::ALL.map(VerificationSetting::name);
    if !names.contains(&name) {
        return Err(format!("unknown setting `{name}`; {}", suggestion(name, &names)));
    }
    if value == "default" {
        return Ok((name.into(), None));
    }
    let number = value.trim_end_matches('%').parse().map_err(|_| "expected an integer or `default`")?;
    Ok((name.into(), Some(number)))
}

const SETTINGS: &[Column<Setting>] =
    &[field!("NAME", name), field!("VALUE", value), field!("DEFAULT", default), field!("DESCRIPTION", meaning)];

const RETENTION: &[Column<Retention>] =
    &[column("retention", |retention| or_none(&retention.period)), field!("retire after", retire_after)];

const SCHEDULING: &[Column<Scheduling>] =
    &[column("preempt after", |scheduling| scheduling.preempt_after.clone().unwrap_or("never".into()))];

/// Prints the retention, scheduling and verification settings.
pub async fn show(session: &Session) -> CommandResult {
    let format = session.global.format;
    let response = session.client.json::<Body<Retention>>(Request::get("/v1/cluster/retention")).await;
    let retention = match response.map_err(Failure::from) {
        // Some API keys may read the verification settings but not the retention. They get the part that they may read.
        Err(failure) if failure.exit == AUTH => None,
        response => Some(response?),
    };
    // Reading the scheduling settings needs the same permission as the retention.
    let scheduling = match session
        .client
        .json::<Body<Scheduling>>(Request::get("/v1/cluster/scheduling"))
        .await
        .map_err(Failure::from)
    {
        Err(failure) if failure.exit == AUTH => None,
        response => Some(response?),
    };
    let verification: Body<Settings> = session.client.json(Request::get("/v1/verification")).await?;
    if format.is_json() {
        output::json(&json!({"retention": retention, "scheduling": scheduling, "verification": verification.data}));
        return Ok(0);
    }
    if format.is_table()
        && let Some(retention) = retention
    {
        let mut rows = output::rows::<Retention>(format, &retention, RETENTION);
        if let Some(scheduling) = scheduling {
            rows.extend(output::rows::<Scheduling>(format, &scheduling, SCHEDULING));
        }
        output::lines(&rows);
        output::out("\n");
    }
    output::list(format, &verification, &verification.data, SETTINGS);
    Ok(0)
}

/// Applies the changes one after another, and prints the outcome of each.
pub async fn set(session: &Session, changes: Changes) -> CommandResult {
    let Changes { retention, retire_after, preempt_after, verification, leader } = changes;
    // `None` leaves the period unchanged, and `Some(None)` removes it.
    let period = retention.map(|period| if period == "none" { None } else { Some(period) });
    if let Some(Some(period)) = &period {
        confirm_retention(session.global.yes, "every project", period)?;
    }
    if period.is_some() || retire_after.is_some() {
        let request = Request::patch("/v1/cluster/retention", &RetentionRequest { retire_after, period });
        session.print(request, RETENTION).await?;
    }
    if let Some(after) = preempt_after {
        let preempt_after = if after == "never" { None } else { Some(after) };
        session.print(Request::put("/v1/cluster/scheduling", &SchedulingRequest { preempt_after }), SCHEDULING).await?;
    }
    if !verification.is_empty() {
        let request = Request::patch("/v1/verification", &BTreeMap::from_iter(verification));
        let settings: Body<Settings> = session.client.json(request).await?;
        output::list(session.global.format, &settings, &settings.data, SETTINGS);
    }
    if let Some(node) = leader {
        let request = Request::post("/v1/cluster/leader/transfer", &TransferRequest { node });
        session.print::<Leadership>(Request { wait: TRANSFER_WAIT, ..request }, &[field!("leader", leader)]).await?;
    }
    Ok(0)
}

//! `forge job …`

pub use super::change::Changes;
pub use super::submit::Submit;

use super::job_filters::Filters;
use super::{CommandResult, Session, blob, change, confirm, is_interactive, job_lines, logs, plan, plot, trace};
use crate::client::{Request, path};
use crate::fail::{Failure, NOT_FOUND, exit_of_state};
use crate::output::{self, Format, column, fields, text, wide};
use crate::{ids, joint_wait, results, watch};
use anyhow::Context as _;
use clap::{Args, Subcommand};
use forge_api::readable::counted;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Subcommand)]
pub enum Verb {
    /// Show how a job would be split and what it would cost, without submitting it
    Plan(Submit),
    /// Submit a job
    Submit(Submit),
    /// List jobs, newest first
    List(List),
    /// Show a job
    Show(IdArgument),
    /// Follow a job until it ends; Ctrl-C stops following, not the job
    Watch(IdArgument),
    /// Wait until jobs end (exit code 0: all succeeded, 3: one failed, 4: one was cancelled, 124: timeout)
    #[command(after_help = "Examples:
  forge job wait last --timeout 90s
  forge job wait j47 j52 j60
  forge job wait --label run=7 -o csv > results.csv")]
    Wait {
        /// j1842, `last`, or the beginning of a name; repeatable
        #[arg(required_unless_present_any = ["name", "labels", "kind", "state", "since", "until", "search"])]
        ids: Vec<String>,
        #[command(flatten)]
        filters: Filters,
        /// Stop waiting after this time, e.g. 90s
        #[arg(long, value_parser = humantime::parse_duration)]
        timeout: Option<Duration>,
    },
    /// Show the result; `-o json` prints its exact bytes
    #[command(
        after_help = "Examples:\n  forge job result j1842 --save out    writes out/j1842.json and a file for each blob of the result, e.g. out/C"
    )]
    Result {
        id: String,
        /// Save the result and its blobs in this folder
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Draw the result as SVG: a histogram, a loss curve, maps or a matrix
    #[command(after_help = "Examples:\n  forge job plot last values.svg")]
    Plot { id: String, file: PathBuf },
    /// List a job's events
    Events {
        id: String,
        /// Event types; may end with `*`
        #[arg(long)]
        r#type: Option<String>,
        /// Wait for further events until the job ends
        #[arg(long)]
        follow: bool,
    },
    /// Show the error output of failed attempts
    #[command(
        after_help = "Examples:\n  forge job logs last        all failed attempts, oldest first\n  forge job logs j1842.17    failed attempts of one shard\n  forge job logs j1842.17.2  output of one attempt"
    )]
    Logs {
        /// A job, a shard or an attempt
        id: String,
    },
    /// Print a job as an OpenTelemetry trace, or send it to a collector
    #[command(after_help = "Examples:
  forge job trace last > trace.json
  forge job trace last --to http://localhost:4318
  forge job trace --to http://localhost:4318       each job of the project that ends from now on, until Ctrl-C")]
    Trace {
        #[arg(required_unless_present = "to")]
        id: Option<String>,
        /// Collector that takes the OpenTelemetry protocol over HTTP
        #[arg(long, value_name = "URL")]
        to: Option<String>,
    },
    /// List a job's shards
    Shards {
        id: String,
        #[arg(long)]
        state: Option<String>,
        #[arg(long, default_value_t = 50)]
        limit: usize,
    },
    /// Explain why a job or shard waits
    Explain(IdArgument),
    /// Cancel a job
    Cancel {
        id: String,
        #[arg(long)]
        reason: Option<String>,
    },
    /// Change the name, labels, priority or limits of a job that has not ended
    #[command(
        after_help = "Examples:\n  forge job set last --priority 9\n  forge job set j1842 --deadline 4h --label team=ocean"
    )]
    Set {
        id: String,
        #[command(flatten)]
        changes: Changes,
    },
    /// Start no further shards of a job; the running ones are finished
    Pause {
        id: String,
        #[arg(long)]
        reason: Option<String>,
    },
    /// Resume a paused job
    Resume { id: String },
    /// Submit a failed, cancelled or recalled job again, as a new one
    #[command(after_help = "Examples:\n  forge job retry last --wait\n  forge job retry j1842 --deadline 4h")]
    Retry {
        id: String,
        #[command(flatten)]
        changes: Changes,
        /// Wait until the new job ends
        #[arg(long)]
        wait: bool,
    },
    /// Count jobs by state and kind, and add up their cost
    Summary(Filters),
}

#[derive(Args)]
#[command(after_help = "Examples:
  forge job list --state running
  forge job list --since yesterday --until today
  forge job list --label team=ocean --since 2d
  forge job list --name strike --all -o csv > results.csv")]
pub struct List {
    #[command(flatten)]
    filters: Filters,
    #[arg(long, default_value_t = 50)]
    limit: usize,
    /// List all jobs
    #[arg(long)]
    all: bool,
}

#[derive(Args)]
pub struct IdArgument {
    /// j1842, `last`, or the beginning of a name
    pub id: String,
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Plan(request) => plan::run(session, request).await,
        Verb::Submit(request) => submit(session, request).await,
        Verb::List(List { filters, limit, all }) => list(session, &filters, if all { usize::MAX } else { limit }).await,
        Verb::Show(argument) => show(session, &argument.id).await,
        Verb::Watch(argument) => watch(session, &argument.id).await,
        Verb::Wait { ids, filters, timeout } => {
            session.client.set_time_limit(timeout);
            wait(session, &ids, &filters).await
        }
        Verb::Result { id, save } => result(session, &id, save).await,
        Verb::Plot { id, file } => plot::run(session, &id, &file).await,
        Verb::Events { id, r#type, follow } => events(session, &id, r#type, follow).await,
        Verb::Logs { id } => logs::run(session, &id).await,
        Verb::Trace { id, to } => match (id, to) {
            (Some(id), to) => trace::run(session, &id, to.as_deref()).await,
            (None, to) => trace::follow(session, &to.unwrap_or_default()).await,
        },
        Verb::Shards { id, state, limit } => shards(session, &id, state, limit).await,
        Verb::Explain(argument) => explain(session, &argument.id).await,
        Verb::Cancel { id, reason } => cancel(session, &id, reason).await,
        Verb::Set { id, changes } => change::set(session, &id, &changes).await,
        Verb::Pause { id, reason } => change::set_paused(session, &id, "pause", reason).await,
        Verb::Resume { id } => change::set_paused(session, &id, "resume", None).await,
        Verb::Retry { id, changes, wait } => change::retry(session, &id, &changes, wait).await,
        Verb::Summary(filters) => {
            let path = path("/v1/jobs/summary", &filters.parameters()?);
            let body = session.client.json(Request::get(path)).await?;
            let fields = [
                fields("total"),
                column("by state", |s| counts(&s["by_state"])),
                column("by kind", |s| counts(&s["by_kind"])),
                column("cost", |s| format!("{} credits", forge_api::readable::credits(&text(&s["credits_spent"])))),
            ];
            output::object(session.global.output, &body, &fields);
            Ok(0)
        }
    }
}

/// `3 failed, 10 succeeded`.
fn counts(counts: &Value) -> String {
    let counts = counts.as_object().into_iter().flatten();
    counts.map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
}

pub async fn submit(session: &Session, request: Submit) -> CommandResult {
    let format = session.global.output;
    session.client.set_time_limit(request.timeout.filter(|_| request.wait));
    let body = request.upload(session).await?;
    let job = session.client.json(Request::post("/v1/jobs", body)).await;
    // With `-o json`, programs get the hub's own words.
    let job = job.map_err(|failure| match request.spec.is_none() && !format.is_json() {
        true => failure.for_arguments(),
        false => failure,
    })?;
    let id = job["id"].as_str().unwrap_or_default().to_string();
    if !request.wait {
        print(format, &job);
        output::hint(format, &format!("follow it: forge watch {id}"));
        return Ok(0);
    }
    output::hint(format, &format!("{id} accepted at log {}", text(&job["created_index"])));
    let (mut job, code) = watch::until_end(session, &id).await?;
    let shows_result = code == Some(0) && matches!(format, Format::Table | Format::Wide);
    if shows_result {
        // The whole result follows.
        job["result"]["summary"] = Value::Null;
        job["result"]["digest"] = Value::Null;
    }
    print(format, &job);
    if shows_result {
        output::out("\n");
        print_result(session, &id).await?;
    }
    code.ok_or_else(|| watch::timed_out(&id))
}

async fn list(session: &Session, filters: &Filters, limit: usize) -> CommandResult {
    let page = session.client.pages("/v1/jobs", &filters.parameters()?, limit).await?;
    job_lines::print_list(session.global.output, &page, session.client.moment());
    if page["next_page_token"].is_string() {
        output::hint(session.global.output, "older jobs are not shown (use --all)");
    }
    Ok(0)
}

/// Waits for the jobs that the command names, and for those that the filters find.
async fn wait(session: &Session, names: &[String], filters: &Filters) -> CommandResult {
    let filters = filters.parameters()?;
    if let ([name], true) = (names, filters.is_empty()) {
        let id = ids::JOB.find(&session.client, name).await?;
        return watch::wait(session, &id).await;
    }
    let mut jobs = Vec::new();
    for name in names {
        let id = ids::JOB.find(&session.client, name).await?;
        jobs.push(session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?);
    }
    if !filters.is_empty() {
        let mut found = session.client.pages("/v1/jobs", &filters, usize::MAX).await?;
        let found = found["data"].as_array_mut().map(std::mem::take).unwrap_or_default();
        let named: Vec<Value> = jobs.iter().map(|job: &Value| job["id"].clone()).collect();
        jobs.extend(found.into_iter().rev().filter(|job| !named.contains(&job["id"])));
    }
    if jobs.is_empty() {
        return Err(Failure::new(NOT_FOUND, "not-found", "no job fits these filters"));
    }
    joint_wait::wait(session, jobs).await
}

async fn show(session: &Session, id: &str) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    let job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    job_lines::print(session.global.output, &job, session.client.moment());
    Ok(0)
}

/// Prints a job as it is now.
pub fn print(format: Format, job: &Value) {
    job_lines::print(format, job, crate::moment::now());
}

pub async fn watch(session: &Session, id: &str) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    watch::watch(session, &id).await
}

async fn result(session: &Session, id: &str, save: Option<PathBuf>) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    if let Some(folder) = save {
        let response = session.client.send(Request::get(format!("/v1/jobs/{id}/result"))).await?;
        let (file, blobs) = (folder.join(format!("{id}.json")), results::blobs(&response.json()?));
        for blob in &blobs {
            let saved = folder.join(&blob.name);
            if saved.exists() && blob::hash(&saved)? != blob.digest {
                let other = format!("{} exists, with other contents", saved.display());
                return Err(Failure::usage(other).with_fix("name another folder"));
            }
        }
        let write = std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&file, &response.bytes));
        write.with_context(|| format!("writing {}", file.display()))?;
        output::out(&format!("{}\n", file.display()));
        for blob in blobs {
            let file = folder.join(blob.name);
            session.client.get_blob(&blob.digest, &file).await?;
            output::out(&format!("{}\n", file.display()));
        }
        return Ok(0);
    }
    match session.global.output {
        Format::Json | Format::Ndjson => {
            let response = session.client.send(Request::get(format!("/v1/jobs/{id}/result"))).await?;
            output::raw(&response.bytes);
            output::raw(b"\n");
        }
        Format::Id => {
            let response = session.client.send(Request::get(format!("/v1/jobs/{id}/result"))).await?;
            output::out(&format!("{}\n", response.header("forge-result-digest").unwrap_or_default()));
        }
        // The numbers that stand for the result.
        Format::Csv => return show(session, &id).await,
        Format::Table | Format::Wide => print_result(session, &id).await?,
    }
    Ok(0)
}

/// Prints a result with one field on each line.
async fn print_result(session: &Session, id: &str) -> Result<(), Failure> {
    let response = session.client.send(Request::get(format!("/v1/jobs/{id}/result"))).await?;
    let document = response.json()?;
    let mut lines = match session.global.output {
        Format::Wide => results::all_fields(&document),
        _ => results::describe(&document),
    };
    lines.push(("digest".into(), response.header("forge-result-digest").unwrap_or_default().into()));
    output::lines(&lines);
    if !results::blobs(&document).is_empty() {
        output::hint(session.global.output, &format!("save the files: forge job result {id} --save DIR"));
    }
    Ok(())
}

async fn events(session: &Session, id: &str, types: Option<String>, follow: bool) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    if follow {
        let path = path(&format!("/v1/jobs/{id}/events"), &[("type", types), ("until", Some("terminal".into()))]);
        return watch::events(session, &path, &mut |event| {
            output::out(&watch::event_line(session.global.output, event))
        })
        .await;
    }
    let page = session.client.pages(&format!("/v1/jobs/{id}/events"), &[("type", types)], usize::MAX).await?;
    output::list(session.global.output, &page, watch::EVENT_COLUMNS);
    Ok(0)
}

async fn shards(session: &Session, id: &str, wanted: Option<String>, limit: usize) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    let page = session.client.pages(&format!("/v1/jobs/{id}/shards"), &[("state", wanted)], limit).await?;
    let columns = [
        fields("ID STATE AGENT"),
        column("ATTEMPTS", |s| s["attempts"].as_array().map_or(0, Vec::len).to_string()),
        column("FAILED", |s| text(&s["failed_attempts"])),
        wide("SINCE", |s| {
            let last = s["attempts"].as_array().and_then(|a| a.last());
            last.map_or_else(|| "—".into(), |a| text(&a["started"]))
        }),
    ];
    output::list(session.global.output, &page, &columns);
    if page["next_page_token"].is_string() {
        output::hint(session.global.output, "more shards are not shown (use --limit)");
    }
    Ok(0)
}

pub async fn explain(session: &Session, id: &str) -> CommandResult {
    let path = match id.parse::<forge_event::AgentId>() {
        Ok(agent) => format!("/v1/agents/{agent}/explain"),
        Err(_) => {
            let id = ids::job_or_shard(&session.client, id).await?;
            let noun = if id.contains('.') { "shards" } else { "jobs" };
            format!("/v1/{noun}/{id}/explain")
        }
    };
    let body = session.client.json(Request::get(path)).await?;
    let fields = [
        fields("subject"),
        column("state", |e| text(&e["state"])),
        fields("headline"),
        wide("decisive", |e| text(&e["reason"])),
        column("cost", |e| match (&e["cost"]["charged"], &e["cost"]["max"]) {
            (_, Value::Null) => String::new(),
            (charged, at_most) if charged == at_most => format!("{} credits", text(charged)),
            (Value::Null, at_most) => format!("{} credits", text(at_most)),
            (charged, at_most) => format!("{} credits so far, at most {}", text(charged), text(at_most)),
        }),
        column("last failure", |e| match &e["last_failure"] {
            Value::Null => String::new(),
            last => format!("{}: {}", text(&last["attempt"]), text(&last["log"])),
        }),
        // Agents for a job, or jobs for an agent: how many are left after each condition.
        column("considered", |e| {
            let step = |s: &Value| format!("{} {}", text(&s["remaining"]), text(&s["filter"]));
            e["funnel"].as_array().into_iter().flatten().map(step).collect::<Vec<_>>().join(" → ")
        }),
        column("would help", |e| {
            let help = e["suggestions"].as_array().into_iter().flatten();
            help.map(|h| match (h["command"].as_str(), h["additional_agents"].as_u64()) {
                (Some(command), _) => format!("{}: {command}", text(&h["change"])),
                (None, Some(more)) => format!("{}: {} could do it", text(&h["change"]), counted(more, "more agent")),
                (None, None) => text(&h["change"]),
            })
            .collect::<Vec<_>>()
            .join(" · ")
        }),
    ];
    output::object(session.global.output, &body, &fields);
    Ok(0)
}

async fn cancel(session: &Session, id: &str, reason: Option<String>) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    if is_interactive(session.global.yes) {
        let job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
        let name = job["name"].as_str().map_or_else(String::new, |name| format!(" \"{name}\""));
        confirm(false, &format!("Cancel {id}{name} ({}, {})", text(&job["kind"]), text(&job["state"])))?;
    }
    let body = reason.map_or_else(|| json!({}), |reason| json!({"reason": reason}));
    let job = session.client.json(Request::post(format!("/v1/jobs/{id}/cancel"), body)).await?;
    print(session.global.output, &job);
    Ok(0)
}

/// The exit code for a job; `None` if it has not ended.
pub fn exit_of(job: &Value) -> Option<u8> {
    exit_of_state(job["state"].as_str().unwrap_or_default())
}

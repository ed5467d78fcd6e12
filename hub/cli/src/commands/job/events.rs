//! `forge job events`: a job's history, as a list or as a trace.

use super::trace;
use crate::jobs::watch;
use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use clap::Args;
use forge_api::job::Job;
use forge_client::{Request, path};

#[derive(Args)]
#[command(after_help = "Examples:
  forge job events last --follow
  forge job events last --trace > trace.json
  forge job events last --trace-to http://localhost:4318
  forge job events --trace-to http://localhost:4318    every job as it finishes, until Ctrl-C")]
pub struct Events {
    /// Job ID, name, or `last`
    #[arg(required_unless_present = "trace_to")]
    id: Option<String>,
    /// Filter by event type (comma-separated); a trailing `*` matches any suffix
    #[arg(long, conflicts_with_all = ["trace", "trace_to"])]
    r#type: Option<String>,
    /// Keep printing new events until the job finishes
    #[arg(short, long, conflicts_with_all = ["trace", "trace_to"])]
    follow: bool,
    /// Print the job as an OpenTelemetry trace
    #[arg(long, conflicts_with = "trace_to")]
    trace: bool,
    /// Send the job's trace to this OTLP/HTTP collector
    #[arg(long, value_name = "URL")]
    trace_to: Option<String>,
}

/// Prints a job's events, or exports traces if the options ask for them.
pub async fn run(session: &Session, options: Events) -> CommandResult {
    if options.follow || options.id.is_none() {
        session.stay_with_job();
    }
    match (options.id, options.trace_to) {
        (Some(id), None) if !options.trace => list(session, &id, options.r#type, options.follow).await,
        (Some(id), collector) => trace::run(session, &id, collector.as_deref()).await,
        (None, Some(collector)) => trace::follow(session, &collector).await,
        (None, None) => unreachable!("clap requires a job or a collector"),
    }
}

async fn list(session: &Session, id: &str, types: Option<String>, follow: bool) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    // Fetch the job only to fail if it does not exist. An auditor may query the events of any ID, and would otherwise
    // just get an empty list.
    session.client.json::<Job>(Request::get(format!("/v1/jobs/{id}"))).await?;
    let events = path(&format!("/v1/events?subject={id}"), &[("type", types)]);
    if !follow {
        return session.print_list(&events, usize::MAX, watch::EVENT_COLUMNS).await;
    }
    let path = path(&events, &[("until", Some("terminal".into()))]);
    watch::events(session, &path, &mut |event| watch::print_event(session.global.format, event)).await
}

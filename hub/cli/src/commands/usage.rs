//! `forge usage`: how many CPUs and other resources are free, who uses the rest, and which jobs are waiting.

use crate::session::Session;
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, NONE, field, join, table_lines};
use forge_api::readable::{bytes, counted, grouped};
use forge_api::resources::Resources;
use forge_api::usage::{ProjectUsage, UserUsage, cpu_hours};
use forge_client::Body;

/// The columns of `-o csv`, which are not rounded.
const EXPORTED: &[Column<UserUsage>] = &[
    field!("id", id),
    field!("name", name),
    field!("cpus", in_use.cpus),
    field!("memory_bytes", in_use.memory_bytes),
    output::column("gpus", |user| user.in_use.gpus.to_string()),
    field!("running_jobs", running_jobs),
    field!("waiting_jobs", waiting_jobs),
    field!("recent_cpu_ms", recent_cpu_ms),
    field!("cpu_ms", cpu_ms),
    field!("storage_bytes", storage_bytes),
];

pub async fn run(session: &Session) -> CommandResult {
    let usage: Body<ProjectUsage> = session.client.get("/v1/usage").await?;
    if session.global.format.is_table() {
        let sections = [vec![free(&usage)], agents(&usage), users(&usage), other_projects(&usage), waiting(&usage)];
        output::out(&join(sections.iter().filter(|lines| !lines.is_empty()), "\n", |lines| lines.join("\n") + "\n"));
    } else {
        let rows = [&usage.users[..], &usage.other_projects].concat();
        output::list(session.global.format, &usage, &rows, EXPORTED);
    }
    Ok(0)
}

/// Returns one line that says what is free.
fn free(usage: &ProjectUsage) -> String {
    if usage.agent_count == 0 {
        return usage.without_agents();
    }
    let amounts = join(usage.measures(), ", ", |measure| {
        format!("{} of {} {}", measure.show(usage.free), measure.show(usage.capacity), measure.name())
    });
    format!("Free: {amounts}")
}

/// Renders what is free on each agent, and who is using it.
fn agents(usage: &ProjectUsage) -> Vec<String> {
    let free_headings =
        Vec::from_iter(usage.measures().map(|measure| format!("FREE {}", measure.name().to_uppercase())));
    let heading = ["AGENT", "HOST"].into_iter().chain(free_headings.iter().map(String::as_str)).chain(["USED BY"]);
    let rows = usage.agents.iter().map(|agent| {
        let mut row = vec![agent.id.clone(), agent.host.clone()];
        row.extend(
            usage.measures().map(|measure| measure.show_part(agent.free, agent.capacity).unwrap_or(NONE.into())),
        );
        row.push(agent.used_by());
        row
    });
    table(heading.collect(), rows.collect(), usage.agent_count - usage.agents.len() as u64, "more agent")
}

/// Renders a table of the users' current and past usage, with a last row for work from outside the project.
fn users(usage: &ProjectUsage) -> Vec<String> {
    let other_work = if usage.other_work.cpus > 0 { Some(usage.other_work) } else { None };
    totals(usage, "USER", &usage.users, other_work)
}

/// Renders a table of the usage of the other projects that the API key sees.
fn other_projects(usage: &ProjectUsage) -> Vec<String> {
    totals(usage, "OTHER PROJECT", &usage.other_projects, None)
}

/// Renders a table of current and past usage, whose first column has the heading `owner`.
fn totals(usage: &ProjectUsage, owner: &str, owners: &[UserUsage], other_work: Option<Resources>) -> Vec<String> {
    let measure_headings = Vec::from_iter(usage.measures().map(|measure| measure.name().to_uppercase()));
    let totals = ["CPU-HOURS (30 D)", "ALL TIME", "STORAGE"];
    let heading = [owner].into_iter().chain(measure_headings.iter().map(String::as_str)).chain(totals);
    let start_row = |name: String, in_use: Resources| {
        Vec::from_iter([name].into_iter().chain(usage.measures().map(|measure| measure.show(in_use))))
    };
    let mut rows = Vec::new();
    for user in owners {
        let mut row = start_row(format!("{}{}", user.name, if user.removed { " (removed)" } else { "" }), user.in_use);
        row.extend([cpu_hours(user.recent_cpu_ms), cpu_hours(user.cpu_ms), bytes(user.storage_bytes)]);
        rows.push(row);
    }
    rows.extend(other_work.map(|in_use| start_row("(other work)".into(), in_use)));
    table(heading.collect(), rows, 0, "more user")
}

/// Renders the sets of waiting jobs with their reasons.
fn waiting(usage: &ProjectUsage) -> Vec<String> {
    let rows = usage.waiting.iter().map(|jobs| {
        let name = [Some(jobs.job.clone()), jobs.name.clone(), jobs.others()].into_iter().flatten();
        vec![join(name, " ", |part| part), jobs.owner.clone(), grouped(jobs.queued), jobs.headline.clone()]
    });
    let omitted = usage.waiting_job_count - usage.waiting.iter().map(|jobs| jobs.job_count).sum::<u64>();
    table(vec!["WAITING", "OWNER", "QUEUED", "REASON"], rows.collect(), omitted, "more job")
}

/// Renders a table with a count of what it omits, or nothing if there are no rows.
fn table(heading: Vec<&str>, rows: Vec<Vec<String>>, omitted: u64, noun: &str) -> Vec<String> {
    if rows.is_empty() {
        return Vec::new();
    }
    let mut lines = table_lines(heading.into_iter(), rows.into_iter().map(Vec::into_iter));
    if omitted > 0 {
        lines.push(format!(" … {}", counted(omitted, noun)));
    }
    lines
}

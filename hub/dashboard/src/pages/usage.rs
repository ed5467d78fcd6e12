//! A project's free capacity, its usage by user, and its waiting jobs. They appear at the top of the overview, and in
//! full on the usage page.

use crate::api::with_query;
use crate::components::{MISSING, capitalize, link, page_header, sentence, table};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use forge_api::Problem;
use forge_api::readable::{bytes, counted, grouped};
use forge_api::resources::Resources;
use forge_api::usage::{Measure, ProjectUsage, UserUsage, cpu_hours};
use forge_charts::percent;
use maud::{Html, html};

/// CSS classes for the colors of other users in the capacity bars. Users beyond this number are merged into one
/// segment.
const COLORS: [&str; 4] = ["series-2", "series-3", "series-1", "series-4"];

pub async fn load(session: &Session) -> Result<ProjectUsage, Problem> {
    session.api.get_cached("/v1/usage", &session.key.id).await
}

pub async fn show(session: Session) -> PageResult {
    let usage = load(&session).await?;
    let main = html! {
        (page_header("Usage", None, html! {}))
        (capacity(&usage))
        (waiting(&session, &usage, usize::MAX))
        (users(&usage, None))
        (other_projects(&usage))
        (machines(&usage, usize::MAX))
    };
    Ok(layout::page(&session, Page { title: "Usage", tab: "/", command: "forge usage", is_live: true, main }).await)
}

/// The resources that one user, or one category such as "Other work", occupies. It is drawn as a segment of the
/// capacity bars, with an entry in their legends.
struct Share {
    name: String,
    color: &'static str,
    parts: Vec<Resources>,
}

impl Share {
    fn total(&self) -> Resources {
        let add = |sum: Resources, part: &Resources| Resources {
            cpus: sum.cpus.saturating_add(part.cpus),
            memory_bytes: sum.memory_bytes.saturating_add(part.memory_bytes),
            gpus: sum.gpus + part.gpus,
            ..sum
        };
        self.parts.iter().fold(Resources::default(), add)
    }
}

/// Divides the resources that are not free among the viewer, the busiest colleagues and the rest.
fn shares(usage: &ProjectUsage) -> Vec<Share> {
    let active = usage.users.iter().filter(|user| user.in_use.cpus > 0);
    let (own, mut colleagues): (Vec<&UserUsage>, Vec<&UserUsage>) = active.partition(|user| user.own);
    // The users are listed busiest first. Those for whom no color is left are merged into one share.
    let rest = colleagues.split_off(colleagues.len().min(COLORS.len()));
    // Assign colors in order of name rather than usage, so that two colleagues do not swap colors when their usage
    // changes.
    colleagues.sort_by(|a, b| a.name.cmp(&b.name));
    let named = own.into_iter().zip(["series-0"]).chain(colleagues.into_iter().zip(COLORS));
    let named = named.map(|(user, color)| Share { name: name_of(user), color, parts: vec![user.in_use] });
    let parts = rest.iter().map(|user| user.in_use).collect();
    let unnamed = [
        Share { name: counted(rest.len() as u64, "more user"), color: "", parts },
        Share { name: "Other work".into(), color: "series-5", parts: vec![usage.other_work] },
        Share { name: "Unavailable".into(), color: "series-5 faint", parts: vec![usage.unavailable] },
    ];
    named.chain(unnamed).collect()
}

fn name_of(user: &UserUsage) -> String {
    match user {
        UserUsage { own: true, name, .. } => format!("{name} (you)"),
        UserUsage { removed: true, name, .. } => format!("{name} (removed)"),
        UserUsage { name, .. } => name.clone(),
    }
}

/// Renders a gauge for each resource: how much is free, and who has the rest.
pub fn capacity(usage: &ProjectUsage) -> Html {
    let shares = shares(usage);
    html! {
        @if usage.agent_count > 0 {
            div #capacity class="gauges" { @for measure in usage.measures() { (gauge(usage, measure, &shares)) } }
        } @else {
            p #capacity class="muted intro" { (usage.without_agents()) }
        }
    }
}

/// Renders how much of one resource is free, with a stacked bar of who has the rest.
fn gauge(usage: &ProjectUsage, measure: Measure, shares: &[Share]) -> Html {
    let shares = Vec::from_iter(shares.iter().filter(|share| measure.of(share.total()) > 0.0));
    let width = |share: &&Share| measure.of(share.total()) / measure.of(usage.capacity);
    html! {
        div id={ "free-" (measure.name().to_lowercase()) } {
            h2 { "Free " (measure.name()) }
            p { strong { (measure.show(usage.free)) } " of " (measure.show(usage.capacity)) }
            svg aria-hidden="true" {
                @for (index, share) in shares.iter().enumerate() {
                    @let start: f64 = shares[..index].iter().map(width).sum();
                    rect class=(share.color) x=(percent(start)) width=(percent(width(share))) height="100%" {}
                }
            }
            ul class="row" {
                @for share in &shares {
                    li {
                        span class={ "swatch " (share.color) } {}
                        (share.name) " " span class="muted" { (measure.show(share.total())) }
                    }
                }
            }
        }
    }
}

/// Renders the table of waiting jobs and why they wait, or nothing if there are none. A row can stand for several
/// similar jobs, and at most `rows_max` rows are shown.
pub fn waiting(session: &Session, usage: &ProjectUsage, rows_max: usize) -> Html {
    let shown = || usage.waiting.iter().take(rows_max);
    let rows = shown().map(|job_set| {
        html! {
            tr {
                th scope="row" {
                    (link(&format!("/jobs/{}", job_set.job), job_set.name.as_ref().unwrap_or(&job_set.job)))
                    @if let Some(others) = job_set.others() { small { (others) } }
                }
                td { (job_set.owner) @if job_set.own { " (you)" } }
                td class="wrap" { (sentence(&job_set.headline)) }
                td class="num hide-md" { (grouped(job_set.queued)) }
                td class="num hide-sm" { (session.clock.minutes(&job_set.created_at)) }
            }
        }
    });
    let columns = [
        ("Job", "name"),
        ("Owner", "state"),
        ("Reason", ""),
        ("Queued", "brief num hide-md"),
        ("Submitted", "brief num hide-sm"),
    ];
    let omitted = usage.waiting_job_count - shown().map(|job_set| job_set.job_count).sum::<u64>();
    // The usage page has the sets that `rows_max` cut off. Jobs that the API left out are only in the job list.
    let url = if usage.waiting.len() > rows_max { "/usage#waiting" } else { "/jobs" };
    html! {
        @if !usage.waiting.is_empty() {
            section #waiting class="job-list" {
                h2 { "Waiting" }
                (table(&columns, rows))
                (more_link(omitted, "more job", url))
            }
        }
    }
}

/// Renders each user's jobs, CPU-hours and storage. With `rows_max`, it is a summary with fewer columns.
pub fn users(usage: &ProjectUsage, rows_max: Option<usize>) -> Html {
    let is_full = rows_max.is_none();
    let shown = &usage.users[..usage.users.len().min(rows_max.unwrap_or(usize::MAX))];
    let measures = if is_full { usage.measures().collect() } else { Vec::new() };
    let labels = Vec::from_iter(measures.iter().map(|measure| capitalize(measure.name())));
    let mut columns = vec![("User", ""), ("Jobs", "hide-sm")];
    columns.extend(labels.iter().map(|label| (label.as_str(), "num hide-md")));
    columns.push(("CPU-hours, 30 days", "num"));
    if is_full {
        columns.push(("All time", "num hide-sm"));
    }
    columns.push(("Storage", "num"));
    let rows = shown.iter().map(|user| {
        let counts = [(user.running_jobs, "running"), (user.waiting_jobs, "waiting")];
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let count_phrases = Vec::from_iter(counts.map(|(count, state)| format!("{} {state}", grouped(*count))));
        html! {
            tr {
                th scope="row" {
                    @match &user.id {
                        Some(id) => {
                            // A removed user's name may belong to someone else by now.
                            @let owner = if user.removed { id } else { &user.name };
                            (link(&with_query("/jobs", [("owner", owner.as_str())]), name_of(user)))
                        }
                        None => (user.name),
                    }
                }
                td class="hide-sm" { @if count_phrases.is_empty() { (MISSING) } @else { (count_phrases.join(", ")) } }
                @for measure in &measures { td class="num hide-md" { (measure.show(user.in_use)) } }
                td class="num" { (cpu_hours(user.recent_cpu_ms)) }
                @if is_full { td class="num hide-sm" { (cpu_hours(user.cpu_ms)) } }
                td class="num" { (bytes(user.storage_bytes)) }
            }
        }
    });
    html! {
        section #users {
            div class="row between" { h2 { "Users" } @if !is_full { (link("/usage", "All usage")) } }
            (table(&columns, rows))
            (more_link((usage.users.len() - shown.len()) as u64, "more user", "/usage#users"))
        }
    }
}

/// Renders the totals of the other projects that the viewer may see, or nothing if there are none.
fn other_projects(usage: &ProjectUsage) -> Html {
    let columns = [
        ("Project", ""),
        ("CPUs", "num"),
        ("CPU-hours, 30 days", "num"),
        ("All time", "num hide-sm"),
        ("Storage", "num"),
    ];
    let rows = usage.other_projects.iter().map(|project| {
        html! {
            tr {
                th scope="row" { (project.name) }
                td class="num" { (grouped(project.in_use.cpus.into())) }
                td class="num" { (cpu_hours(project.recent_cpu_ms)) }
                td class="num hide-sm" { (cpu_hours(project.cpu_ms)) }
                td class="num" { (bytes(project.storage_bytes)) }
            }
        }
    });
    html! {
        @if !usage.other_projects.is_empty() {
            section #projects { h2 { "Other projects" } (table(&columns, rows)) }
        }
    }
}

/// Renders what is free on up to `rows_max` agents, or nothing if there are none.
pub fn machines(usage: &ProjectUsage, rows_max: usize) -> Html {
    let shown = &usage.agents[..usage.agents.len().min(rows_max)];
    let class = |measure: Measure| if measure == Measure::Memory { "num hide-sm" } else { "num" };
    let labels = Vec::from_iter(usage.measures().map(|measure| (format!("Free {}", measure.name()), class(measure))));
    let mut columns = vec![("Host", ""), ("Used by", "")];
    columns.extend(labels.iter().map(|(label, class)| (label.as_str(), *class)));
    let rows = shown.iter().map(|agent| {
        let name = if agent.host.is_empty() { &agent.id } else { &agent.host };
        let used_by = agent.used_by();
        html! {
            tr {
                th scope="row" { (link(&format!("/agents/{}", agent.id), name)) }
                td { @if used_by.is_empty() { (MISSING) } @else { (used_by) } }
                @for measure in usage.measures() {
                    td class=(class(measure)) {
                        (measure.show_part(agent.free, agent.capacity).unwrap_or(MISSING.into()))
                    }
                }
            }
        }
    });
    html! {
        @if !shown.is_empty() {
            section #machines {
                div class="row between" { h2 { "Agents" } (link("/agents", "All agents")) }
                (table(&columns, rows))
                (more_link(usage.agent_count - shown.len() as u64, "more agent", "/agents"))
            }
        }
    }
}

/// Renders a link to the rows that a table omits, if there are any.
fn more_link(count: u64, noun: &str, url: &str) -> Html {
    html! { @if count > 0 { p class="intro" { (link(url, counted(count, noun))) } } }
}

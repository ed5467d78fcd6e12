//! The overview page, which is the dashboard's home page. It has one layout for operators, and another for the members
//! of a project.
//!
//! An operator asks whether the network is working, so their page starts with incidents, nodes and the fleet. A member
//! of one project asks when their job will run, so their page starts with what is free and what is waiting, and loads
//! nothing about other projects.

mod alerts;
mod jobs;
mod network;

use super::jobs::new_job_button;
use super::usage;
use crate::components::{empty_state, link, page_header};
use crate::layout::{self, Page};
use crate::security::PageResult;
use crate::session::Session;
use alerts::Incidents;
use axum::response::{IntoResponse, Redirect, Response};
use forge_api::Problem;
use forge_api::activity::Activity;
use forge_api::cluster::Cluster;
use forge_api::cluster_summary::ClusterSummary;
use forge_api::project::Project;
use forge_api::readable::{counted, grouped};
use forge_api::usage::ProjectUsage;
use forge_event::Permission;
use jobs::RecentJobs;
use maud::{Html, html};

/// Maximum number of waiting jobs, of users and of agents that are listed.
const USAGE_ROWS_MAX: usize = 5;

pub async fn show(session: Session) -> PageResult {
    let has_overview = session.may(Permission::ReadJobs) || session.may(Permission::ObserveCluster);
    let Some(project) = session.project.as_ref().filter(|_| has_overview) else {
        return Ok(without_overview(&session).await);
    };
    let (main, command) = if session.may(Permission::ObserveCluster) {
        (for_operator(&session, project).await?, "forge cluster status")
    } else {
        (for_member(&session, project).await?, "forge usage")
    };
    Ok(layout::page(&session, Page { title: "Overview", tab: "/", command, is_live: true, main }).await)
}

/// Leads a key that sees neither jobs nor the cluster, such as a provider's, to its first tab.
async fn without_overview(session: &Session) -> Response {
    if let Some((tab, _)) = layout::tabs(session).next() {
        // The query is kept: `/?at=7` becomes `/agents?at=7`.
        return Redirect::to(&session.path.replacen('/', tab, 1)).into_response();
    }
    let main = html! {
        (page_header("Overview", None, html! {}))
        (empty_state("Nothing to show", html! {
            p { "This API key may not read anything. To see jobs, log in with a key that has the scope " code { "jobs:read" } "." }
        }))
    };
    layout::page(session, Page { title: "Overview", tab: "/", command: "forge key create", is_live: false, main }).await
}

/// Renders the whole network, and below it the jobs of the selected project.
async fn for_operator(session: &Session, project: &Project) -> Result<Html, Problem> {
    let summary: ClusterSummary = session.api.get_cached("/v1/cluster/summary", &session.key.id).await?;
    // The nodes' health and recent activity are observed by this node and are not in the log, so a historical view
    // lacks them.
    let cluster: Option<Cluster> = session.api.get_if_allowed("/v1/cluster").await?;
    let activity: Option<Activity> = session.api.get_if_allowed("/v1/activity?all=true").await?;
    let incidents = Incidents::of(session, cluster.as_ref(), &summary);
    let actions_needed = alerts::actions_needed(session, project).await?;
    let project_jobs = if session.may(Permission::ReadJobs) {
        project_jobs(session, project).await?
    } else {
        html! {}
    };

    let details = html! {
        @if incidents.count() > 0 {
            span class="status warn" { (counted(incidents.count(), "incident")) }
        } @else if cluster.is_some() {
            span class="status ok" { "Healthy" }
        }
        span { (counted(summary.fleet.agents, "agent")) " connected, with " (counted(summary.fleet.cpus, "CPU")) }
        span { (counted(summary.work.active_jobs, "active job")) " in all projects" }
    };
    Ok(html! {
        (page_header("Overview", Some(details), new_job_button(session)))
        (incidents.section(session))
        (actions_needed)
        (network::sections(session, &summary, cluster.as_ref(), activity.as_ref()))
        (project_jobs)
    })
}

/// Renders the selected project's waiting, active and finished jobs, under its name.
async fn project_jobs(session: &Session, project: &Project) -> Result<Html, Problem> {
    let usage = usage::load(session).await?;
    let jobs = RecentJobs::load(session).await?;
    Ok(html! {
        div #project class="page-header divider" {
            div {
                h2 { "Project " (project.name) }
                p class="row muted" { (queue_details(session, project, &jobs, &usage)) }
            }
            (link("/usage", "Free capacity and users"))
        }
        (usage::waiting(session, &usage, USAGE_ROWS_MAX))
        (jobs.sections(session))
    })
}

/// Renders one project: what is free, what is waiting and why, who is using the rest, and its jobs.
async fn for_member(session: &Session, project: &Project) -> Result<Html, Problem> {
    let actions_needed = alerts::actions_needed(session, project).await?;
    let usage = usage::load(session).await?;
    let jobs = RecentJobs::load(session).await?;
    Ok(html! {
        (page_header("Overview", Some(queue_details(session, project, &jobs, &usage)), new_job_button(session)))
        (actions_needed)
        (usage::capacity(&usage))
        (usage::waiting(session, &usage, USAGE_ROWS_MAX))
        div class="two-columns" {
            (usage::users(&usage, Some(USAGE_ROWS_MAX)))
            (usage::machines(&usage, USAGE_ROWS_MAX))
        }
        (jobs.sections(session))
    })
}

/// Renders the line that shows a project's number of active and waiting jobs, and its available credits.
///
/// A job's state does not tell whether it is waiting: a `running` job may have thousands of queued tasks. So the count
/// comes from the same response as the table of waiting jobs, and the two always agree.
fn queue_details(session: &Session, project: &Project, jobs: &RecentJobs, usage: &ProjectUsage) -> Html {
    html! {
        span #queue {
            (counted(jobs.active_count, "active job"))
            @if usage.waiting_job_count > 0 { ", " (grouped(usage.waiting_job_count)) " waiting" }
        }
        @if let Some(amount) = session.credits(&project.available) { span { (amount) " credits available" } }
    }
}

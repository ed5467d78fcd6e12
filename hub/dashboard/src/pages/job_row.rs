//! A row of a job list, which stands for a job or for its whole group.

use super::{group, job};
use crate::components::{job_summary, name_of, percent_bar};
use crate::session::Session;
use forge_api::job::{Job, JobState};
use forge_api::readable::span;
use maud::{Html, html};

pub struct JobRow<'j> {
    pub id: &'j str,
    pub name: &'j str,
    pub url: String,
    pub owner: &'j str,
    pub kind: &'j str,
    pub state: JobState,
    pub summary: Html,
    pub labels: Html,
    pub credits_spent: &'j str,
    pub created_at: &'j str,
    pub ended_at: Option<&'j str>,
    /// The number of active jobs that the row stands for.
    pub active_count: u64,
}

impl<'j> JobRow<'j> {
    /// Builds the row for a job. If the API has collapsed the job's whole group into this entry of the list, the row
    /// describes that group instead.
    pub fn of(session: &Session, job: &'j Job) -> JobRow<'j> {
        let owner = job.owner.as_deref().unwrap_or_default();
        match job.collapsed() {
            Some((group, summary)) => JobRow {
                id: &group.id,
                name: &group.name,
                url: group::url(session, job, &group.id),
                owner,
                kind: "group",
                state: summary.state(),
                summary: html! { @if summary.active_count() > 0 { (percent_bar(summary.percent())) } (summary.to_string()) },
                labels: html! {},
                credits_spent: &summary.credits_spent,
                created_at: &summary.created_at,
                ended_at: summary.ended_at.as_deref(),
                active_count: summary.active_count(),
            },
            None => JobRow {
                id: &job.id,
                name: name_of(job),
                url: format!("/jobs/{}", job.id),
                owner,
                kind: &job.kind,
                state: job.state,
                summary: job_summary(job),
                labels: job::label_links(job),
                credits_spent: &job.credits.spent,
                created_at: &job.created_at,
                ended_at: job.ended_at.as_deref(),
                active_count: (!job.state.is_final()).into(),
            },
        }
    }

    /// Formats the time from the first submission until the end, or until now.
    pub fn duration(&self, session: &Session) -> String {
        let since_end = self.ended_at.map_or(0, |at| session.clock.since(at));
        span(session.clock.since(self.created_at).saturating_sub(since_end))
    }
}

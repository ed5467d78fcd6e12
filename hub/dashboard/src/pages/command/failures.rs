//! A job's failed tasks, grouped by cause, and the failures for which its agents may be to blame.

use super::retry::Retry;
use super::{logs, task};
use crate::components::{link, sentence};
use crate::links::link_to;
use crate::result_table::View;
use crate::session::Session;
use forge_api::job::Job;
use forge_api::readable::{counted, grouped};
use forge_api::set_aside::AgentFailure;
use forge_api::task::{Cause, FailureGroup, TaskSummary};
use maud::{Html, html};
use std::cmp::Reverse;

/// Maximum number of failure groups (exit codes, signals or exception types) that are listed for one cause of failure.
/// `EXAMPLES_MAX` limits the tasks that are listed for each group.
const GROUPS_MAX: usize = 4;
const EXAMPLES_MAX: usize = 5;

/// Renders a job's failed tasks grouped by cause. Each cause has links to its tasks, a retry button or advice and, if
/// the program itself failed, the end of one task's stderr.
pub async fn section(session: &Session, job: &Job, summary: &TaskSummary, retry: &Retry<'_>, view: &View) -> Html {
    let groups_of = |cause: Cause| summary.failures.iter().filter(|group| group.cause == cause).collect::<Vec<_>>();
    let task_count = |groups: &[&FailureGroup]| groups.iter().map(|group| group.count).sum::<u64>();
    let mut causes_most_common_first: Vec<_> = Cause::ALL.into_iter().map(|cause| (cause, groups_of(cause))).collect();
    causes_most_common_first.retain(|(_, groups)| !groups.is_empty());
    causes_most_common_first.sort_by_key(|(_, groups)| Reverse(task_count(groups)));
    let may_retry = session.may_retry(job);
    let mut items = Vec::new();
    for (cause, groups) in &causes_most_common_first {
        let is_program_error = matches!(cause, Cause::Exit | Cause::Signal | Cause::Exception);
        let excerpt = match groups[0].tasks.first() {
            Some(task) if is_program_error => {
                logs::end_of_stderr(session, &job.id, *task, None).await.map(|text| (task, text))
            }
            _ => None,
        };
        items.push(html! {
            li id={ "cause-" (cause.name()) } {
                div {
                    strong class="status error" { (task::cause_label(job, *cause)) } " "
                    (link(&view.url(&[("state", ""), ("cause", cause.name())]), counted(task_count(groups), "task")))
                    @for group in groups.iter().take(GROUPS_MAX) { (group_line(&job.id, group)) }
                    @if groups.len() > GROUPS_MAX {
                        p { (counted(task_count(&groups[GROUPS_MAX..]), "more task")) "." }
                    }
                    @if let Some((task, text)) = excerpt {
                        pre tabindex="0" title={ "The end of stderr of task " (task) } { (text) }
                    }
                }
                @if may_retry && let Some(button) = retry.button(session, *cause) {
                    (button)
                } @else {
                    p { @for step in &groups[0].suggestions { (sentence(&step.change)) " " } }
                }
            }
        });
    }
    let grouped_failure_count: u64 = summary.failures.iter().map(|group| group.count).sum();
    html! {
        @if !items.is_empty() {
            section #failures {
                h2 { "Failures" }
                @if !job.state.is_final() {
                    p class="muted" { "The other tasks go on. The failed tasks can be retried once the job has ended." }
                }
                ul class="alerts causes" { @for item in items { (item) } }
                @if grouped_failure_count < summary.counts.failed {
                    p class="muted intro" {
                        "These are the first " (grouped(grouped_failure_count))
                        " of " (counted(summary.counts.failed, "failure")) "."
                    }
                }
            }
        }
    }
}

/// Renders two sections: the failures that still await a rerun on another machine, and the agents that get no more of
/// the job's tasks for now because tasks failed only on them.
pub async fn agent_sections(session: &Session, job: &str, summary: &TaskSummary) -> Html {
    let provisional = agent_errors(session, job, &summary.provisional_failures).await;
    let set_aside = agent_errors(session, job, &summary.set_aside).await;
    html! {
        @if !summary.provisional_failures.is_empty() {
            section #provisional {
                h2 { "Provisional failures" }
                p class="muted" { "These failures are not final yet. A run on another machine will show whether the \
                    program or the machine is at fault." }
                (provisional)
            }
        }
        @if !summary.set_aside.is_empty() {
            section #set-aside {
                h2 { "Machines set aside" }
                p class="muted" { "The job stopped using these machines for a while, because its tasks failed on them \
                    and succeeded elsewhere." }
                (set_aside)
            }
        }
    }
}

/// Renders a list of agents, each with the error of a task that failed on it. The first few also show the end of that
/// task's stderr.
async fn agent_errors(session: &Session, job: &str, failures: &[AgentFailure]) -> Html {
    let mut items = Vec::new();
    for AgentFailure { machine, task, attempt, detail, .. } in failures {
        let excerpt = if items.len() < EXAMPLES_MAX {
            logs::end_of_stderr(session, job, *task, Some(*attempt)).await
        } else {
            None
        };
        items.push(html! {
            strong class="status warn" { (link_to(&machine.agent, machine.to_string())) } " "
            (link(&format!("/jobs/{job}/tasks/{task}"), format!("Task {task}")))
            p { (sentence(detail)) }
            @if let Some(text) = excerpt { pre tabindex="0" title="The end of stderr" { (text) } }
        });
    }
    html! { ul class="alerts causes" { @for item in items { li { div { (item) } } } } }
}

/// Renders how a group of tasks failed, with links to the first few of them.
fn group_line(job: &str, group: &FailureGroup) -> Html {
    let examples = &group.tasks[..group.tasks.len().min(EXAMPLES_MAX)];
    let more = group.count.saturating_sub(examples.len() as u64);
    html! {
        p {
            // `sentence` adds no period after code, but another sentence follows here.
            (sentence(&group.detail)) @if group.detail.ends_with('`') { "." }
            @if group.count == 1 { " Task " } @else { " Tasks " }
            @for (index, task) in examples.iter().enumerate() {
                @if index > 0 { ", " }
                (link(&format!("/jobs/{job}/tasks/{task}"), task))
            }
            @if more > 0 { " and " (grouped(more)) " more" }
            "."
        }
    }
}

//! `forge job set` and `forge job retry`.

use crate::commands::run;
use crate::jobs::tasks::Resources;
use crate::jobs::{job_output, sweep, watch};
use crate::session::body::Body;
use crate::session::client::Request;
use crate::session::{Session, ids};
use crate::submission::after::After;
use crate::submission::job_options::labels;
use crate::submission::submit::without_unset;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, to_json};
use clap::Args;
use forge_api::change::{ChangeRequest, LimitsChangeRequest};
use forge_api::job::Job;
use forge_api::text::show_duration;
use std::collections::BTreeMap;

/// The job settings that can be changed after submission.
#[derive(Args)]
pub struct Changes {
    /// New name
    #[arg(long)]
    name: Option<String>,
    /// Set a label (repeatable)
    #[arg(long = "label", value_name = "K=V")]
    labels: Vec<String>,
    /// Remove a label (repeatable)
    #[arg(long = "remove-label", value_name = "K")]
    removed_labels: Vec<String>,
    /// Priority from 0 to 9; each level doubles the job's share of its project's agents
    #[arg(long)]
    priority: Option<u8>,
    /// Spending limit in credits, or `none`
    #[arg(long, value_name = "CREDITS")]
    max_credits: Option<String>,
    /// Deadline relative to submission, e.g. 2h, or `none`
    #[arg(long, value_name = "DURATION")]
    deadline: Option<String>,
    /// Maximum attempts per shard or task when agents fail, from 1 to 100
    #[arg(long, value_name = "N")]
    max_attempts: Option<u16>,
}

impl Changes {
    /// Builds a merge patch, in which an absent field is left unchanged and `null` resets it.
    fn request(&self) -> Result<ChangeRequest, Failure> {
        let limit = |option: &Option<String>| option.clone().map(|text| Some(text).filter(|text| text != "none"));
        let limits = LimitsChangeRequest {
            max_credits: limit(&self.max_credits),
            deadline: limit(&self.deadline),
            max_attempts: self.max_attempts.map(Some),
        };
        let set = labels(&self.labels)?.into_iter().map(|(name, value)| (name, Some(value)));
        let labels: BTreeMap<_, _> = set.chain(self.removed_labels.iter().map(|name| (name.clone(), None))).collect();
        Ok(ChangeRequest {
            name: self.name.clone().map(Some),
            labels: (!labels.is_empty()).then_some(Some(labels)),
            priority: self.priority.map(Some),
            limits: (limits != LimitsChangeRequest::default()).then_some(Some(limits)),
        })
    }
}

pub async fn set(session: &Session, id: &str, changes: &Changes) -> CommandResult {
    let body = changes.request()?;
    if body == ChangeRequest::default() {
        return Err(Failure::usage("nothing to change")
            .with_fix("pass an option such as `--priority 7`; see `forge job set --help`"));
    }
    let id = ids::JOB.find(&session.client, id).await?;
    let request = Request::patch(format!("/v1/jobs/{id}"), &body);
    job_output::print(session, &session.client.json(request).await?);
    Ok(0)
}

#[derive(Args)]
#[command(after_help = "Examples:
  forge job retry last --wait
  forge job retry j1842 --deadline 4h
  forge job retry last --failed --memory 8GiB --wait    only the tasks that did not succeed
  forge job retry last --failed --input sim.py          the same, after fixing a bug in sim.py")]
pub struct Retry {
    /// Job or sweep ID, name prefix, or `last`
    id: String,
    /// Run only the tasks that did not succeed; the new job has the complete table
    #[arg(long)]
    failed: bool,
    /// Replace or add input files of a command; the others stay as they were submitted
    #[arg(long = "input", value_name = "PATH[=NAME]", num_args = 1..)]
    inputs: Vec<String>,
    #[command(flatten)]
    resources: Resources,
    #[command(flatten)]
    after: After,
    #[command(flatten)]
    changes: Changes,
    /// Wait for the new job to finish
    #[arg(long)]
    wait: bool,
}

pub async fn retry(session: &Session, options: &Retry) -> CommandResult {
    let Retry { id, failed, inputs, resources, after, changes, wait } = options;
    let mut body = to_json(&changes.request()?);
    if let Some(after) = after.resolve(&session.client).await? {
        body["after"] = to_json(&after);
    }
    if let Some(requirements) = without_unset(to_json(&resources.requirements())) {
        body["requirements"] = requirements;
    }
    if let Some(limit) = resources.time_limit() {
        body["time_limit"] = show_duration(limit).into();
    }
    // Only the failed jobs of a sweep are ever retried.
    if ids::is_sweep(id) {
        if !inputs.is_empty() {
            let failure = Failure::usage(format!("`--input` needs a command job, but {id} is a sweep"));
            return Err(failure.with_fix("submit a new sweep with the other files"));
        }
        return sweep::retry(session, id, &body, *wait).await;
    }
    if *failed {
        body["failed_only"] = true.into();
    }
    let id = ids::JOB.find(&session.client, id).await?;
    if !inputs.is_empty() {
        body["inputs"] = run::update_inputs(session, &id, inputs).await?.to_string().into();
    }
    let job: Body<Job> = session.client.json(Request::post(format!("/v1/jobs/{id}/retry"), &body)).await?;
    if *wait {
        output::hint(session.global.output, &format!("submitted {}", job.id));
        return watch::finish(session, &job.id).await;
    }
    job_output::print(session, &job);
    output::hint(session.global.output, &format!("follow its progress with `forge watch {}`", job.id));
    Ok(0)
}

#[cfg(test)]
mod tests {
    use crate::commands::args::{Cli, Command};
    use crate::commands::job::Verb;
    use clap::Parser;
    use serde_json::{Value, json};

    fn body(line: &str) -> Value {
        let cli = Cli::try_parse_from(line.split_whitespace()).expect("parses");
        let Command::Job(Verb::Set { changes, .. }) = cli.command else { panic!("job set") };
        crate::terminal::output::to_json(&changes.request().expect("valid options"))
    }

    #[test]
    fn patch_contains_only_the_given_options() {
        assert_eq!(body("forge job set j7 --priority 7"), json!({"priority": 7}));
        let all = body("forge job set j7 --name n --label a=b --remove-label c --deadline none --max-credits 5");
        assert_eq!(
            all,
            json!({"name": "n", "labels": {"a": "b", "c": null}, "limits": {"deadline": null, "max_credits": "5"}})
        );
    }
}

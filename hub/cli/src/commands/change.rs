//! `forge job set`, `pause`, `resume` and `retry`.

use super::submit::{given, labels};
use super::{CommandResult, Session, job};
use crate::client::Request;
use crate::fail::Failure;
use crate::{ids, output, watch};
use clap::Args;
use serde_json::{Value, json};

/// What a client may change about a job after its submission.
#[derive(Args)]
pub struct Changes {
    /// New name
    #[arg(long)]
    name: Option<String>,
    /// Label to set, as key=value; repeatable
    #[arg(long = "label", value_name = "K=V")]
    labels: Vec<String>,
    /// Label to remove; repeatable
    #[arg(long = "remove-label", value_name = "K")]
    removed_labels: Vec<String>,
    /// Priority from 0 to 9; each step doubles the job's share of its project's agents
    #[arg(long)]
    priority: Option<u8>,
    /// Most credits that the job may cost, or `none`
    #[arg(long, value_name = "CREDITS")]
    max_credits: Option<String>,
    /// Time limit from submission, e.g. 2h, or `none`
    #[arg(long, value_name = "TIME")]
    deadline: Option<String>,
    /// Attempts at each shard before the job fails: 1 to 100
    #[arg(long, value_name = "N")]
    max_attempts: Option<u64>,
}

impl Changes {
    /// The body: a merge patch, where null removes.
    fn body(&self) -> Result<Value, Failure> {
        let mut labels = labels(&self.labels)?;
        let limit = |text: &Option<String>| text.as_ref().filter(|text| *text != "none").cloned();
        let body = json!({"name": self.name, "priority": self.priority, "labels": labels,
            "limits": {"max_credits": limit(&self.max_credits), "deadline": limit(&self.deadline), "max_attempts": self.max_attempts}});
        let mut body = given(body).unwrap_or_else(|| json!({}));
        if !self.removed_labels.is_empty() {
            labels.extend(self.removed_labels.iter().map(|name| (name.clone(), Value::Null)));
            body["labels"] = labels.into();
        }
        for (name, text) in [("max_credits", &self.max_credits), ("deadline", &self.deadline)] {
            if text.as_deref() == Some("none") {
                body["limits"][name] = Value::Null;
            }
        }
        Ok(body)
    }
}

pub async fn set(session: &Session, id: &str, changes: &Changes) -> CommandResult {
    let body = changes.body()?;
    if body == json!({}) {
        return Err(Failure::usage("say what to change, such as --priority 7; `forge job set --help` lists all"));
    }
    let id = ids::JOB.find(&session.client, id).await?;
    let request = Request::patch(format!("/v1/jobs/{id}"), body);
    job::print(session.global.output, &session.client.json(request).await?);
    Ok(0)
}

/// `verb` is `pause` or `resume`.
pub async fn set_paused(session: &Session, id: &str, verb: &str, reason: Option<String>) -> CommandResult {
    let id = ids::JOB.find(&session.client, id).await?;
    let body = reason.map_or_else(|| json!({}), |reason| json!({"reason": reason}));
    let request = Request::post(format!("/v1/jobs/{id}/{verb}"), body);
    job::print(session.global.output, &session.client.json(request).await?);
    Ok(0)
}

pub async fn retry(session: &Session, id: &str, changes: &Changes, wait: bool) -> CommandResult {
    let body = changes.body()?;
    let id = ids::JOB.find(&session.client, id).await?;
    let new = session.client.json(Request::post(format!("/v1/jobs/{id}/retry"), body)).await?;
    let new_id = new["id"].as_str().unwrap_or_default();
    if wait {
        return watch::wait(session, new_id).await;
    }
    job::print(session.global.output, &new);
    output::hint(session.global.output, &format!("follow it: forge watch {new_id}"));
    Ok(0)
}

#[cfg(test)]
mod tests {
    use crate::args::{Cli, Command};
    use crate::commands::job::Verb;
    use clap::Parser;
    use serde_json::{Value, json};

    fn body(line: &str) -> Value {
        let cli = Cli::try_parse_from(line.split_whitespace()).expect("parses");
        let Command::Job(Verb::Set { changes, .. }) = cli.command else { panic!("job set") };
        changes.body().expect("a body")
    }

    #[test]
    fn only_what_is_named_changes() {
        assert_eq!(body("forge job set j7 --priority 7"), json!({"priority": 7}));
        let all = body("forge job set j7 --name n --label a=b --remove-label c --deadline none --max-credits 5");
        assert_eq!(
            all,
            json!({"name": "n", "labels": {"a": "b", "c": null}, "limits": {"deadline": null, "max_credits": "5"}})
        );
    }
}

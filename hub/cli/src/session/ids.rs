//! Resolves an argument to an object ID. Accepts an ID such as `j1842`, `last`, or an exact name.
//!
//! For jobs, a name and `last` match only the caller's own. Another user's job has to be given by its ID.

use crate::terminal::fail::{Failure, NOT_FOUND};
use crate::terminal::output::join;
use forge_api::group::GroupId;
use forge_api::job::Job;
use forge_api::task::Task;
use forge_client::{Client, Request, path};
use forge_event::ShardId;
use forge_tasks::command::BATCH_LAUNCHER;
use serde::Deserialize;

/// Maximum number of candidates listed for an ambiguous name.
const CANDIDATES_MAX: usize = 10;
/// When a name is not found, this many of the newest objects are searched for a similar name to suggest.
const SUGGESTED_FROM_MAX: usize = 200;

pub fn is_group(text: &str) -> bool {
    text.parse::<GroupId>().is_ok()
}

/// Resolves an argument that can be a job or a group. A name means a group only if no job has it.
pub async fn job_or_group(client: &Client, text: &str) -> Result<String, Failure> {
    if is_group(text) {
        return Ok(text.into());
    }
    or_group(client, text, JOB.find(client, text).await).await
}

/// Returns `found`, the outcome of looking up a job. If that outcome is "not found", returns the ID of the caller's job
/// group named `text` instead, if there is one.
pub async fn or_group(client: &Client, text: &str, found: Result<String, Failure>) -> Result<String, Failure> {
    match found {
        Err(missing) if missing.exit == NOT_FOUND => {
            let newest = client.list::<Job>(&path("/v1/jobs", &[("group", Some(text.into()))]), 1).await?.data.pop();
            newest.and_then(|job| job.into_inner().group).map(|group| group.id).ok_or(missing)
        }
        found => found,
    }
}

/// A REST resource whose objects can be looked up.
pub struct Resource {
    name: &'static str,
    /// The prefix of its IDs.
    letter: char,
    /// The list filter that matches an object's name, if its objects have names.
    name_filter: Option<&'static str>,
}

pub const JOB: Resource = Resource { name: "job", letter: 'j', name_filter: Some("name") };
pub const PROJECT: Resource = Resource { name: "project", letter: 'p', name_filter: Some("name") };
pub const PROVIDER: Resource = Resource { name: "provider", letter: 'v', name_filter: Some("name") };
pub const KEY: Resource = Resource { name: "key", letter: 'k', name_filter: Some("label") };
pub const AGENT: Resource = Resource { name: "agent", letter: 'a', name_filter: Some("host") };

/// The fields that the objects of all resources have in common.
#[derive(Deserialize)]
struct Named {
    id: String,
    #[serde(alias = "label", alias = "host")]
    name: Option<String>,
    /// Set for an agent that is connected.
    node: Option<String>,
    state: Option<String>,
}

impl Named {
    /// Returns whether this is a connected agent, or a key that still works.
    fn is_current(&self) -> bool {
        self.node.is_some() || matches!(self.state.as_deref(), Some("active" | "invited"))
    }
}

impl Resource {
    /// Returns a "did you mean" hint with the proper ID if `text` is a bare number, or a task in Slurm's notation, such
    /// as `46_3`.
    fn id_hint(&self, text: &str) -> Option<String> {
        let letter = self.letter;
        if let Ok(number) = text.parse::<u64>() {
            return Some(format!("did you mean the ID `{letter}{number}`?"));
        }
        if self.name != JOB.name {
            return None;
        }
        let (job, task) = text.split_once('_')?;
        let job: u64 = job.trim_start_matches(letter).parse().ok()?;
        let task: u32 = task.parse().ok()?;
        Some(format!("did you mean `{letter}{job}`, or its task `{letter}{job}.{task}`? Tasks count from 0"))
    }

    /// Returns the ID of the object that `text` refers to.
    pub async fn find(&self, client: &Client, text: &str) -> Result<String, Failure> {
        if text.strip_prefix(self.letter).is_some_and(|number| number.parse::<u64>().is_ok()) {
            return Ok(text.into());
        }
        let name = self.name;
        let is_job = self.name == JOB.name;
        // Reject an empty name, which an unset shell variable produces, because it would match everything.
        if text.trim().is_empty() {
            return Err(Failure::usage(format!("the {name}'s name or ID is empty")));
        }
        if is_job && is_group(text) {
            let fix = format!("name one of the jobs in `forge jobs --group {text}`");
            return Err(Failure::usage(format!("{text} is a group, but this command needs a single job")).with_fix(fix));
        }
        if is_job && let Some(id) = batch_job(client, text).await? {
            return Ok(id);
        }
        let newest = async |filter: &str, value: Option<&str>, count: usize| {
            let owner = if is_job { Some("self".into()) } else { None };
            let path = path(&format!("/v1/{name}s?order=desc"), &[(filter, value.map(String::from)), ("owner", owner)]);
            Ok::<_, Failure>(client.list::<Named>(&path, count).await?.data)
        };
        if text == "last" {
            let last = newest("name", None, 1).await?.pop();
            let missing = if is_job { "you have not submitted any jobs".into() } else { format!("no {name}s found") };
            return last.map(|last| last.id.clone()).ok_or_else(|| Failure::not_found(missing));
        }
        let not_found = || {
            if is_job {
                Failure::not_found(format!("job `{text}` not found among your own"))
                    .with_fix("for a colleague's job, use its ID from `forge jobs`")
            } else {
                Failure::not_found(format!("{name} `{text}` not found"))
            }
        };
        // Jobs often share a name, so the newest one is taken. For anything else, fetch all matches in order to report
        // an ambiguous name, because a wrong guess could send credits to the wrong account.
        let count = if is_job { 1 } else { usize::MAX };
        let mut found = newest(self.name_filter.ok_or_else(not_found)?, Some(text), count).await?;
        // Prefer connected agents and valid keys over obsolete ones of the same name. Those are common: a machine
        // without a data directory is a new agent after each restart, and a new key often has the label of the one it
        // replaces.
        if found.iter().any(|object| object.is_current()) {
            found.retain(|object| object.is_current());
        }
        found.truncate(CANDIDATES_MAX);
        match found.as_slice() {
            [] => {
                if let Some(hint) = self.id_hint(text) {
                    return Err(Failure::not_found(format!("{name} `{text}` not found")).with_fix(hint));
                }
                let recent = newest("name", None, SUGGESTED_FROM_MAX).await?;
                let names = Vec::from_iter(recent.iter().filter_map(|object| object.name.as_deref()));
                Err(forge_api::text::near_miss(text, &names).into_iter().fold(not_found(), Failure::with_fix))
            }
            [only] => Ok(only.id.clone()),
            many => {
                let candidates =
                    join(many, ", ", |one| format!("{} ({})", one.id, one.name.as_deref().unwrap_or_default()));
                Err(Failure::usage(format!("`{text}` matches more than one {name}: {candidates}")))
            }
        }
    }
}

/// Resolves an optional provider argument, which can be omitted if the API key sees only one provider.
pub async fn provider(client: &Client, text: Option<&str>) -> Result<String, Failure> {
    if let Some(text) = text {
        return PROVIDER.find(client, text).await;
    }
    // Two are enough to tell whether there is only one.
    match client.list::<Named>("/v1/providers", 2).await?.data.as_slice() {
        [only] => Ok(only.id.clone()),
        [] => Err(Failure::not_found("no providers found").with_fix("create one with `forge provider create NAME`")),
        _ => Err(Failure::usage("no provider given").with_fix("name a provider; `forge provider list` shows them")),
    }
}

/// Resolves the subject of an event or account. Any ID is passed through, and anything else is a project's name.
pub async fn subject(client: &Client, text: Option<String>) -> Result<Option<String>, Failure> {
    let is_id = |text: &str| {
        let number = text.strip_prefix(|letter: char| letter.is_ascii_lowercase());
        number.is_some_and(|number| number.parse::<u64>().is_ok())
    };
    match text {
        Some(name) if !is_id(&name) => PROJECT.find(client, &name).await.map(Some),
        id => Ok(id),
    }
}

/// Returns the ID of the job for which `forge sbatch` has printed this number, if there is one.
async fn batch_job(client: &Client, number: &str) -> Result<Option<String>, Failure> {
    let Ok(number) = number.parse::<u64>() else { return Ok(None) };
    let job: Job = match client.json(Request::get(format!("/v1/jobs/j{number}"))).await.map_err(Failure::from) {
        Err(failure) if failure.exit == NOT_FOUND => return Ok(None),
        job => job?,
    };
    let launcher = job.request.as_ref().and_then(|request| request.get("spec")?["env"].get(BATCH_LAUNCHER));
    Ok(launcher.map(|_| job.id.clone()))
}

/// Returns the ID of the task that has this index in a batch job's array.
async fn array_task(client: &Client, job: &str, index: &str) -> Result<String, Failure> {
    let tasks = client.list::<Task>(&format!("/v1/jobs/{job}/tasks"), usize::MAX).await?.data;
    let task = tasks.iter().find(|task| task.params.get("index").is_some_and(|value| value == index));
    let task = task.ok_or_else(|| Failure::not_found(format!("{job} has no task with the array index `{index}`")))?;
    Ok(format!("{job}.{}", task.task))
}

/// Resolves a job or shard argument, such as `j1842.17`, `last.17`, `ocean.17` or Slurm's `1842_3`.
pub async fn job_or_shard(client: &Client, text: &str) -> Result<String, Failure> {
    if text.parse::<ShardId>().is_ok() {
        return Ok(text.into());
    }
    if let Some((number, index)) = text.split_once('_')
        && let Some(job) = batch_job(client, number).await?
    {
        return array_task(client, &job, index).await;
    }
    match text.rsplit_once('.') {
        Some((name, shard)) if !shard.is_empty() && shard.bytes().all(|b| b.is_ascii_digit()) => {
            Ok(format!("{}.{shard}", JOB.find(client, name).await?))
        }
        _ => JOB.find(client, text).await,
    }
}

#[cfg(test)]
mod tests {
    use super::{AGENT, JOB};

    #[test]
    fn numbers_lead_to_the_id() {
        for (resource, text, expected) in
            [(JOB, "46", "`j46`"), (JOB, "46_3", "`j46.3`"), (JOB, "j46_3", "`j46.3`"), (AGENT, "7", "`a7`")]
        {
            let hint = resource.id_hint(text).expect(text);
            assert!(hint.contains(expected), "{text}: {hint}");
        }
        assert_eq!(JOB.id_hint("run_3"), None);
        assert_eq!(AGENT.id_hint("7_3"), None);
    }
}

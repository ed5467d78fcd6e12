//! Keeps the values of a job's environment variables out of the log, and hides them from everyone but the job's
//! submitter.

use super::inputs::Validated;
use super::references::failure;
use super::{Submitter, replace_spec};
use crate::budget::Meter;
use crate::requester::Requester;
use crate::storage::blobs::{Owner, View};
use forge_api::{Code, Problem};
use forge_event::{Digest, JobId, JobSubmitted};
use forge_projections::jobs::Job;
use forge_spec::encoding;
use forge_tasks::command::variables::{self, HIDDEN, Variables};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const POINTER: &str = "/spec/env";

/// The fields of a job's spec that hold its environment variables.
#[derive(Default, Deserialize)]
struct Environment {
    env: BTreeMap<String, String>,
    env_values: Option<Digest>,
}

impl Environment {
    fn of(fact: &JobSubmitted) -> Environment {
        if !forge_tasks::has_tasks(&fact.kind) {
            return Environment::default();
        }
        serde_json::from_slice(&fact.spec).unwrap_or_default()
    }
}

/// Moves the values of a validated submission's environment variables into a private blob, and leaves placeholders in
/// its spec.
///
/// # Errors
/// 422 if a value was copied from someone else's job, or any error from the blob store.
pub(super) async fn hide(submitter: &Submitter<'_>, validated: &mut Validated) -> Result<(), Problem> {
    let fact = &mut validated.fact;
    let Environment { env, .. } = Environment::of(fact);
    if env.is_empty() {
        return Ok(());
    }
    if let Some((name, _)) = env.iter().find(|(_, value)| *value == HIDDEN) {
        let detail =
            format!("the value of environment variable `{name}` is known only to the owner of the original job");
        let problem = Problem::new(Code::InvalidRequest, detail);
        return Err(problem.with_fix("submit a new job with your own value"));
    }

    let mut spec: Value = serde_json::from_slice(&fact.spec).expect("a checked spec is JSON");
    spec["env"] = env.keys().map(|name| (name.as_str(), HIDDEN)).collect();
    let key = submitter.requester.key;
    let contents = encoding::encode(&Variables { salt: submitter.salt, env });
    let upload = move |view: View<'_>, _: &Meter| {
        view.upload(key, None, &mut [Ok(contents.clone())].into_iter()).map_err(|fault| failure(POINTER, fault))
    };
    spec["env_values"] = json!(submitter.requester.run_with_blobs(fact.project, None, upload).await?);
    replace_spec(fact, validated.adapter, &spec)
}

/// Returns a job's environment variables with their real values. Returns `None` unless the caller owns the job and the
/// job still holds a blob of values.
///
/// # Errors
/// Any error from the blob store.
pub async fn reveal(requester: &Requester, id: JobId, job: &Job) -> Result<Option<Value>, Problem> {
    let Environment { env, env_values } = Environment::of(&job.submitted);
    let project = job.project();
    let is_held = |digest| requester.hub.read(|world| world.tenants.blobs().is_referenced_by(project, &digest, id));
    let owner = requester.hub.read(|world| world.tenants.user_of(job.by.key));
    if owner != requester.user || !env_values.is_some_and(is_held) {
        return Ok(None);
    }
    let read = move |mut view: View<'_>, _: &Meter| {
        let mut env = env.clone();
        view.owner = Owner::TasksOf(project, id);
        variables::reveal(&mut env, env_values, &view).map_err(|fault| failure(POINTER, fault))?;
        Ok(Some(json!(env)))
    };
    requester.run_with_blobs(project, None, read).await
}

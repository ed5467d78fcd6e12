//! What changed between two moments of the log.

use crate::agent::Agent;
use crate::job::Job;
use crate::text;
use forge_event::*;
use forge_projections::accounting::Account;
use forge_projections::{Adapters, World};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One value of one subject that is not as it was.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Change {
    /// Id of a project, job, provider or agent.
    #[schema(example = "j1842")]
    pub subject: String,
    /// Its name, if it has one.
    #[schema(example = "heston-k110")]
    pub name: Option<String>,
    #[schema(example = "shards_done")]
    pub field: String,
    /// Null if the subject did not exist, or had no such value.
    #[schema(example = "1034")]
    pub before: Option<String>,
    #[schema(example = "1562")]
    pub after: Option<String>,
    /// After minus before, for numbers.
    #[schema(example = "528")]
    pub difference: Option<String>,
}

/// A moment of the log.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Moment {
    /// Index of the last event until then.
    pub index: u64,
    #[schema(example = "2026-11-23T10:14:03.221Z")]
    pub at: String,
}

/// `GET /v1/diff`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Diff {
    pub from: Moment,
    pub to: Moment,
    pub data: Vec<Change>,
    /// Null on the last page.
    pub next_page_token: Option<String>,
}

impl Moment {
    pub fn of(world: &World) -> Moment {
        Moment { index: world.head.events, at: world.at.to_string() }
    }
}

/// What can change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subject {
    Project(ProjectId),
    Job(JobId),
    Provider(ProviderId),
    Agent(AgentId),
}

#[derive(Clone, PartialEq, Eq)]
enum Value {
    Text(String),
    Count(u64),
    Credits(i128),
}

impl Value {
    fn show(&self) -> String {
        match self {
            Value::Text(text) => text.clone(),
            Value::Count(count) => count.to_string(),
            Value::Credits(amount) => text::signed_credits(*amount),
        }
    }

    fn minus(&self, before: Option<&Value>) -> Option<String> {
        match (self, before) {
            (Value::Count(now), Some(Value::Count(then))) => Some((i128::from(*now) - i128::from(*then)).to_string()),
            (Value::Credits(now), Some(Value::Credits(then))) => Some(text::signed_credits(now - then)),
            _ => None,
        }
    }
}

/// The name of a subject, and the values that people compare.
type Shown = (Option<String>, Vec<(&'static str, Value)>);

impl Subject {
    pub fn id(self) -> String {
        match self {
            Subject::Project(id) => id.to_string(),
            Subject::Job(id) => id.to_string(),
            Subject::Provider(id) => id.to_string(),
            Subject::Agent(id) => id.to_string(),
        }
    }

    fn shown(self, world: &World, adapters: &dyn Adapters) -> Option<Shown> {
        match self {
            Subject::Project(id) => {
                let project = world.projects.projects.get(&id)?;
                let available = world.accounting.balance(Account::ProjectAvailable(id));
                Some((Some(project.name.clone()), vec![("credits_available", Value::Credits(available))]))
            }
            Subject::Job(id) => {
                let known = world.jobs.jobs.get(&id)?;
                let job = Job::of(id, known, world, adapters);
                let mut values = vec![
                    ("state", Value::Text(job.state)),
                    ("shards_done", Value::Count(job.progress.verified)),
                    ("failed_attempts", Value::Count(job.progress.failed_attempts)),
                    ("credits_spent", Value::Credits(i128::try_from(known.charged).unwrap_or(i128::MAX))),
                ];
                let result = job.result.and_then(|result| result.summary);
                values.extend(result.map(|summary| ("result", Value::Text(summary))));
                values.extend(job.error.map(|error| ("error", Value::Text(error.detail))));
                Some((job.name, values))
            }
            Subject::Provider(id) => {
                let provider = world.projects.providers.get(&id)?;
                let earned = world.accounting.earnings.get(&id).map_or(0, |earnings| earnings.earned);
                let earned = Value::Credits(i128::try_from(earned).unwrap_or(i128::MAX));
                Some((Some(provider.name.clone()), vec![("credits_earned", earned)]))
            }
            Subject::Agent(id) => {
                let agent = Agent::of(id, world.agents.agents.get(&id)?, world);
                let values = vec![
                    ("state", Value::Text(agent.state)),
                    ("trust_level", Value::Text(agent.trust_level)),
                    ("shards_done", Value::Count(agent.accepted)),
                    ("failed_attempts", Value::Count(agent.failed)),
                ];
                Some((None, values))
            }
        }
    }

    /// What is not as it was.
    pub fn changes(self, before: &World, after: &World, adapters: &dyn Adapters) -> Vec<Change> {
        let Some((name, values)) = self.shown(after, adapters) else { return Vec::new() };
        let (_, old) = self.shown(before, adapters).unwrap_or_default();
        let changed = values.into_iter().filter_map(|(field, value)| {
            let then = old.iter().find(|(known, _)| *known == field).map(|(_, value)| value);
            let is_nothing = then.is_none() && matches!(value, Value::Count(0) | Value::Credits(0));
            (then != Some(&value) && !is_nothing).then(|| Change {
                subject: self.id(),
                name: name.clone(),
                field: field.into(),
                before: then.map(Value::show),
                after: Some(value.show()),
                difference: value.minus(then),
            })
        });
        changed.collect()
    }
}

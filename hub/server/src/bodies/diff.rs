//! Differences between the states at two points in the log.

use forge_api::diff::{Change, DiffField, LogPosition};
use forge_api::running::RunningShards;
use forge_api::text;
use forge_event::{AgentId, JobId, ProjectId, ProviderId};
use forge_projections::ledger::Account;
use forge_projections::{Adapters, World};

/// Returns the index and the time of a state's last event.
pub fn log_position(world: &World) -> LogPosition {
    LogPosition { index: world.head.events, at: world.at.to_string() }
}

/// An object that a diff can cover.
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

    /// Formats the change since `before`. Returns `None` unless both are numbers of the same kind.
    fn minus(&self, before: Option<&Value>) -> Option<String> {
        match (self, before) {
            (Value::Count(now), Some(Value::Count(then))) => Some((i128::from(*now) - i128::from(*then)).to_string()),
            (Value::Credits(now), Some(Value::Credits(then))) => Some(text::signed_credits(now - then)),
            _ => None,
        }
    }
}

/// A subject's name and its compared fields.
type Snapshot = (Option<String>, Vec<(DiffField, Value)>);

impl Subject {
    /// Returns the subject's ID as the API shows it.
    pub fn id(self) -> String {
        match self {
            Subject::Project(id) => id.to_string(),
            Subject::Job(id) => id.to_string(),
            Subject::Provider(id) => id.to_string(),
            Subject::Agent(id) => id.to_string(),
        }
    }

    /// Returns the subject's name and compared fields, or `None` if it is not in `world`.
    fn snapshot(self, world: &World, adapters: &dyn Adapters) -> Option<Snapshot> {
        match self {
            Subject::Project(id) => {
                let project = world.tenants.project(id)?;
                let available = world.ledger.balance(Account::ProjectAvailable(id));
                Some((Some(project.name.clone()), vec![(DiffField::CreditsAvailable, Value::Credits(available))]))
            }
            Subject::Job(id) => {
                let record = world.jobs.get(id)?;
                let job = super::job(id, record, world, adapters, &RunningShards::new(), world.at);
                let mut values = vec![
                    (DiffField::State, Value::Text(job.state.to_string())),
                    (DiffField::ShardsDone, Value::Count(job.progress.succeeded)),
                    (DiffField::FailedAttempts, Value::Count(job.progress.failed_attempts)),
                    (DiffField::CreditsSpent, Value::Credits(i128::try_from(record.charged).unwrap_or(i128::MAX))),
                ];
                let result = job.result.and_then(|result| result.summary);
                values.extend(result.map(|summary| (DiffField::Result, Value::Text(summary))));
                values.extend(job.error.map(|error| (DiffField::Error, Value::Text(error.detail))));
                Some((job.name, values))
            }
            Subject::Provider(id) => {
                let provider = world.agents.provider(id)?;
                let earned = world.ledger.earnings(id).earned;
                let earned = Value::Credits(i128::try_from(earned).unwrap_or(i128::MAX));
                Some((Some(provider.name.clone()), vec![(DiffField::CreditsEarned, earned)]))
            }
            Subject::Agent(id) => {
                let agent = super::agent(id, world.agents.get(id)?, world);
                let values = vec![
                    (DiffField::State, Value::Text(agent.state.to_string())),
                    (DiffField::TrustLevel, Value::Text(agent.trust_level.to_string())),
                    (DiffField::ShardsDone, Value::Count(agent.accepted)),
                    (DiffField::FailedAttempts, Value::Count(agent.failed)),
                ];
                Some((None, values))
            }
        }
    }

    /// Returns the subject's fields that differ between the two states.
    pub fn changes(self, before: &World, after: &World, adapters: &dyn Adapters) -> Vec<Change> {
        let Some((name, values)) = self.snapshot(after, adapters) else { return Vec::new() };
        let (_, old_values) = self.snapshot(before, adapters).unwrap_or_default();
        let mut changes = Vec::new();
        for (field, value) in values {
            let old_value = old_values.iter().find(|(old_field, _)| *old_field == field).map(|(_, value)| value);
            let is_new_zero = old_value.is_none() && matches!(value, Value::Count(0) | Value::Credits(0));
            if old_value == Some(&value) || is_new_zero {
                continue;
            }
            changes.push(Change {
                subject: self.id(),
                name: name.clone(),
                field,
                before: old_value.map(Value::show),
                after: Some(value.show()),
                difference: value.minus(old_value),
            });
        }
        changes
    }
}

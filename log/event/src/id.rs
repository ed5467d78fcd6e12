//! Identifiers. Except for nodes, an entity's ID is the index of the event that created it.

use core::fmt;
use core::num::ParseIntError;
use core::str::FromStr;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The 1-based position of an event in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema, Default, Debug)]
pub struct EventIndex(pub u64);

impl fmt::Display for EventIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The string is not a valid ID of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an ID such as {expected}")]
pub struct IdError {
    pub expected: &'static str,
}

/// Parses a decimal number with no sign or leading zeros.
fn parse_plain<T: FromStr<Err = ParseIntError>>(text: &str) -> Option<T> {
    let is_plain = text.bytes().all(|b| b.is_ascii_digit()) && (text.len() == 1 || !text.starts_with('0'));
    if is_plain { text.parse().ok() } else { None }
}

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident, $character:literal, $like:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the ID of the entity created by the event at `index`.
            pub fn from_event(index: EventIndex) -> Self {
                $name(index.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($character, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let number = text.strip_prefix($character).filter(|t| !t.is_empty()).and_then(parse_plain);
                number.map($name).ok_or(IdError { expected: $like })
            }
        }
    )*};
}

ids! {
    /// A job.
    JobId, "j", "j1842";
    /// An agent.
    AgentId, "a", "a37";
    /// A project, the unit of isolation.
    ProjectId, "p", "p3";
    /// An API key.
    KeyId, "k", "k9";
    /// A user: a person or a service. The event that creates their first key creates them too.
    UserId, "u", "u9";
    /// A provider, who operates agents and is paid for their work.
    ProviderId, "v", "v12";
    /// A ledger transfer.
    TransferId, "t", "t120";
    /// A hub node. Nodes are numbered from 1 in order of admission, and numbers are never reused.
    NodeId, "n", "n1";
}

/// A shard's 0-based index within its job, counted across all stages.
pub type ShardIndex = u32;
/// An attempt's 1-based number within its shard.
pub type AttemptNumber = u16;
/// An agent's 1-based session counter.
pub type Epoch = u64;
/// A Raft term.
pub type Term = u64;

/// An agent's right to make one attempt at a shard, written `j1842.17.2`. A result counts only while its lease is live.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub struct LeaseId {
    pub job: JobId,
    pub shard: ShardIndex,
    pub attempt: AttemptNumber,
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.job, self.shard, self.attempt)
    }
}

impl fmt::Debug for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for LeaseId {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        if let Some((shard_id, attempt)) = text.rsplit_once('.')
            && let Ok(ShardId { job, shard }) = shard_id.parse()
            && let Some(attempt) = parse_plain(attempt)
        {
            return Ok(LeaseId { job, shard, attempt });
        }
        Err(IdError { expected: "j1842.17.2" })
    }
}

/// A shard of a job, written `j1842.17`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug)]
pub struct ShardId {
    pub job: JobId,
    pub shard: ShardIndex,
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.job, self.shard)
    }
}

impl FromStr for ShardId {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        if let Some((job, shard)) = text.split_once('.')
            && let Ok(job) = job.parse()
            && let Some(shard) = parse_plain(shard)
        {
            return Ok(ShardId { job, shard });
        }
        Err(IdError { expected: "j1842.17" })
    }
}

/// Identifies an *effect*: work that the hub does for a job, but that is too slow to run while applying events. Written
/// `j1842:plan:0`, `j1842:reduce` or `j1842:check`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub enum EffectId {
    /// Split a job's stage into shards.
    Plan { job: JobId, stage: u16 },
    /// Build a job's result document.
    Reduce { job: JobId },
    /// Check the blobs of a job's results. Any node does this as results arrive, so only a failure is recorded.
    Check { job: JobId },
    /// Read the manifest of input files of a job that is waiting for its dependencies. Any other job's manifest is read
    /// when the job is planned.
    List { job: JobId },
}

impl EffectId {
    /// Returns the job that the effect works on.
    pub fn job(self) -> JobId {
        match self {
            EffectId::Plan { job, .. }
            | EffectId::Reduce { job }
            | EffectId::Check { job }
            | EffectId::List { job } => job,
        }
    }
}

impl fmt::Display for EffectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EffectId::Plan { job, stage } => write!(f, "{job}:plan:{stage}"),
            EffectId::Reduce { job } => write!(f, "{job}:reduce"),
            EffectId::Check { job } => write!(f, "{job}:check"),
            EffectId::List { job } => write!(f, "{job}:list"),
        }
    }
}

impl fmt::Debug for EffectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn ids_round_trip() {
        assert_eq!("j1842".parse(), Ok(JobId(1842)));
        assert_eq!("j1842.17.2".parse::<LeaseId>().map(|l| l.to_string()), Ok("j1842.17.2".into()));
        assert_eq!("j1842.17".parse::<ShardId>().map(|l| l.to_string()), Ok("j1842.17".into()));
    }

    #[test]
    fn malformed_ids_are_rejected() {
        for text in ["", "j", "1842", "j-1", "j01", "j1.2", "jj1", "j99999999999999999999", "j+1"] {
            assert!(text.parse::<JobId>().is_err(), "{text:?}");
        }
        for text in ["j1.2", "j1.2.3.4", "j1..3", "j1.2.", "j1.2.70000"] {
            assert!(text.parse::<LeaseId>().is_err(), "{text:?}");
        }
    }
}

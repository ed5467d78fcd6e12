//! The limits that a client can put on a job.
//!
//! The validation of submissions, the export, the REST API, the CLI's flags and the dashboard all iterate over
//! [`JobLimit::ALL`]. A new limit therefore has to be named only in this file and in the rule that enforces it.

use crate::{Credits, named};
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

named! {
    /// A limit of a job. Add new ones at the end, which keeps existing logs readable.
    pub enum JobLimit {
        MaxCredits = "max_credits",
        Deadline = "deadline",
        AgentRetries = "agent_retries",
        MaxConcurrency = "max_concurrency",
        IdleTimeout = "idle_timeout",
    }
}

/// What the amount of a [`JobLimit`] measures.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LimitUnit {
    MicroCredits,
    Milliseconds,
    Count(RangeInclusive<u64>),
}

impl JobLimit {
    /// Returns the limit's unit and its documentation for users.
    pub fn describe(self) -> (LimitUnit, &'static str) {
        use LimitUnit::*;
        match self {
            JobLimit::MaxCredits => (MicroCredits, "Spending limit; completed work is still charged."),
            JobLimit::Deadline => (Milliseconds, "Fail if not finished this long after submission."),
            JobLimit::AgentRetries => (Count(0..=99), "Retries per shard or task when agents fail, by default 4."),
            JobLimit::MaxConcurrency => (Count(1..=1_000_000), "Run at most this many tasks or shards at a time."),
            JobLimit::IdleTimeout => (Milliseconds, "Close an open job that is idle for this long."),
        }
    }

    /// Returns the range of amounts that a client may set for this limit.
    pub fn range(self) -> RangeInclusive<u128> {
        let (unit, _) = self.describe();
        match unit {
            LimitUnit::MicroCredits => 0..=u128::MAX,
            LimitUnit::Milliseconds => 0..=u64::MAX.into(),
            LimitUnit::Count(range) => (*range.start()).into()..=(*range.end()).into(),
        }
    }
}

/// The limits that a job has, with their amounts. Sorted, with each limit at most once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Debug, Default)]
pub struct Limits(pub Vec<(JobLimit, u128)>);

impl Limits {
    /// Returns the amount of a limit, as any type that can hold its [`JobLimit::range`].
    pub fn get<T: TryFrom<u128>>(&self, limit: JobLimit) -> Option<T> {
        let (_, amount) = self.0.iter().find(|(listed, _)| *listed == limit)?;
        T::try_from(*amount).ok()
    }

    /// Sets a limit, or removes it if the amount is `None`.
    pub fn set(&mut self, limit: JobLimit, amount: Option<u128>) {
        self.0.retain(|(known, _)| *known != limit);
        if let Some(amount) = amount {
            self.0.push((limit, amount));
        }
        self.0.sort_unstable();
    }

    /// Returns [`JobLimit::MaxCredits`].
    pub fn max_credits(&self) -> Option<Credits> {
        self.get(JobLimit::MaxCredits).map(Credits)
    }

    /// Returns [`JobLimit::Deadline`].
    pub fn deadline_ms(&self) -> Option<u64> {
        self.get(JobLimit::Deadline)
    }
}

//! Parts of the state that older snapshots do not have.

use super::aggregator::{Partitions, VacantPartitions};
use super::alert::Alert;
use super::backups::Backups;
use super::budgets::Budgets;
use super::earlier_stages::EarlierStages;
use super::failures::Failures;
use super::numbers::Numbers;
use super::placement::Placement;
use super::recalls::Recalls;
use super::scheduler::JobRotation;
use super::verification::Verification;
use super::warranty::Warranties;
use crate::cow::CowMap;
use core::fmt;
use forge_event::*;
use serde::de::{Deserializer, SeqAccess, Visitor};
use serde::ser::{SerializeTuple, Serializer};
use serde::{Deserialize, Serialize};

/// What was added to [`World`](super::World) since 2026-12-18. New parts go last.
///
/// Invariant: stored up to the last part that is not empty, so that a state without them keeps its bytes and its digest.
#[derive(Clone, Debug, Default)]
pub struct Added {
    /// Attempts at shards of open jobs that ended because the agent's disk was full, or, since version 5 of the rules, because the agent
    /// was lost or did not sign. They do not count as the shard's failures.
    pub(crate) excused_counts: CowMap<(JobId, ShardIndex), AttemptNumber>,
    pub verification: Verification,
    /// The results of running stages, apart by agent.
    pub(crate) partitions: Partitions,
    pub(crate) recalls: Recalls,
    /// Unsigned payments that the hub made instead of the job: they go back to the hub if they are voided.
    pub(crate) paid_by_hub: CowMap<TransferId, ()>,
    /// Open jobs that their client paused, with the `job.changed`.
    pub(crate) paused: CowMap<JobId, EventIndex>,
    pub(crate) backups: Backups,
    pub(crate) job_rotation: JobRotation,
    pub warranties: Warranties,
    pub(crate) placement: Placement,
    pub budgets: Budgets,
    /// When jobs ended that changed later, for example because a result was recalled.
    pub(crate) ended_at: CowMap<JobId, Timestamp>,
    pub(crate) numbers: Numbers,
    pub(crate) earlier_stages: EarlierStages,
    pub(crate) failures: Failures,
    /// The settings that an operator changed.
    pub(crate) settings: CowMap<VerificationSetting, u32>,
    /// Of succeeded jobs: providers whose agents computed the result.
    pub provider_counts: CowMap<JobId, u32>,
    pub(crate) vacant_partitions: VacantPartitions,
    pub(crate) alert: Alert,
}

/// Writes and reads the parts in this order.
macro_rules! parts {
    ($($part:ident)*) => {
        const PARTS: usize = [$(stringify!($part)),*].len();

        impl Serialize for Added {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                // Without `..`, so that the compiler asks for a new part here.
                let Added { $($part),* } = self;
                let filled: [bool; PARTS] = [$(!$part.is_empty()),*];
                let count = filled.iter().rposition(|filled| *filled).map_or(0, |last| last + 1);
                let (mut parts, mut stored) = (serializer.serialize_tuple(count)?, 0..count);
                $(if stored.next().is_some() {
                    parts.serialize_element($part)?;
                })*
                parts.end()
            }
        }

        impl<'de> Visitor<'de> for AddedVisitor {
            type Value = Added;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the last parts of a state")
            }

            /// The snapshot's bytes were checked before, so the only possible error is their end: the part is empty.
            fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Added, A::Error> {
                Ok(Added { $($part: parts.next_element().ok().flatten().unwrap_or_default()),* })
            }
        }
    };
}

parts!(
    excused_counts verification partitions recalls paid_by_hub paused backups job_rotation warranties placement budgets ended_at numbers
    earlier_stages failures settings provider_counts vacant_partitions alert
);

struct AddedVisitor;

impl<'de> Deserialize<'de> for Added {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(PARTS, AddedVisitor)
    }
}

//! Which parts of a log a build has verified, and how thoroughly.

use crate::rules::RULES_VERSION;
use alloc::format;
use alloc::string::String;
use forge_event::codec::BatchHeader;
use forge_event::{Digest, Event, EventBatch, Release, RulesVersion, Timestamp, Version};
use serde::{Serialize, Serializer};

/// How thoroughly a build checks a batch.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// The facts were admitted and the decisions were derived again. Only this verifies a batch in full.
    Derived,
    /// The batch was written under another version of the rules, so its events were applied as recorded, without
    /// deriving its decisions again.
    Folded,
    /// The batch has a cluster format that this build cannot apply, so only its place in the hash chain was checked.
    Hashed,
}

impl Check {
    /// Returns the most thorough check that `build` can make of a batch.
    ///
    /// # Errors
    /// If the batch claims to come from this very release, but has another format or rules version. Other builds leave
    /// the full check to the release that a batch names, so if this build accepted the mismatch, no build would reject
    /// such a forged batch.
    pub(super) fn of(batch: &BatchHeader, build: Version) -> Result<Check, String> {
        let has_format = batch.version.format == build.format;
        if has_format && batch.rules_version == RULES_VERSION {
            return Ok(Check::Derived);
        }
        if batch.version.release != build.release {
            let can_apply = has_format || forge_event::applies_format(build.format, batch.version.format);
            return Ok(if can_apply { Check::Folded } else { Check::Hashed });
        }
        Err(format!(
            "the batch claims release {} with rules version {}, but this is release {build} with rules version {}; \
             the batch is forged, or an unreleased build wrote it",
            batch.version, batch.rules_version.0, RULES_VERSION.0
        ))
    }
}

/// A range of consecutive event batches that one release wrote, and how thoroughly this build has checked them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
pub struct CheckedRange {
    pub first_index: u64,
    pub last_index: u64,
    pub batches: u64,
    pub format: u8,
    pub rules_version: RulesVersion,
    /// The release that the batches claim to come from. Only that release, or one with the same format and rules, can
    /// verify them in full.
    #[serde(serialize_with = "as_text")]
    pub release: Release,
    pub check: Check,
    /// The log's hash after the range.
    #[serde(skip)]
    pub head: Digest,
}

impl CheckedRange {
    /// Returns an empty range that starts at `batch`.
    pub(super) fn starting_at(batch: &BatchHeader, check: Check) -> CheckedRange {
        CheckedRange {
            first_index: batch.expected.events.saturating_add(1),
            last_index: batch.expected.events,
            batches: 0,
            format: batch.version.format,
            rules_version: batch.rules_version,
            release: batch.version.release,
            check,
            head: batch.expected.digest,
        }
    }

    /// Returns whether the same build wrote this range and `batch`.
    pub(super) fn has_writer_of(&self, batch: &BatchHeader) -> bool {
        let version = Version { format: self.format, release: self.release };
        version == batch.version && self.rules_version == batch.rules_version
    }
}

/// An upgrade of the log's format that the replay has come across.
///
/// The two formats are joined by a snapshot of the state. A build of the old format checks that the snapshot follows
/// from the earlier batches, and a build of the new format checks that the later batches follow from the snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
pub struct CheckedUpgrade {
    /// The last event of the previous format.
    pub last_index: u64,
    /// The new format.
    pub format: u8,
    /// Whether the snapshot was found to equal the state that the previous format's batches lead to.
    pub snapshot_compared: bool,
    /// Whether the new format's batches were replayed from an import of the snapshot.
    pub import_repeated: bool,
}

/// A point at which the cluster was restored from a backup, or recovered from one node. Any events that had followed are
/// lost, and the log skips the indices that they may have had.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
pub struct Restore {
    /// The `cluster.recovered` event.
    pub index: u64,
    pub at: Timestamp,
    /// The number of skipped indices.
    pub skipped: u64,
    /// The first index after them.
    pub resumed_index: u64,
}

impl Restore {
    /// Returns the restore that a batch records, if any.
    pub(super) fn of(batch: &EventBatch) -> Option<Restore> {
        let Event::ClusterRecovered(e) = &batch.facts.first()?.event else { return None };
        let last = batch.last().0;
        Some(Restore {
            index: batch.first().0,
            at: e.wall,
            skipped: last - batch.last_event().0,
            resumed_index: last + 1,
        })
    }
}

fn as_text<S: Serializer>(release: &Release, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(release)
}

//! The cluster's format, its release and the progress of an upgrade.

use alloc::string::String;
use forge_event::{CLUSTER_FORMAT, ClusterUpgraded, EventIndex, LeaderStarted, Timestamp, UpgradeStarted};
use serde::{Deserialize, Serialize};

/// The last cluster format that kept no daily totals of credits.
const FORMAT_WITHOUT_BOOKS: u8 = 3;

/// An `upgrade.started` event, with the format and the release that the cluster is switching to.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Barrier {
    pub index: EventIndex,
    pub format: u8,
    pub release: String,
}

/// Where the log ended in the previous version of the data format, before the cluster was upgraded.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PreviousFormat {
    pub format: u8,
    /// The release of that format's last leader.
    pub release: String,
    /// The previous format's last event, and its time.
    pub last: EventIndex,
    pub at: Timestamp,
}

/// Which version of the log and state format a cluster uses, which software release it runs, and how far an upgrade has
/// got.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Versions {
    format: u8,
    release: String,
    barrier: Option<Barrier>,
    previous: Option<PreviousFormat>,
    #[serde(default)]
    before_books: Option<PreviousFormat>,
    /// Whether a later release has applied this format's last batches.
    #[serde(default)]
    is_rebuilt: bool,
}

impl Default for Versions {
    fn default() -> Versions {
        Versions {
            format: CLUSTER_FORMAT,
            release: String::new(),
            barrier: None,
            previous: None,
            before_books: None,
            is_rebuilt: false,
        }
    }
}

impl Versions {
    /// Returns the version of the state's data format. The next event batch is written in the same format.
    pub fn format(&self) -> u8 {
        self.format
    }

    /// Returns the release of the most recent leader.
    pub fn release(&self) -> &str {
        &self.release
    }

    /// Returns the `upgrade.started` event if an upgrade is under way: the log in the old format has ended, and the
    /// state has yet to be converted to the new format.
    pub fn barrier(&self) -> Option<&Barrier> {
        self.barrier.as_ref()
    }

    /// Returns where the previous format ended, if the cluster has been upgraded.
    pub fn previous(&self) -> Option<&PreviousFormat> {
        self.previous.as_ref()
    }

    /// Returns where the last format without daily totals of credits ended, if the cluster is that old.
    pub fn before_books(&self) -> Option<&PreviousFormat> {
        self.before_books.as_ref()
    }

    /// Returns whether this is the last state of its format, and a later release has applied the last batches.
    pub fn is_rebuilt(&self) -> bool {
        self.is_rebuilt
    }

    pub(crate) fn mark_rebuilt(&mut self) {
        self.is_rebuilt = true;
    }

    /// Gives an empty state the format of the log's first batch.
    pub(crate) fn begin_with(&mut self, format: u8) {
        self.format = format;
    }

    /// Returns the first event of the current format.
    pub fn first_event(&self) -> EventIndex {
        EventIndex(self.previous().map_or(0, |previous| previous.last.0) + 1)
    }

    /// Returns the event that records an upgrade to a new format, if that event still has to be written: the state has
    /// been converted, but the log, whose last event is `last`, has no batch in the new format yet.
    pub(crate) fn unrecorded_import(&self, last: EventIndex) -> Option<ClusterUpgraded> {
        let previous = self.previous().filter(|previous| previous.last == last)?;
        Some(ClusterUpgraded { previous_format: previous.format, format: self.format })
    }

    pub(super) fn record_leader(&mut self, e: &LeaderStarted) {
        self.release.clone_from(&e.release);
    }

    pub(super) fn set_barrier(&mut self, e: &UpgradeStarted, index: EventIndex) {
        self.barrier = Some(Barrier { index, format: e.format, release: e.release.clone() });
    }

    pub(super) fn lift_barrier(&mut self) {
        self.barrier = None;
    }

    /// Moves on to a later format. The current one ends with event `last`, whose time is `at`.
    pub(crate) fn advance(&mut self, format: u8, last: EventIndex, at: Timestamp) {
        let ended = PreviousFormat { format: self.format, release: self.release.clone(), last, at };
        let without_books =
            self.previous.iter().chain([&ended]).rfind(|earlier| earlier.format <= FORMAT_WITHOUT_BOOKS);
        self.before_books = without_books.cloned().or(self.before_books.take());
        self.previous = Some(ended);
        self.format = format;
        self.is_rebuilt = false;
        self.lift_barrier();
    }
}

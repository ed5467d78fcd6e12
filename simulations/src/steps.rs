//! The steps of an upgrade, and which of them a run has reached.

use std::collections::BTreeMap;
use tokio::sync::watch;

/// A step of an upgrade. It counts as reached when the first node takes it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// The new binary is installed, but not running.
    Installed,
    /// The new binary tries to import a copy of the state.
    Checking,
    /// The check has passed, and the barrier is submitted.
    Submitted,
    /// The barrier is applied, and the snapshot is yet to be written.
    Barrier,
    /// The old binary has stopped, and the new one is about to start.
    Stopped,
    /// The new binary has imported the state.
    Imported,
    /// The first batch of the new format is applied.
    Resumed,
}

impl Step {
    pub(crate) const ALL: [Step; 7] =
        [Step::Installed, Step::Checking, Step::Submitted, Step::Barrier, Step::Stopped, Step::Imported, Step::Resumed];

    /// Returns the names under which a crash and a partition at this step are counted.
    pub(crate) fn fault_names(self) -> (&'static str, &'static str) {
        match self {
            Step::Installed => ("crash after installing", "cut off after installing"),
            Step::Checking => ("crash during the check", "cut off during the check"),
            Step::Submitted => ("crash before the barrier", "cut off before the barrier"),
            Step::Barrier => ("crash at the barrier", "cut off at the barrier"),
            Step::Stopped => ("crash during the switch", "cut off during the switch"),
            Step::Imported => ("crash after the import", "cut off after the import"),
            Step::Resumed => ("crash at the first batch", "cut off at the first batch"),
        }
    }
}

/// The node that was the first to take each step. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Steps(watch::Sender<BTreeMap<Step, u64>>);

impl Steps {
    pub fn reach(&self, step: Step, node: u64) {
        self.0.send_modify(|steps| {
            steps.entry(step).or_insert(node);
        });
    }

    pub fn first_at(&self, step: Step) -> Option<u64> {
        self.0.borrow().get(&step).copied()
    }

    /// Waits for the step, or for a later one if all nodes have skipped it by crashing.
    pub async fn wait_for(&self, step: Step) {
        let mut steps = self.0.subscribe();
        steps.wait_for(|steps| steps.range(step..).next().is_some()).await.expect("`self` is a sender");
    }
}

//! Link conditions: delay, loss, duplication and reordering.

use crate::rng::SimRng;
use crate::trace::Trace;
use std::time::Duration;

/// What happens to a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transit {
    Arrives {
        after: Duration,
    },
    /// The message arrives twice, the second time after `again`.
    Twice {
        after: Duration,
        again: Duration,
    },
    Lost,
    /// A partition blocks the message until the connection times out.
    Cut {
        breaks_after: Duration,
    },
}

/// The conditions that apply to all links.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkConditions {
    /// Minimum and maximum delay.
    pub delay_ms: (u64, u64),
    pub loss_permille: u32,
    pub duplicate_permille: u32,
    /// Probability of an extra delay, which lets later messages overtake this one.
    pub late_permille: u32,
    pub late_ms: (u64, u64),
}

impl LinkConditions {
    /// Returns conditions with minimal delay and no faults.
    pub fn perfect() -> LinkConditions {
        LinkConditions { delay_ms: (1, 2), loss_permille: 0, duplicate_permille: 0, late_permille: 0, late_ms: (1, 1) }
    }

    /// Draws the fate of a message. If `is_numbered`, the protocol detects loss and duplicates itself; otherwise the
    /// stream masks both, and loss only adds latency.
    pub(super) fn transit(&self, distance: Duration, rng: &mut SimRng, trace: &Trace, is_numbered: bool) -> Transit {
        let mut after = distance + rng.ms(self.delay_ms.0, self.delay_ms.1);
        if self.late_permille > 0 && rng.chance(self.late_permille) {
            after += rng.ms(self.late_ms.0, self.late_ms.1);
            trace.count_fault("message delayed");
        }
        if self.loss_permille > 0 && rng.chance(self.loss_permille) {
            trace.count_fault("message lost");
            if is_numbered {
                return Transit::Lost;
            }
            after += rng.ms(30, 200);
        }
        if self.duplicate_permille > 0 && is_numbered && rng.chance(self.duplicate_permille) {
            trace.count_fault("message duplicated");
            return Transit::Twice { after, again: after + rng.ms(0, 20) };
        }
        Transit::Arrives { after }
    }
}

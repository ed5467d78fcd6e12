//! The first frame of a session or an enrolment. Its encoding never changes, so that any two releases can tell whether
//! they are compatible.

use crate::frame;
use crate::message::AgentToHub;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use forge_event::{CLUSTER_FORMAT, RELEASE};
use serde::{Deserialize, Serialize};

/// Maximum length of [`Greeting::release`].
const RELEASE_BYTES_MAX: usize = 48;

/// The sender's release, and the range of cluster format versions whose agent protocol it supports.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Greeting {
    pub release: String,
    pub format_min: u8,
    pub format_max: u8,
}

impl Greeting {
    /// Describes an agent of this build.
    pub fn of_agent() -> Greeting {
        Greeting { release: RELEASE.into(), format_min: CLUSTER_FORMAT, format_max: CLUSTER_FORMAT }
    }

    /// Describes a hub of this build, which also serves the agents of the previous format.
    pub fn of_hub() -> Greeting {
        Greeting { format_min: CLUSTER_FORMAT - 1, ..Greeting::of_agent() }
    }

    /// Encodes the greeting and an agent's first message. Sending them together saves a round trip.
    pub fn followed_by(&self, message: &AgentToHub) -> Vec<u8> {
        let mut bytes = frame::encode(self);
        frame::append(message, &mut bytes);
        bytes
    }

    /// Returns whether the range of formats is not empty, and the release name is safe to record and display.
    pub fn is_valid(&self) -> bool {
        self.format_min <= self.format_max
            && (1..=RELEASE_BYTES_MAX).contains(&self.release.len())
            && self.release.bytes().all(|byte| byte.is_ascii_graphic())
    }

    /// Checks that the agent that sent this greeting has a format in common with a hub.
    ///
    /// # Errors
    /// [`Mismatch`].
    pub fn check_against(&self, hub: Greeting) -> Result<(), Mismatch> {
        if self.format_max < hub.format_min {
            Err(Mismatch::AgentTooOld { agent: self.clone(), hub })
        } else if self.format_min > hub.format_max {
            Err(Mismatch::AgentTooNew { agent: self.clone(), hub })
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "release {} (format {})", self.release, self.format_max)
    }
}

/// Why a hub cannot serve an agent. The text is the reason phrase of [`crate::CloseCode::Incompatible`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Mismatch {
    #[error("the agent's {agent} is too old for the hub's {hub}; install the hub's release on the agent")]
    AgentTooOld { agent: Greeting, hub: Greeting },
    #[error("the agent's {agent} is too new for the hub's {hub}; upgrade the hub, or install its release on the agent")]
    AgentTooNew { agent: Greeting, hub: Greeting },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_needs_a_format_in_common_with_the_hub() {
        let speaking = |format_min, format_max| Greeting { format_min, format_max, ..Greeting::of_agent() };
        let check = |format| speaking(format, format).check_against(speaking(2, 3));
        assert!(matches!(check(1), Err(Mismatch::AgentTooOld { .. })));
        assert_eq!([check(2), check(3)], [Ok(()), Ok(())]);
        assert!(matches!(check(4), Err(Mismatch::AgentTooNew { .. })));
    }
}

//! How a project's storage is divided among its users.

use crate::collections::CowMap;
use crate::digest::impl_root;
use forge_event::{ProjectId, UserId};
use serde::{Deserialize, Serialize};

/// The storage that each user of a project uses. A blob counts towards the user who stored it first, directly or
/// through a job, so the users' bytes add up to the size of the project's blobs.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(super) struct UserStorage {
    /// Only non-zero sizes are stored.
    bytes: CowMap<(ProjectId, Option<UserId>), u64>,
}

impl_root!(UserStorage { bytes });

impl UserStorage {
    /// Returns the number of bytes that each user stores in `project`.
    pub fn of(&self, project: ProjectId) -> impl Iterator<Item = (Option<UserId>, u64)> {
        self.bytes.of(project).map(|(user, bytes)| (*user, *bytes))
    }

    pub fn add(&mut self, project: ProjectId, user: Option<UserId>, bytes: u64) {
        if bytes > 0 {
            *self.bytes.get_or_default((project, user)) += bytes;
        }
    }

    /// Subtracts `bytes` from what the user stores in `project`. Panics if the user stores less.
    pub fn free(&mut self, project: ProjectId, user: Option<UserId>, bytes: u64) {
        let before = self.bytes.remove(&(project, user)).unwrap_or(0);
        self.add(project, user, before.checked_sub(bytes).expect("only what a user has stored is freed"));
    }
}

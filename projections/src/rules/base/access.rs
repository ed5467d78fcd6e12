//! Checks of who is making a request.

use crate::rejection::{Admitted, Rejection, ensure};
use crate::world::World;
use forge_event::{Permission, RequestOrigin, UserId};

/// Checks that a request is made with one of `user`'s own API keys, because nobody else may decide about a user's
/// environment or machines. Any request passes if `user` is `None`.
pub fn require_self(world: &World, by: Option<&RequestOrigin>, user: Option<UserId>) -> Admitted {
    let Some(user) = user else { return Ok(()) };
    ensure(world.tenants.user_of(by.and_then(|by| by.key)) == Some(user), || Rejection::Forbidden {
        permission: Permission::SubmitJobs,
        reason: alloc::format!(
            "only {user} decides what runs in place (in their own folder and environment) as {user}, and on which \
             machines"
        ),
    })
}

//! Waiting through outages. A new command to an unreachable hub fails quickly, but one whose job the hub has accepted
//! outlasts any outage. Requests and transfers both ask here whether to try again.

use crate::{Client, Notice};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long an outage lasts before it is reported. A shorter one, such as an election, is not worth a message.
const REPORTED_AFTER: Duration = Duration::from_secs(2);

/// Whether a client waits for a hub that is unreachable or in trouble.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RetryPolicy {
    /// Calls fail after their [`Timeouts`](crate::Timeouts).
    #[default]
    Limited,
    /// Becomes [`RetryPolicy::Unlimited`] once a call has succeeded, or a write may have.
    OnceAccepted,
    /// Only [`Client::set_timeout`] ends the wait.
    Unlimited,
}

#[derive(Default)]
pub(crate) struct Outage(Mutex<State>);

#[derive(Default)]
struct State {
    retry_policy: RetryPolicy,
    /// The number of calls that have been failing for a while. Only the first one reports that.
    waiting_count: usize,
}

impl Outage {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the hub has accepted a call, or may have.
    pub fn accepted(&self) {
        let mut state = self.state();
        if state.retry_policy == RetryPolicy::OnceAccepted {
            state.retry_policy = RetryPolicy::Unlimited;
        }
    }
}

impl Client {
    /// Sets how long all calls wait from now on, including those that are under way.
    pub fn set_retry_policy(&self, retry_policy: RetryPolicy) {
        self.outage.state().retry_policy = retry_policy;
    }

    /// Returns how long calls currently wait for an unreachable hub.
    pub fn retry_policy(&self) -> RetryPolicy {
        self.outage.state().retry_policy
    }
}

/// One call's wait for the hub.
pub(crate) struct Wait<'a> {
    client: &'a Client,
    first_failure: Option<Instant>,
    is_counted: bool,
}

impl<'a> Wait<'a> {
    pub fn new(client: &'a Client) -> Wait<'a> {
        Wait { client, first_failure: None, is_counted: false }
    }

    /// Returns whether the client waits through outages, and so retries a transient failure however long it has lasted.
    pub fn should_retry(&mut self, cause: &dyn std::fmt::Display) -> bool {
        let client = self.client;
        if client.retry_policy() != RetryPolicy::Unlimited || client.deadline().is_some_and(|at| at <= Instant::now()) {
            return false;
        }
        // Of all the calls that wait through one outage, only the first reports it.
        if !self.is_counted && self.first_failure.get_or_insert_with(Instant::now).elapsed() >= REPORTED_AFTER {
            self.is_counted = true;
            let mut state = client.outage.state();
            state.waiting_count += 1;
            if state.waiting_count == 1 {
                drop(state);
                client.notify(Notice::Waiting { cause: &cause.to_string() });
            }
        }
        true
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.is_counted {
            self.client.outage.state().waiting_count -= 1;
        }
    }
}

//! Decides whether a call keeps retrying while the hub is unreachable. A CLI command that has not reached the hub yet
//! fails quickly, but once the hub has accepted its job, the command waits through any outage. Buffered requests and
//! file transfers both use this module.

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
    /// Calls retry transient failures indefinitely, or until the deadline from [`Client::set_timeout`].
    Unlimited,
}

#[derive(Default)]
pub(crate) struct Outage(Mutex<State>);

#[derive(Default)]
struct State {
    retry_policy: RetryPolicy,
    /// The number of calls that have been failing for at least `REPORTED_AFTER`. Only the first of them reports the
    /// outage.
    waiting_count: usize,
}

impl Outage {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the hub has accepted a call, or may have. Under `RetryPolicy::OnceAccepted`, calls wait through
    /// outages from then on.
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

/// Tracks how long one call has been failing, in order to decide whether it retries and when the outage is reported.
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

//! Long polling: `Prefer: wait=30` or `?wait=30s` holds a response until a job changes or finishes.

use super::request::ApiRequest;
use super::response::ApiError;
use forge_api::{Problem, text};
use forge_event::DurationMs;
use forge_projections::World;
use std::time::Duration;
use tokio::time::Instant;

const TIMEOUT_MAX: DurationMs = DurationMs(60_000);
/// Upper bound on the pause between checks while the log is busy.
const PAUSE_MAX: Duration = Duration::from_millis(25);
/// Between checks of the state, a long poll pauses for the time that it has already waited divided by this. Short waits
/// thus end promptly, and long ones use little CPU time.
const PAUSE_DIVISOR: u32 = 16;

/// How long a request waits, and for what.
#[derive(Clone, Copy)]
pub struct LongPoll {
    pub timeout: DurationMs,
    /// Wait for a change after this index. If `None`, wait until the job finishes.
    pub since: Option<u64>,
}

/// Parses a whole number of seconds, saturating on overflow.
fn seconds(text: &str) -> Option<DurationMs> {
    text.trim().parse().ok().map(|seconds: u64| DurationMs(seconds.saturating_mul(1000)))
}

impl LongPoll {
    /// Parses `wait`, `until`, `since` and the `Prefer` header. Returns `None` if the request is not a long poll.
    ///
    /// # Errors
    /// 400 for a malformed parameter.
    pub fn parse(request: &ApiRequest) -> Result<Option<LongPoll>, ApiError> {
        // Either a duration with a unit, or a bare number of seconds.
        let wait = request.parse_parameter("wait", |t| text::duration(t).or_else(|e| seconds(t).ok_or(e)))?;
        let preferences = request.headers.get_all("prefer").iter().filter_map(|v| v.to_str().ok());
        let preferred_wait = preferences.flat_map(|v| v.split([',', ';'])).find_map(|p| p.trim().strip_prefix("wait="));
        let preferred_wait = preferred_wait.and_then(seconds);
        let since = request.parse_parameter("since", str::parse::<u64>)?;
        let since = match request.parameter("until") {
            None => since,
            // Waiting for the job's end overrides waiting for any change after `since`.
            Some("terminal") => None,
            Some(_) => return Err(Problem::bad_parameter("until", "expected `terminal`").into()),
        };
        let Some(timeout) = wait.or(preferred_wait) else { return Ok(None) };
        Ok(Some(LongPoll { timeout: timeout.min(TIMEOUT_MAX), since }))
    }

    /// Returns the value of the `Preference-Applied` header.
    pub fn applied(&self) -> String {
        format!("wait={}", self.timeout.0 / 1000)
    }

    /// Waits until `done` holds for this node's state. Returns `false` on timeout or shutdown, or if the node stops
    /// following the log.
    pub async fn until(&self, request: &ApiRequest, mut done: impl FnMut(&World) -> bool) -> bool {
        let started = Instant::now();
        let deadline = request.deadline.min(started + Duration::from_millis(self.timeout.0));
        let mut applied = request.hub().applied();
        let mut stalled = std::pin::pin!(request.hub().until_stalled());
        loop {
            applied.borrow_and_update();
            if request.hub().read(&mut done) {
                return true;
            }
            // The longer the poll has lasted, the less often it checks the state.
            let pause = (started.elapsed() / PAUSE_DIVISOR).min(PAUSE_MAX);
            // Skip a pause below one millisecond, which the timer would round up.
            if pause.as_millis() > 0 {
                tokio::time::sleep(pause).await;
            }
            tokio::select! {
                biased;
                () = request.rest.shutdown.cancelled() => return false,
                () = &mut stalled => return false,
                () = tokio::time::sleep_until(deadline) => return false,
                changed = applied.changed() => if changed.is_err() { return false },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_timeout_saturates() {
        assert_eq!(seconds(" 30 "), Some(DurationMs(30_000)));
        assert_eq!(seconds("18446744073709551615"), Some(DurationMs(u64::MAX)));
        assert_eq!(seconds("soon"), None);
    }
}

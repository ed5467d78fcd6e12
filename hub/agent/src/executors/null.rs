//! The `null` executor: sleeps, then returns zeros.

use crate::attempt::AgentHost;
use forge_adapters::null::Payload;
use forge_kernels::host::Stop;
use std::time::{Duration, Instant};

/// Maximum sleep between progress reports.
const SLICE: Duration = Duration::from_millis(2);

/// Runs a shard.
///
/// # Errors
/// [`Stop::BadPayload`] or [`Stop::Cancelled`].
pub fn run(payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
    let payload = Payload::decode(payload).ok_or(Stop::BadPayload)?;
    if payload.sleep_us > 0 {
        sleep(Duration::from_micros(payload.sleep_us.into()), host)?;
    }
    Ok(vec![0; payload.result_bytes as usize])
}

/// Sleeps in short steps, and reports progress after each.
fn sleep(duration: Duration, host: &mut dyn AgentHost) -> Result<(), Stop> {
    let start = Instant::now();
    while let Some(left) = duration.checked_sub(start.elapsed()).filter(|left| !left.is_zero()) {
        std::thread::sleep(left.min(SLICE));
        host.progress(start.elapsed().as_micros() as u64, duration.as_micros() as u64)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_kernels::host::Bare;

    #[test]
    fn result_is_the_requested_number_of_zeros() {
        let payload = |sleep_us, result_bytes| Payload { sleep_us, result_bytes }.encode();
        assert_eq!(run(&payload(0, 0), &mut Bare), Ok(vec![]));
        assert_eq!(run(&payload(10, 3), &mut Bare), Ok(vec![0; 3]));
    }
}

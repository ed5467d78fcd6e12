//! CUBIC congestion control that tolerates occasional packet loss.
//!
//! CUBIC treats every lost packet as congestion and shrinks its window by about a third. On a path with a constant 2%
//! loss, such as a radio link, the window stays at a handful of packets and a 32 KiB result takes several round trips.
//! This controller reacts to a loss only if the round-trip time shows a queue, as TCP Veno does, or if more than 1/16
//! of recent bytes have been lost, as when a shallow queue overflows.

use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;
use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Packet loss is tolerated until the lost bytes exceed `RECENT_BYTES` divided by this value.
const TOLERATED_OF: u64 = 16;
/// The number of most recently sent bytes over which the loss rate is measured.
const RECENT_BYTES: u64 = 384 * 1024;

/// A round trip that exceeds the shortest one by this much indicates queueing on the path.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(40);

/// Builds a loss-tolerant controller for each connection.
#[derive(Debug, Default)]
pub struct LossTolerantConfig {
    cubic: Arc<CubicConfig>,
}

impl ControllerFactory for LossTolerantConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::clone(&self.cubic).build(now, current_mtu);
        Box::new(LossTolerant { cubic, recent: RecentTraffic::default(), is_queueing: false })
    }
}

/// Bytes sent recently, and how many of them were lost.
#[derive(Clone, Copy, Default, Debug)]
struct RecentTraffic {
    /// Bytes delivered or lost. Both counters are halved when this exceeds [`RECENT_BYTES`].
    sent: u64,
    lost: u64,
}

impl RecentTraffic {
    /// Counts bytes that were delivered or lost. Halving both counters makes older traffic fade.
    fn delivered(&mut self, bytes: u64) {
        self.sent += bytes;
        if self.sent > RECENT_BYTES {
            self.sent /= 2;
            self.lost /= 2;
        }
    }

    /// Records a loss. Returns `true`, and resets the loss counter, if the threshold is exceeded.
    fn lost(&mut self, bytes: u64) -> bool {
        self.lost += bytes;
        // Lost bytes count as recent traffic too.
        self.delivered(bytes);
        let is_too_much = self.lost > RECENT_BYTES / TOLERATED_OF;
        if is_too_much {
            self.lost = 0;
        }
        is_too_much
    }
}

/// A congestion controller that forwards everything to CUBIC, except occasional packet losses that show no sign of
/// congestion.
struct LossTolerant {
    cubic: Box<dyn Controller>,
    recent: RecentTraffic,
    is_queueing: bool,
}

impl Controller for LossTolerant {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.recent.delivered(bytes);
        self.is_queueing = rtt.get() > rtt.min() + QUEUE_DELAY_MIN;
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_packet_num_acked: Option<u64>) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        // A congestion event without lost bytes is a router's explicit signal (an ECN mark), which is never ignored.
        let is_mark = lost_bytes == 0;
        // `lost` is evaluated first because every loss must be recorded.
        if self.recent.lost(lost_bytes) || self.is_queueing || is_mark || is_persistent {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn metrics(&self) -> ControllerMetrics {
        self.cubic.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(LossTolerant { cubic: self.cubic.clone_box(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u64 = 1452;

    /// Sends 10,000 packets, losing one in `of`, and returns the number of congestion events.
    fn counted_losses(of: u64) -> usize {
        let mut recent = RecentTraffic::default();
        let mut counts = |number: u64| match number % of {
            0 => recent.lost(PACKET),
            _ => {
                recent.delivered(PACKET);
                false
            }
        };
        (0..10_000).filter(|number| counts(*number)).count()
    }

    #[test]
    fn one_loss_in_fifty_is_ignored_and_one_in_eight_is_not() {
        assert_eq!(counted_losses(50), 0);
        assert!(counted_losses(8) > 10, "too few congestion events: {}", counted_losses(8));
    }

    #[test]
    fn window_shrinks_when_a_queue_overflows_and_not_before() {
        let now = Instant::now();
        let mut controller = Arc::new(LossTolerantConfig::default()).build(now, PACKET as u16);
        let window = controller.window();
        for _ in 0..10 {
            controller.on_congestion_event(now, now, false, PACKET);
        }
        assert_eq!(controller.window(), window);
        controller.on_congestion_event(now, now, false, 10 * PACKET);
        assert!(controller.window() < window, "the window stayed at {window} bytes");
    }

    #[test]
    fn marks_and_persistent_congestion_always_count() {
        for (is_persistent, lost) in [(false, 0), (true, PACKET)] {
            let now = Instant::now();
            let mut controller = Arc::new(LossTolerantConfig::default()).build(now, PACKET as u16);
            let window = controller.window();
            controller.on_congestion_event(now, now, is_persistent, lost);
            assert!(controller.window() < window, "the window stayed at {window} bytes");
        }
    }
}

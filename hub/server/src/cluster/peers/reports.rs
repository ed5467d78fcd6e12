//! Exchanges the [`Report`]s in which nodes describe their own health and connectivity. Each node builds its
//! [`Topology`] from them.

use super::Peers;
use super::request::{PeerRequest, PeerResponse, request};
use crate::cluster::health::is_sound;
use crate::cluster::topology::{REPORT_AGE_MAX, Report, Topology};
use crate::handle::Fitness;
use forge_event::NodeId;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The latest health report of each other node, and the instant from which the report's `age` continues to count.
#[derive(Debug, Default)]
pub(super) struct Reports(Mutex<BTreeMap<NodeId, (Report, Instant)>>);

impl Reports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Report, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a node's health report, unless a newer one is known. The report's age is counted on from `asked_at`, when
    /// it was requested, rather than from its arrival. Passing a report back and forth therefore never makes it look
    /// younger.
    fn add(&self, report: Report, asked_at: Instant) {
        let mut known = self.lock();
        let age = report.age.saturating_add(asked_at.elapsed());
        if known.get(&report.node).is_none_or(|(old, at)| age < old.age.saturating_add(at.elapsed())) {
            known.insert(report.node, (report, asked_at));
        }
    }

    /// Returns the reports with their present ages, and forgets those that have expired.
    fn current(&self) -> Vec<Report> {
        let mut known = self.lock();
        known.retain(|_, (report, at)| report.age.saturating_add(at.elapsed()) <= REPORT_AGE_MAX);
        known.values().map(|(report, at)| Report { age: report.age + at.elapsed(), ..report.clone() }).collect()
    }
}

impl Peers {
    /// Returns what this node knows about the whole cluster. Nodes that have announced their shutdown are left out.
    pub fn topology(&self) -> Topology {
        let others = self.reports.current().into_iter().filter(|report| !self.statuses.is_stopped(report.node));
        Topology::new(others.chain([self.own_report()]))
    }

    fn own_report(&self) -> Report {
        let hub = &self.hub;
        let slowest_disk = hub.disks().slowest();
        Report {
            node: hub.node(),
            age: Duration::ZERO,
            reaches: self.statuses.round_trips().into_keys().collect(),
            is_starting: !self.statuses.had_time_to_poll(),
            leader: hub.working_leader(),
            slowest_disk,
            is_withdrawn: hub.fitness() == Fitness::Withdrawn,
            is_sound: !slowest_disk.hangs() && is_sound(&self.node_info_from_memory(), &hub.log().status()),
        }
    }

    /// Asks the other nodes for their reports now, and records each response as it arrives.
    pub async fn refresh_reports(&self) {
        let others = &self.other_nodes();
        let requests = others.iter().map(async |node| {
            let asked_at = Instant::now();
            if let Ok((PeerResponse::Reports(reports), _)) = request(&self.transport, *node, PeerRequest::Reports).await
            {
                for report in reports.into_iter().filter(|report| others.contains(&report.node)) {
                    self.reports.add(report, asked_at);
                }
            }
        });
        join_all(requests).await;
    }

    /// Polls the reports of the other nodes. Never returns.
    pub async fn poll_reports(&self) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The rounds overlap, so that waiting for a node that is down does not let the reports of the others expire.
        // Requests time out, which bounds their number.
        let mut rounds = FuturesUnordered::new();
        loop {
            tokio::select! { biased;
                Some(()) = rounds.next() => {}
                _ = ticks.tick() => rounds.push(self.refresh_reports()),
            }
        }
    }
}

//! Triggers heartbeats and elections. openraft's own timers are not used, because they are fixed, and would limit the
//! round-trip time between nodes.

use crate::apply::{AppliedProgress, Applier};
use crate::disk_timer::DiskTimer;
use crate::election::{HEARTBEAT_INTERVAL, SharedTimer};
use crate::random::draw;
use crate::rollback::RollbackDetector;
use crate::silence::{QuorumCheck, Silence};
use crate::types::Types;
use forge_event::Term;
use openraft::Raft;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// The task that triggers one node's heartbeats and elections, with the state that it needs for that.
pub struct Timers {
    pub raft: Raft<Types, Applier>,
    pub election_timer: SharedTimer,
    pub write_timer: Arc<DiskTimer>,
    pub silence: Arc<Silence>,
    pub rollback_detector: Arc<RollbackDetector>,
    pub progress: AppliedProgress,
}

impl Timers {
    /// Triggers heartbeats and elections until Raft stops.
    pub async fn run(self) {
        while self.follow().await.is_ok() && self.lead().await.is_ok() {}
    }

    /// Returns the current term, and whether this node leads in it.
    fn role(&self) -> (Term, bool) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.state.is_leader())
    }

    /// Returns whether this node is waiting for its own disk. Raft handles no message while it writes a vote, so the
    /// silence of the other nodes then means nothing.
    fn is_waiting_for_disk(&self) -> bool {
        self.write_timer.pending() > HEARTBEAT_INTERVAL
    }

    /// Starts an election whenever the timer expires. Returns once this node leads.
    async fn follow(&self) -> Result<(), Fatal<Types>> {
        let mut jitter = draw();
        while let (term, false) = self.role() {
            let wait = {
                let mut timer = self.election_timer.lock();
                timer.set_write_time(self.write_timer.last());
                if self.is_waiting_for_disk() {
                    timer.postpone(Instant::now());
                }
                timer.poll(term, jitter, Instant::now())
            };
            if wait.is_none() && self.may_campaign() {
                jitter = draw();
                self.raft.trigger().elect(true).await?;
            }
            sleep(wait.unwrap_or(HEARTBEAT_INTERVAL)).await;
        }
        Ok(())
    }

    fn may_campaign(&self) -> bool {
        !self.rollback_detector.is_repairing() && !self.progress.is_superseded() && !self.silence.is_withdrawn()
    }

    /// Sends heartbeats. If no majority responds, it [falls silent](crate::silence) from time to time, so that the
    /// other nodes can elect a new leader. Returns once this node no longer leads.
    async fn lead(&self) -> Result<(), Fatal<Types>> {
        let metrics = self.raft.metrics();
        let mut quorum_check = QuorumCheck::new();
        while let (_, true) = self.role() {
            let (ack, is_only_voter) = {
                let metrics = metrics.borrow_watched();
                (metrics.last_quorum_acked, metrics.membership_config.membership().voter_ids().count() == 1)
            };
            let should_yield = !is_only_voter && !self.is_waiting_for_disk() && quorum_check.should_yield(ack);
            self.silence.set_yielding(should_yield);
            self.raft.trigger().heartbeat().await?;
            sleep(HEARTBEAT_INTERVAL).await;
        }
        self.silence.set_yielding(false);
        Ok(())
    }
}

//! Distinguishes the loss of all agents at once, which is probably the hub's fault, from individual failures.
//!
//! Source: the node lifecycle controller of Kubernetes, which stops evicting pods while all nodes are unreachable.
//!
//! A *loss* is the end of an agent's session. An agent is *missing* if it was lost recently while it had work, and has
//! not returned. When the last connected agent is lost and some are missing, the *lease clock* is paused, so that no
//! lease expires. A `Deadline` is a reading of that clock, whereas `Elapsed` time keeps running during a pause.

use super::Lost;
use crate::cluster::{Deadline, Now};
use crate::collections::CowMap;
use crate::digest::impl_root;
use forge_event::{AgentId, DurationMs, Elapsed, EventIndex};
use serde::{Deserialize, Serialize};

/// Agents that disconnect within this window count as lost at the same time.
const WINDOW_MS: u64 = 10_000;
/// How long the pause of all leases lasts after an agent has connected, which shows that the hub can be reached.
const RETURN_TIME: DurationMs = DurationMs(15_000);
/// The longest time by which a pause of all leases is extended beyond [`RETURN_TIME`] while agents are still
/// reconnecting. Without this limit, a provider could keep leases paused by reconnecting many agents slowly.
const EXTENSION_MAX: DurationMs = DurationMs(600_000);
/// How long the pause of all leases lasts at most while no agent is connected.
const PAUSE_MAX: DurationMs = DurationMs(7 * 86_400_000);

/// A period in which no lease can expire, because the hub has lost all of its agents at once and is probably at fault
/// itself.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
struct Pause {
    started: Now,
    /// When an agent first connected during the pause.
    first_return: Option<Now>,
    /// Extra time that the pause lasts after `first_return`, because agents may have been unable to reconnect: the hub
    /// was busy admitting other agents, or had no leader.
    #[serde(default)]
    extension: DurationMs,
}

/// The agents that have disconnected recently and have not reconnected. If all agents disconnect at once, the hub is
/// probably at fault, and pauses all leases.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Losses {
    /// For each disconnect, when it happened and whether the agent had work. The key is the event that recorded the
    /// disconnect, and the agent.
    recent: CowMap<(EventIndex, AgentId), (Deadline, bool)>,
    missing_count: u64,
    pause: Option<Pause>,
}

impl_root!(Losses { recent; missing_count, pause });

impl Losses {
    /// Treats a pause as if an agent had been connected since it began.
    pub(crate) fn note_reachable(&mut self) {
        if let Some(pause) = &mut self.pause {
            pause.first_return.get_or_insert(pause.started);
        }
    }

    /// Returns how many of the recently lost agents had work.
    pub fn missing_count(&self) -> u64 {
        self.missing_count
    }

    /// Returns the `leases.paused` event, if leases are paused.
    pub fn paused_by(&self) -> Option<EventIndex> {
        self.pause.map(|pause| pause.started.index)
    }

    /// Returns for how long leases have been paused, or 0 if they are not.
    pub(crate) fn paused_for(&self, now: Elapsed) -> DurationMs {
        self.pause.map(|pause| now.since(pause.started.elapsed)).unwrap_or_default()
    }

    /// Returns the event that disconnected the most recently lost agent.
    pub(crate) fn latest(&self) -> Option<EventIndex> {
        self.recent.last().map(|((index, _), _)| *index)
    }

    /// Returns whether leases have to be paused, because the last agents have just been lost and some of them had work.
    pub(crate) fn calls_for_pause(&self, connected_count: u64, now: Deadline) -> bool {
        let is_unreachable = connected_count == 0;
        let is_last_loss_recent = self.recent.last().is_some_and(|(_, (since, _))| now.0 < since.0 + WINDOW_MS);
        self.pause.is_none() && is_unreachable && is_last_loss_recent && self.missing_count > 0
    }

    /// Returns when the pause of all leases ends, if there is one.
    pub(crate) fn pause_end(&self) -> Option<Elapsed> {
        let Pause { started, first_return, extension } = self.pause?;
        Some(match first_return {
            // No agent is missing any more, so the pause is already over.
            _ if self.missing_count == 0 => started.elapsed,
            Some(first_return) => first_return.elapsed.after(extension.min(EXTENSION_MAX)).after(RETURN_TIME),
            None => started.elapsed.after(PAUSE_MAX),
        })
    }

    /// Records the loss of an agent, and forgets the losses that are too old to count as simultaneous with it.
    pub(crate) fn add(&mut self, agent: AgentId, lost: Lost, has_work: bool) {
        self.remove_while(|_, since| since.0 + WINDOW_MS <= lost.since.0);
        self.recent.insert((lost.index, agent), (lost.since, has_work));
        if has_work {
            self.missing_count += 1;
        }
    }

    pub(super) fn remove(&mut self, agent: AgentId, lost_by: EventIndex) {
        if let Some((_, had_work)) = self.recent.remove(&(lost_by, agent)) {
            self.missing_count -= u64::from(had_work);
        }
    }

    /// Records that an agent has connected while all leases are paused, and does nothing at other times. `lost` is the
    /// end of the agent's previous session, if it had one.
    ///
    /// A hub can admit many agents only gradually. So each agent that returns from the outage restarts the countdown to
    /// the end of the pause, which gives the remaining agents time to reconnect.
    pub(super) fn note_connection(&mut self, lost: Option<Lost>, now: Now) {
        let Some(pause) = &mut self.pause else { return };
        let first_return = *pause.first_return.get_or_insert(now);
        if lost.is_some_and(|lost| lost.index < first_return.index) {
            pause.extension = now.elapsed.since(first_return.elapsed);
        }
    }

    /// Extends the pause of all leases by `outage`, a time in which the cluster had no leader and so no agent could
    /// reconnect. Does nothing unless a first agent has reconnected, which starts the countdown to the end of the
    /// pause.
    pub(crate) fn skip_outage(&mut self, outage: DurationMs) {
        if let Some(pause) = &mut self.pause
            && pause.first_return.is_some()
        {
            pause.extension.0 += outage.0;
        }
    }

    pub(crate) fn pause(&mut self, now: Now) {
        self.pause = Some(Pause { started: now, first_return: None, extension: DurationMs(0) });
    }

    /// Ends the pause of the lease clock, and stops waiting for the agents that were lost before the hub was reachable
    /// again. Agents that were lost since then can start another pause.
    pub(crate) fn resume(&mut self, now: Now) {
        let pause = self.pause.take().expect("only paused leases are resumed");
        let reachable_since = pause.first_return.unwrap_or(now).index;
        self.remove_while(|lost_by, _| lost_by < reachable_since);
    }

    /// Removes losses, oldest first, while `is_old` holds for their event and time.
    fn remove_while(&mut self, is_old: impl Fn(EventIndex, Deadline) -> bool) {
        while let Some(&(lost_by, agent)) = self.recent.first_key()
            && self.recent.get(&(lost_by, agent)).is_some_and(|(since, _)| is_old(lost_by, *since))
        {
            self.remove(agent, lost_by);
        }
    }
}

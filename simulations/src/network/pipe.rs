//! One direction of a connection, carrying ordered streams of messages.

use super::votes::Votes;
use super::{Endpoint, Network, Transit};
use crate::clock::sleep_until;
use crate::lock;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum number of messages in flight before the sender blocks.
const IN_FLIGHT_MAX: usize = 256;

/// How a pipe ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// Closed by the sender with this code, after all its messages were delivered.
    Closed(u32),
    Broken,
}

/// Which Raft vote messages a pipe carries. Both pipes of a link share one [`Votes`].
pub(super) enum VoteMessages {
    None,
    Requests(Arc<Votes>),
    Responses(Arc<Votes>),
}

/// Messages from one endpoint to another.
pub struct Pipe {
    network: Network,
    pub(super) number: u64,
    pub(super) from: Endpoint,
    pub(super) to: Endpoint,
    /// Whether messages carry sequence numbers, so that the receiver detects loss and duplicates.
    pub(super) is_numbered: bool,
    pub(super) votes: VoteMessages,
    state: Mutex<State>,
    arrived: Notify,
    room: Notify,
}

#[derive(Default)]
struct State {
    in_flight: BTreeMap<(Instant, u64), (u64, Bytes)>,
    /// Arrival time of the latest message in each stream.
    last: BTreeMap<u64, Instant>,
    sent: u64,
    latest_taken: u64,
    end: Option<(Instant, End)>,
}

impl Pipe {
    pub(super) fn new(
        network: Network,
        number: u64,
        from: Endpoint,
        to: Endpoint,
        is_numbered: bool,
        votes: VoteMessages,
    ) -> Pipe {
        let state = Mutex::default();
        let arrived = Notify::new();
        let room = Notify::new();
        Pipe { network, number, from, to, is_numbered, votes, state, arrived, room }
    }

    /// Returns the one-way delay that is due to distance.
    pub(super) fn delay(&self) -> Duration {
        lock(&self.network.0).geography.delay(self.from, self.to)
    }

    pub(super) fn count_fault(&self, fault: &'static str) {
        self.network.count_fault(fault);
    }

    /// Ends the pipe at `at`, unless it ends earlier.
    pub(super) fn end(&self, end: End, at: Instant) {
        let mut state = lock(&self.state);
        if state.end.is_none_or(|(before, _)| at < before) {
            state.end = Some((at, end));
        }
        drop(state);
        self.arrived.notify_one();
        self.room.notify_one();
    }

    /// Closes the pipe once all messages in flight have arrived.
    pub fn close(&self, code: u32) {
        let mut state = lock(&self.state);
        let last = state.in_flight.last_key_value().map(|((at, _), _)| *at);
        let at = last.unwrap_or_else(Instant::now).max(Instant::now() + Duration::from_millis(1));
        if state.end.is_none() {
            state.end = Some((at, End::Closed(code)));
        }
        drop(state);
        self.arrived.notify_one();
    }

    /// Sends a message.
    ///
    /// # Errors
    /// Fails if the pipe is closed or broken.
    pub fn put(&self, stream: u64, message: Bytes) -> io::Result<()> {
        if self.has_ended() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.network.note_promise(self, &message);
        let transit = self.network.transit(self, &message);
        let now = Instant::now();
        let mut state = lock(&self.state);
        let mut arrive = |after: Duration, message: Bytes| {
            // Streams preserve order, but numbered messages may be reordered.
            let before = if self.is_numbered { None } else { state.last.get(&stream).copied() };
            let at = (now + after).max(before.unwrap_or(now));
            state.last.insert(stream, at);
            state.sent += 1;
            let key = (at, state.sent);
            state.in_flight.insert(key, (stream, message));
        };
        match transit {
            Transit::Arrives { after } => arrive(after, message),
            Transit::Twice { after, again } => {
                arrive(after, message.clone());
                arrive(again, message);
            }
            Transit::Lost => {}
            Transit::Cut { breaks_after } => {
                drop(state);
                self.end(End::Broken, now + breaks_after);
                return Ok(());
            }
        }
        drop(state);
        self.arrived.notify_one();
        Ok(())
    }

    /// Like [`Pipe::put`], but waits for capacity.
    pub(super) async fn send(&self, message: Bytes) -> io::Result<()> {
        while lock(&self.state).in_flight.len() >= IN_FLIGHT_MAX && !self.has_ended() {
            self.room.notified().await;
        }
        self.put(0, message)
    }

    fn has_ended(&self) -> bool {
        lock(&self.state).end.is_some_and(|(at, end)| at <= Instant::now() || matches!(end, End::Closed(_)))
    }

    /// Receives the next message and its stream ID. Cancel safe; supports a single receiver.
    pub async fn take(&self) -> Result<(u64, Bytes), End> {
        loop {
            let next = match self.poll_take() {
                Ok(taken) => return taken,
                Err(next) => next,
            };
            tokio::select! {
                biased;
                () = self.arrived.notified() => {}
                () = sleep_until(next) => {}
            }
        }
    }

    /// Returns a message or the end of the pipe if one is due, or else the time of the next arrival.
    fn poll_take(&self) -> Result<Result<(u64, Bytes), End>, Option<Instant>> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let first = state.in_flight.first_key_value().map(|((at, _), _)| *at);
        if let Some((at, end)) = state.end
            && at <= now
            && (end == End::Broken || first.is_none_or(|first| first > now))
        {
            return Ok(Err(end));
        }
        if first.is_some_and(|at| at <= now)
            && let Some(((_, number), (stream, message))) = state.in_flight.pop_first()
        {
            let overtaken = number < state.latest_taken;
            state.latest_taken = state.latest_taken.max(number);
            drop(state);
            self.room.notify_one();
            self.network.note_arrived(self, &message);
            if overtaken {
                self.count_fault("message reordered");
            }
            return Ok(Ok((stream, message)));
        }
        Err(first.into_iter().chain(state.end.map(|(at, _)| at)).min())
    }
}

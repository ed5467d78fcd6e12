//! The *horizon*: the last event that this build cannot read, because it has been pruned or has an earlier cluster format.
//!
//! Every reader of events starts after it, and the log keeps a snapshot of the state at that point.

use forge_event::EventIndex;
use forge_log::{Handover, Log, ReadError};

/// Returns the log's horizon: the index of the last event that cannot be read, because it was pruned or has an earlier
/// cluster format. Returns 0 if the whole log can be read.
pub fn of(log: &dyn Log) -> EventIndex {
    match upgrade(log) {
        Some(handover) => handover.last(),
        None => log.pruned(),
    }
}

/// Returns the latest upgrade, at which the readable part of the log begins. Returns `None` if there has been no
/// upgrade, or the log has been pruned beyond it.
pub fn upgrade(log: &dyn Log) -> Option<Handover> {
    log.handovers().pop().filter(|handover| handover.last() >= log.pruned())
}

/// Returns why an event from before the readable part of the log is unavailable: it has been pruned, or it precedes an
/// upgrade (a handover) and is in an older format.
pub fn error_at(log: &dyn Log, index: EventIndex) -> ReadError {
    let last_pruned = log.pruned();
    match log.handovers().into_iter().find(|handover| index <= handover.last()) {
        Some(handover) if index > last_pruned || handover.last() == last_pruned => {
            ReadError::OtherFormat { last: handover.last(), version: handover.version }
        }
        _ => ReadError::Pruned { last: last_pruned },
    }
}

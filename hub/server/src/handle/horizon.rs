//! The *horizon*: the last event that this build cannot replay, because it has been pruned or has an earlier cluster
//! format.
//!
//! Every replay starts there or later, and the log keeps a snapshot of the state at that point.

use forge_event::EventIndex;
use forge_log::{Handover, Log, ReadError};

/// Returns the log's horizon: the index of the last event that cannot be replayed, because it was pruned or has an earlier
/// cluster format. Returns 0 if the whole log can be replayed.
pub fn of(log: &dyn Log) -> EventIndex {
    match upgrade(log) {
        Some(handover) => handover.last(),
        None => log.pruned(),
    }
}

/// Returns the latest upgrade, after which the log can be replayed. Returns `None` if there has been no
/// upgrade, or the log has been pruned beyond it.
pub fn upgrade(log: &dyn Log) -> Option<Handover> {
    log.handovers().pop().filter(|handover| handover.last() >= log.pruned())
}

/// Returns why an event up to the horizon cannot be replayed: it has been pruned, or it precedes an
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

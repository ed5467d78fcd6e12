//! Names the remedy if a task may have failed because its sandbox has no namespaces.
//!
//! Landlock can give a task neither a `/dev/shm` of its own, nor `chmod` for just its own files. Allowing them would expose
//! the shared memory and the files of the agent's user.

use crate::attempt::{Logs, Stream};
use crate::runner::Isolation;
use forge_adapters::command::Outcome;
use forge_contract::adapter::Fault;

/// How much of the end of stderr is searched.
const TAIL_BYTES: u64 = 4096;
const NOTE: &str = "forge: this agent cannot create user namespaces, so its sandbox denies /tmp, /dev/shm (which multiprocessing \
needs) and, unless it runs as root, chmod (which compilers need). If that is the cause, require the software `sandbox-full`, or \
allow namespaces on the agent: on Ubuntu, with an AppArmor profile for forge that has the rule `userns`.\n";

/// Adds a note to the stderr of a task that has failed for lack of a permission.
pub fn explain(isolation: Isolation, outcome: &Outcome, logs: &Logs) -> Result<(), Fault> {
    if isolation != Isolation::Landlock || outcome.is_success() {
        return Ok(());
    }
    let stderr = logs.of(Stream::Stderr);
    let mut text =
        String::from_utf8_lossy(&stderr.read(stderr.written().saturating_sub(TAIL_BYTES))?.bytes).into_owned();
    if let Outcome::Raised(exception) = outcome {
        text += exception;
    }
    if ["Permission denied", "Operation not permitted"].iter().any(|denial| text.contains(denial)) {
        stderr.append(NOTE.as_bytes())?;
    }
    Ok(())
}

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
const OPEN_MPI_DENIAL: &str = "socket() failed with errno=1";
const LANDLOCK_NOTE: &str = "forge: this agent cannot create user namespaces, so its sandbox denies localhost, /tmp, /dev/shm (which multiprocessing \
needs) and, unless it runs as root, chmod (which compilers need). If that is the cause, require the software `sandbox-full`, or \
have the agent's owner apply the remedy in its log.\n";
const CONTAINER_NOTE: &str = "forge: this agent runs in a container, where its sandbox cannot tell localhost from the network. \
If the task was denied a socket, the job has to ask for the network, and the agent to allow it.\n";

/// Adds a note to the stderr of a task that has failed for lack of a permission.
pub fn explain(isolation: Isolation, outcome: &Outcome, logs: &Logs) -> Result<(), Fault> {
    let (note, denials): (&str, &[&str]) = match isolation {
        _ if outcome.is_success() => return Ok(()),
        Isolation::Landlock => (LANDLOCK_NOTE, &["Permission denied", "Operation not permitted", OPEN_MPI_DENIAL]),
        Isolation::Container => (CONTAINER_NOTE, &["Operation not permitted", OPEN_MPI_DENIAL]),
        _ => return Ok(()),
    };

    let stderr = logs.of(Stream::Stderr);
    let tail = stderr.read(stderr.written().saturating_sub(TAIL_BYTES))?;
    let mut text = String::from_utf8_lossy(&tail.bytes).into_owned();
    if let Outcome::Raised(exception) = outcome {
        text += exception;
    }
    if denials.iter().any(|denial| text.contains(denial)) {
        stderr.append(note.as_bytes())?;
    }
    Ok(())
}

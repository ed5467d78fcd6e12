//! Adds a note to a failed task's stderr if a restriction of its sandbox may have caused the failure. The note says how
//! to avoid the restriction.
//!
//! For example, Landlock cannot give a task a `/dev/shm` of its own, and cannot allow `chmod` for just the task's own
//! files. Allowing either in general would expose the shared memory and the files of the agent's user.

use crate::attempt::{Logs, Stream};
use crate::runner::{Isolation, Workspace};
use forge_contract::adapter::Fault;
use forge_tasks::command::{ClientPaths, EntryKind, InputFile, Outcome};

/// How many bytes at the end of a failed task's stderr are searched for signs that the sandbox denied something.
const TAIL_BYTES: u64 = 4096;
const OPEN_MPI_DENIAL: &str = "socket() failed with errno=1";
/// NCCL does not always say which system call has failed.
const NCCL_FAILURE: &str = "NCCL error";
const LANDLOCK_NOTE: &str = "forge: this agent cannot create user namespaces, so its sandbox denies localhost, /tmp, /dev/shm (which multiprocessing \
and NCCL need) and, unless it runs as root, chmod (which compilers need). If that is the cause, require the software `sandbox-full`, or \
have the agent's owner apply the remedy in its log.\n";
const CONTAINER_NOTE: &str = "forge: this agent runs in a container, where its sandbox cannot tell localhost from the network. \
If the task was denied a socket, the job has to ask for the network, and the agent to allow it.\n";

/// Adds a note to the stderr of a task that has failed for lack of a permission.
pub fn explain(isolation: Isolation, outcome: &Outcome, logs: &Logs) -> Result<(), Fault> {
    let (note, denials): (&str, &[&str]) = match isolation {
        _ if outcome.is_success() => return Ok(()),
        Isolation::Landlock => {
            (LANDLOCK_NOTE, &["Permission denied", "Operation not permitted", OPEN_MPI_DENIAL, NCCL_FAILURE])
        }
        Isolation::Container => (CONTAINER_NOTE, &["Operation not permitted", OPEN_MPI_DENIAL, NCCL_FAILURE]),
        _ => return Ok(()),
    };

    let text = error_text(outcome, logs)?;
    if denials.iter().any(|denial| text.contains(denial)) {
        logs.of(Stream::Stderr).append(note.as_bytes())?;
    }
    Ok(())
}

/// Adds a note to the stderr of a failed task if its error mentions an absolute path on the client's machine that the
/// sandbox could not provide. The note suggests relative paths.
pub fn explain_paths(
    wanted: Option<&ClientPaths>,
    workspace: &Workspace,
    outcome: &Outcome,
    logs: &Logs,
) -> Result<(), Fault> {
    let Some(wanted) = wanted.filter(|_| !outcome.is_success()) else { return Ok(()) };
    let text = error_text(outcome, logs)?;
    // Ignore a match that is the end of a longer path. The path of a Python call's own copy of the folder ends with the
    // client's path.
    let is_named = |path: &str| text.match_indices(path).any(|(at, _)| !text[..at].ends_with(char::is_alphanumeric));
    let mut lacking = wanted.folders.iter().filter(|folder| !workspace.client_paths().folders.contains(folder));
    let Some(folder) = lacking.find(|folder| is_named(&format!("{}/", folder.path))) else { return Ok(()) };
    let reason = super::absolute_paths::why_missing(workspace);
    let note =
        format!("forge: this agent cannot show your folder at {}, because {reason}; use relative paths\n", folder.path);
    logs.of(Stream::Stderr).append(note.as_bytes())
}

/// Adds a note to the stderr of a task that runs as root, if some of its input files were not sent and are only
/// placeholders. Root can open any file, so its placeholders are broken links instead of unreadable files.
pub fn note_placeholders(inputs: &[InputFile], workspace: &Workspace, logs: &Logs) -> Result<(), Fault> {
    if workspace.ignores_permissions()
        && let Some(file) = inputs.iter().find(|file| matches!(file.entry.kind, EntryKind::Placeholder { bytes: 1.. }))
    {
        let name = file.path().strip_prefix(&workspace.prefix).unwrap_or(file.path());
        let note = format!(
            "forge: tasks run as root here, so files that were not sent, such as `{name}`, look like broken links\n"
        );
        logs.of(Stream::Stderr).append(note.as_bytes())?;
    }
    Ok(())
}

/// Returns the last bytes of a task's stderr, followed by the text of its Python exception if it raised one.
fn error_text(outcome: &Outcome, logs: &Logs) -> Result<String, Fault> {
    let stderr = logs.of(Stream::Stderr);
    let tail = stderr.read(stderr.written().saturating_sub(TAIL_BYTES))?;
    let mut text = String::from_utf8_lossy(&tail.bytes).into_owned();
    if let Outcome::Raised(exception) = outcome {
        text += exception;
    }
    Ok(text)
}

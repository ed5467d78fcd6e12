//! Names the remedy if a task may have failed because of what its sandbox lacks.
//!
//! Landlock can give a task neither a `/dev/shm` of its own, nor `chmod` for just its own files. Allowing them would expose
//! the shared memory and the files of the agent's user.

use crate::attempt::{Logs, Stream};
use crate::runner::{Isolation, Workspace};
use forge_contract::adapter::Fault;
use forge_tasks::command::{ClientPaths, EntryKind, InputFile, Outcome};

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

    let text = error_text(outcome, logs)?;
    if denials.iter().any(|denial| text.contains(denial)) {
        logs.of(Stream::Stderr).append(note.as_bytes())?;
    }
    Ok(())
}

/// Adds a note to the stderr of a task whose error names one of the client's folders that its sandbox does not have.
pub fn explain_paths(
    wanted: Option<&ClientPaths>,
    workspace: &Workspace,
    outcome: &Outcome,
    logs: &Logs,
) -> Result<(), Fault> {
    let Some(wanted) = wanted.filter(|_| !outcome.is_success()) else { return Ok(()) };
    let text = error_text(outcome, logs)?;
    // A call's own copy has the client's path at the end of a longer one.
    let is_named = |path: &str| text.match_indices(path).any(|(at, _)| !text[..at].ends_with(char::is_alphanumeric));
    let mut lacking = wanted.folders.iter().filter(|folder| !workspace.client_paths().folders.contains(folder));
    let Some(folder) = lacking.find(|folder| is_named(&format!("{}/", folder.path))) else { return Ok(()) };
    let reason = if workspace.isolation().has_namespaces() {
        "that path overlaps with the system, the job's software or a volume"
    } else {
        "its sandbox has no namespaces"
    };
    let note =
        format!("forge: this agent cannot show your folder at {}, because {reason}; use relative paths\n", folder.path);
    logs.of(Stream::Stderr).append(note.as_bytes())
}

/// Tells a task that runs as root that its placeholders are not regular files.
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

/// Returns the end of a task's stderr, and its exception.
fn error_text(outcome: &Outcome, logs: &Logs) -> Result<String, Fault> {
    let stderr = logs.of(Stream::Stderr);
    let tail = stderr.read(stderr.written().saturating_sub(TAIL_BYTES))?;
    let mut text = String::from_utf8_lossy(&tail.bytes).into_owned();
    if let Outcome::Raised(exception) = outcome {
        text += exception;
    }
    Ok(text)
}

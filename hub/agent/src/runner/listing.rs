//! Lists folders for the security checks that look for files which tasks must not see. These checks must not mistake a
//! failed listing for an empty folder, so they ignore only errors that would stop a task too.

use rustix::io::Errno;
use std::fs::{self, DirEntry};
use std::io;
use std::path::Path;

/// The errors that mean that a path is missing or inaccessible, so that a task could not reach it either. The last two
/// come from a network mount whose server has gone.
const UNREACHABLE: [Errno; 8] = [
    Errno::NOENT,
    Errno::NOTDIR,
    Errno::ACCESS,
    Errno::PERM,
    Errno::LOOP,
    Errno::NAMETOOLONG,
    Errno::STALE,
    Errno::NOTCONN,
];

/// Returns `None` for an error that a task would get too, and passes on any other, such as a lack of file descriptors.
pub fn if_reachable<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| UNREACHABLE.contains(&errno)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the first entries of a folder, or `None` if a task could not list it either.
pub fn list(folder: &Path, entries_max: usize) -> io::Result<Option<Vec<DirEntry>>> {
    if_reachable(fs::read_dir(folder).and_then(|entries| entries.take(entries_max).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_tasks_share_are_ignored() {
        for errno in [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::IO] {
            assert!(if_reachable::<()>(Err(errno.into())).is_err(), "{errno}");
        }
        for path in ["/no/such/folder", "/dev/null"] {
            assert!(matches!(list(Path::new(path), 1), Ok(None)), "{path}");
        }
    }
}

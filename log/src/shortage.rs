//! Handles running out of file descriptors, memory or threads. The disk is healthy, so the log waits rather than fails.

use rustix::io::Errno;
use std::io;
use std::thread::sleep;
use std::time::Duration;

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Whether `error` is transient exhaustion of file descriptors, memory or threads.
pub fn is_shortage(error: &io::Error) -> bool {
    let short = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS, Errno::AGAIN];
    error.kind() == io::ErrorKind::OutOfMemory || Errno::from_io_error(error).is_some_and(|e| short.contains(&e))
}

/// Retries `work` for as long as it fails from resource exhaustion. Blocks the thread.
pub(crate) fn retry_on_shortage<T>(mut work: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut is_logged = false;
    loop {
        match work() {
            Err(error) if is_shortage(&error) => {
                if !is_logged {
                    is_logged = true;
                    tracing::warn!(%error, "out of file descriptors or memory; retrying log file I/O");
                }
                sleep(RETRY_PAUSE);
            }
            other => return other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resource_exhaustion_is_retried() {
        let mut errors = vec![Errno::IO, Errno::NOMEM, Errno::MFILE];
        let failed = retry_on_shortage(|| Err::<(), _>(errors.pop().expect("no retry after EIO").into()));
        assert_eq!(failed.map_err(|error| error.raw_os_error()), Err(Some(Errno::IO.raw_os_error())));
        assert!(errors.is_empty());
        for error in [Errno::IO, Errno::NOSPC, Errno::ROFS, Errno::DQUOT, Errno::NOENT] {
            assert!(!is_shortage(&error.into()), "{error}");
        }
    }
}

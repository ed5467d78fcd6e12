//! The signals that daemons handle.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Returns the stream of SIGHUPs. From now on, neither they nor SIGUSR1 and SIGUSR2, which log rotation often sends,
/// end the process.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn hangups() -> std::io::Result<Signal> {
    // Tokio never restores a signal's default action.
    drop((signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?));
    signal(SignalKind::hangup())
}

/// Resolves on SIGTERM or SIGINT.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn shutdown() -> std::io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! { biased;
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

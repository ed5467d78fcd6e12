//! The signals that daemons handle.

use futures::{Stream, StreamExt, stream};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};

/// How long tasks get to exit when the machine shuts down. By default, systemd waits 90 s for a service.
const REBOOT_GRACE: Duration = Duration::from_secs(30);
/// How often a draining agent asks systemd whether the machine is shutting down.
const REBOOT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const REBOOT_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a stream of SIGHUP signals. After this call, SIGHUP does not end the process, and neither do SIGUSR1 and
/// SIGUSR2, which log rotation often sends. SIGXFSZ is ignored too, so a write that exceeds the file size limit returns
/// an ordinary error.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn hangups() -> std::io::Result<Signal> {
    // Tokio keeps a signal's handler installed after its stream is dropped, so this ignores these signals for good.
    drop((signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?));
    drop(signal(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))?);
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

/// Returns a stream of requests to stop the agent, one for each SIGTERM or SIGINT. If the machine is shutting down, a
/// drain cannot finish, so two more requests follow as if the signal had been repeated. From this call on, SIGHUP,
/// SIGUSR1 and SIGUSR2 no longer end the process.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn stop_requests() -> std::io::Result<impl Stream<Item = ()> + Unpin> {
    // An agent has nothing to reload, so ignore SIGHUP. The handler stays installed after its stream is dropped.
    drop(hangups()?);
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let signals = stream::poll_fn(move |context| match terminate.poll_recv(context) {
        std::task::Poll::Pending => interrupt.poll_recv(context),
        ready => ready,
    });
    let first_signal = shutdown()?;
    let stop_tasks = stream::once(async {
        first_signal.await;
        machine_shutdown().await;
        tracing::info!("the machine is shutting down, so running shards will not be finished");
    });
    let kill_tasks = stream::once(async { sleep(REBOOT_GRACE).await });
    Ok(Box::pin(stream::select(signals, stop_tasks.chain(kill_tasks))))
}

/// Resolves once systemd is rebooting the machine or powering it off. It has to poll for that, because systemd sends
/// the same signal as for an ordinary stop of the service.
async fn machine_shutdown() {
    if !Path::new("/run/systemd/system").exists() {
        return std::future::pending().await;
    }
    loop {
        let mut systemctl = Command::new("systemctl");
        systemctl.arg("is-system-running").env_remove("NOTIFY_SOCKET").kill_on_drop(true);
        let state = timeout(REBOOT_CHECK_TIMEOUT, systemctl.output()).await;
        if matches!(state, Ok(Ok(state)) if state.stdout.trim_ascii() == b"stopping") {
            return;
        }
        sleep(REBOOT_CHECK_INTERVAL).await;
    }
}

//! What a daemon tells systemd: the levels of its log lines, and its status.
//!
//! Source: `sd-daemon(3)`, `sd_notify(3)`, and `$JOURNAL_STREAM` in `systemd.exec(5)`.

use std::os::unix::net::UnixDatagram;
use std::sync::LazyLock;
use tracing::Level;

/// The status of a node that serves requests, and of an agent that has connected.
pub const READY: &str = "ready";

/// Returns whether stderr is connected to journald. `JOURNAL_STREAM` is compared with the actual stderr, because a
/// terminal can inherit that variable.
pub fn logs_to_journal() -> bool {
    static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
        let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
        rustix::fs::fstat(std::io::stderr()).is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
    });
    *IS_JOURNAL
}

/// Starts each line with the prefix from which journald takes its priority.
pub fn with_priority(level: Level, lines: &[u8]) -> Vec<u8> {
    let prefix = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    lines.split_inclusive(|byte| *byte == b'\n').flat_map(|line| prefix.iter().chain(line)).copied().collect()
}

/// Sets the line that `systemctl status` shows, if this process is a service that may do so.
pub fn set_status(status: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let message = format!("STATUS={}", status.replace('\n', " "));
    // The log has the same information, so a failure loses nothing.
    let _ = UnixDatagram::unbound().and_then(|socket| {
        socket.set_nonblocking(true)?;
        socket.send_to(message.as_bytes(), path)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_a_message_has_its_priority() {
        assert_eq!(with_priority(Level::WARN, b"one\n<0>two\n"), b"<4>one\n<4><0>two\n");
    }
}

//! Reads system load, process CPU time and memory use from `/proc`.

use anyhow::{Context, Result, anyhow};

/// Unit of times in `/proc/<pid>/stat`: `USER_HZ`, which is 100 on all supported platforms.
const TICKS_PER_SECOND: u64 = 100;

/// Load average over the last minute.
pub fn load() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|t| t.parse().ok()).unwrap_or(-1.0)
}

/// Returns the user plus system CPU time of a process, in microseconds.
///
/// # Errors
/// Fails if there is no such process, or this is not Linux.
pub fn cpu_us(pid: u32) -> Result<u64> {
    let text =
        std::fs::read_to_string(format!("/proc/{pid}/stat")).with_context(|| format!("reading CPU time of {pid}"))?;
    // The process name is in parentheses and may contain spaces. utime and stime are the 12th and 13th fields after it.
    let rest = text.rsplit(')').next().unwrap_or_default();
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let ticks = |at: usize| fields.get(at).and_then(|f| f.parse::<u64>().ok());
    let (user, system) = ticks(11).zip(ticks(12)).ok_or_else(|| anyhow!("/proc/{pid}/stat has an unknown format"))?;
    Ok((user + system) * (1_000_000 / TICKS_PER_SECOND))
}

/// Returns the resident memory of a process, in KiB.
///
/// # Errors
/// Fails if there is no such process, or this is not Linux.
pub fn rss_kib(pid: u32) -> Result<u64> {
    status_kib(pid, "VmRSS")
}

/// Like [`rss_kib`], but without mapped files.
///
/// # Errors
/// As for [`rss_kib`].
pub fn rss_anon_kib(pid: u32) -> Result<u64> {
    status_kib(pid, "RssAnon")
}

/// Returns the peak resident memory of a process, in KiB.
///
/// # Errors
/// As for [`rss_kib`].
pub fn rss_peak_kib(pid: u32) -> Result<u64> {
    status_kib(pid, "VmHWM")
}

fn status_kib(pid: u32, field: &str) -> Result<u64> {
    let text =
        std::fs::read_to_string(format!("/proc/{pid}/status")).with_context(|| format!("reading RSS of {pid}"))?;
    let line = text.lines().find_map(|l| l.strip_prefix(field)?.strip_prefix(':'));
    let kib = line.and_then(|l| l.split_whitespace().next()).and_then(|f| f.parse().ok());
    kib.ok_or_else(|| anyhow!("/proc/{pid}/status has no {field}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_own_cpu_time_and_memory() {
        let before = cpu_us(std::process::id()).expect("/proc is readable");
        let mut digest = [0u8; 32];
        while cpu_us(std::process::id()).expect("/proc is readable") < before + 20_000 {
            digest = *blake3::hash(&digest).as_bytes();
        }
        assert!(rss_kib(std::process::id()).expect("/proc is readable") > 100);
        assert!(load() >= 0.0);
    }
}

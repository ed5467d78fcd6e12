//! Amounts of resources, formatted for people.

use alloc::format;
use alloc::string::String;

/// Formats memory or disk space with a binary prefix: `1.5 GiB`. Rounds down, so that a capacity is never overstated.
pub fn size(bytes: u64) -> String {
    let power = (bytes.checked_ilog2().unwrap_or(0) / 10).min(4);
    let tenths = (u128::from(bytes) * 10) >> (10 * power);
    let unit = ["B", "KiB", "MiB", "GiB", "TiB"][power as usize];
    match tenths % 10 {
        0 => format!("{} {unit}", tenths / 10),
        tenth => format!("{}.{tenth} {unit}", tenths / 10),
    }
}

/// Formats a duration using its two largest units: `600 ms`, `44 s`, `3 min 30 s`, `2 h 50 min`.
pub fn span(ms: u64) -> String {
    let pair = |large: u64, large_unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{large} {large_unit}"),
        small => format!("{large} {large_unit} {small} {small_unit}"),
    };
    let seconds = ms / 1000;
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..10_000 => format!("{:.1} s", ms as f64 / 1000.0),
        10_000..60_000 => format!("{seconds} s"),
        60_000..3_600_000 => pair(seconds / 60, "min", seconds % 60, "s"),
        3_600_000..86_400_000 => pair(seconds / 3600, "h", seconds / 60 % 60, "min"),
        _ => pair(seconds / 86_400, "d", seconds / 3600 % 24, "h"),
    }
}

//! Amounts of resources, formatted for people.

use alloc::format;
use alloc::string::String;

/// Formats memory or scratch space with a binary prefix: `1.5 GiB`. Rounds down, so that a capacity is never overstated.
pub fn size(bytes: u64) -> String {
    let power = (bytes.checked_ilog2().unwrap_or(0) / 10).min(4);
    let tenths = (u128::from(bytes) * 10) >> (10 * power);
    let unit = ["B", "KiB", "MiB", "GiB", "TiB"][power as usize];
    match tenths % 10 {
        0 => format!("{} {unit}", tenths / 10),
        tenth => format!("{}.{tenth} {unit}", tenths / 10),
    }
}

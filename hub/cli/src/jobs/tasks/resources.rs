//! The options for what a task reserves, which `forge run` and `forge job retry` share.

use bytesize::ByteSize;
use clap::Args;
use forge_api::submit::RequirementsRequest;
use forge_event::{DurationMs, Gpus};
use std::time::Duration;

/// A smaller reservation is a size whose unit was forgotten.
const BYTES_MIN: u64 = 1_000_000;

#[derive(Args)]
pub struct Resources {
    /// Cores to reserve
    #[arg(long, value_name = "N")]
    cpus: Option<u32>,
    /// Memory to reserve, which is also the limit, e.g. 4GiB
    #[arg(long, alias = "mem", value_name = "SIZE", value_parser = size)]
    memory: Option<ByteSize>,
    /// GPUs to reserve: a count, MODEL or MODEL:COUNT:MEMORY, e.g. 2 or a100:1:40GiB
    #[arg(long, alias = "gpus")]
    gpu: Option<String>,
    /// Scratch space to reserve, e.g. 20GiB
    #[arg(long, value_name = "SIZE", value_parser = size)]
    disk: Option<ByteSize>,
    /// Stop a task after this long, e.g. 90s or 2h
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    time_limit: Option<Duration>,
}

impl Resources {
    pub fn requirements(&self) -> RequirementsRequest {
        let gpus = |text: &String| match text.parse::<u32>() {
            Ok(count) => format!("{}:{count}", Gpus::ANY),
            Err(_) => text.clone(),
        };
        RequirementsRequest {
            cpus: self.cpus,
            gpu: self.gpu.as_ref().map(gpus),
            mem_bytes_min: self.memory.map(|size| size.as_u64()),
            scratch_bytes_min: self.disk.map(|size| size.as_u64()),
            ..RequirementsRequest::default()
        }
    }

    pub fn time_limit(&self) -> Option<DurationMs> {
        self.time_limit.map(|limit| DurationMs(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Parses an amount of memory or disk space.
pub fn size(text: &str) -> Result<ByteSize, String> {
    let size: ByteSize = text.parse()?;
    if size.as_u64() < BYTES_MIN {
        Err("expected at least 1MB, with a unit such as MiB or GiB".into())
    } else {
        Ok(size)
    }
}

//! Detects this machine's instruction sets and GPUs.

use forge_event::Gpus;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for `nvidia-smi`.
const GPU_DEADLINE: Duration = Duration::from_secs(5);

/// Returns whether the kernels can use fused multiply-add instructions. On x86 they also need AVX2.
pub(crate) fn has_fma() -> bool {
    !cfg!(any(target_arch = "x86", target_arch = "x86_64")) || !matches!(pulp::Arch::new(), pulp::Arch::Scalar)
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn cpu_class() -> &'static str {
    if std::is_x86_feature_detected!("avx512f") {
        "avx512"
    } else if std::is_x86_feature_detected!("avx2") {
        "avx2"
    } else {
        "sse2"
    }
}

#[cfg(target_arch = "aarch64")]
pub(crate) fn cpu_class() -> &'static str {
    "neon"
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn cpu_class() -> &'static str {
    "scalar"
}

/// Returns the GPUs listed by `nvidia-smi`. If there are several models, returns the most common one.
pub fn nvidia_gpus() -> Option<String> {
    let query = ["--query-gpu=name,memory.total", "--format=csv,noheader,nounits"];
    let mut tool = Command::new("nvidia-smi");
    let mut running =
        tool.args(query).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let began = Instant::now();
    // A hung driver must not prevent the agent from starting.
    while running.try_wait().ok()?.is_none() {
        if began.elapsed() > GPU_DEADLINE {
            running.kill().ok()?;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let output = running.wait_with_output().ok()?;
    output.status.success().then(|| gpus_in(&String::from_utf8_lossy(&output.stdout)))?
}

/// Turns `NVIDIA A100-SXM4-80GB` into `a100-sxm4-80gb`.
pub(crate) fn gpu_model(name: &str) -> String {
    let name = name.trim().to_lowercase().replace([' ', ':'], "-");
    name.strip_prefix("nvidia-").unwrap_or(&name).into()
}

/// Parses lines such as `NVIDIA A100-SXM4-80GB, 81920`, where the memory is in MiB.
fn gpus_in(text: &str) -> Option<String> {
    let mut counts: BTreeMap<(String, u32), u32> = BTreeMap::new();
    for line in text.lines() {
        let (name, mib) = line.rsplit_once(',')?;
        *counts.entry((gpu_model(name), mib.trim().parse::<u32>().ok()?.checked_add(512)? / 1024)).or_default() += 1;
    }
    let ((model, memory_gib), count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(Gpus { model: &model, count, memory_gib }.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_counted() {
        let line = "NVIDIA A100-SXM4-80GB, 81920\n";
        let found = gpus_in(&format!("{line}{line}NVIDIA T400 4GB, 4096\n"));
        assert_eq!(found.as_deref(), Some("a100-sxm4-80gb:2:80GiB"));
        assert_eq!(gpus_in("No devices were found\n"), None);
    }
}

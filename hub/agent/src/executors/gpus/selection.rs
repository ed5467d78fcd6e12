//! Decides which of a machine's GPUs are offered, and under which numbers.

use super::VARIABLE;
use super::driver::Gpu;
use crate::machine::Finding;
use forge_event::Gpus;
use forge_event::gpu::COUNT_MAX;
use std::collections::BTreeSet;

fn mig_is_left_out(name: &str) -> Finding {
    Finding::warning(
        format!("{name} is not offered, because MIG is not supported"),
        "give the agent whole GPUs (`sudo nvidia-smi -mig 0`); tasks can share one with `--gpu 0.25`",
    )
}

/// Returns those of `gpus` that the agent's own `CUDA_VISIBLE_DEVICES` ([`VARIABLE`]) selects. Its value, `variable`,
/// lists indexes or prefixes of UUIDs.
pub fn visible(gpus: &[Gpu], variable: &str, findings: &mut Vec<Finding>) -> Vec<Gpu> {
    let mut visible = Vec::new();
    // An empty list and -1 are the usual ways to hide all GPUs.
    for name in variable.split(',').map(str::trim).take_while(|name| !["", "-1"].contains(name)) {
        let found = match name.parse::<usize>() {
            Ok(index) => gpus.iter().find(|gpu| gpu.index == index),
            Err(_) => gpus.iter().find(|gpu| gpu.uuid.as_ref().is_some_and(|uuid| uuid.starts_with(name))),
        };
        match found {
            Some(gpu) if visible.contains(gpu) => {}
            Some(gpu) => visible.push(gpu.clone()),
            None if name.starts_with("MIG-") => findings.push(mig_is_left_out(name)),
            None => findings.push(Finding::warning(
                format!("{VARIABLE} lists `{name}`, which is not a GPU that the agent can open"),
                format!("set {VARIABLE} to indexes or UUIDs from `nvidia-smi -L`, or unset it"),
            )),
        }
    }
    if visible.len() < gpus.len() {
        findings.push(Finding::ok(format!("{VARIABLE}={variable} selects {} of {} GPUs", visible.len(), gpus.len())));
    }
    visible
}

/// Selects the GPUs to offer, which must all be of one model: the model that the owner has `declared`, or else the one
/// with the most memory. GPUs that are partitioned with MIG are left out.
pub fn alike(mut gpus: Vec<Gpu>, declared: Option<Gpus<'_>>, findings: &mut Vec<Finding>) -> Vec<Gpu> {
    for gpu in gpus.extract_if(.., |gpu| gpu.is_partitioned) {
        findings.push(mig_is_left_out(&format!("GPU {} ({})", gpu.index, gpu.model)));
    }
    let usable_models = Vec::from_iter(BTreeSet::from_iter(gpus.iter().map(|gpu| gpu.model.as_str()))).join(", ");
    gpus.retain(|gpu| declared.is_none_or(|declared| declared.names(&gpu.model)));
    let count_like = |gpu: &Gpu| gpus.iter().filter(|other| other.model == gpu.model).count();
    // `max_by_key` returns the last of equals, so searching backwards lets the first GPU win a tie.
    let best = gpus.iter().rev().max_by_key(|gpu| (gpu.memory_gib, count_like(gpu)));
    let model = best.map(|gpu| gpu.model.clone()).unwrap_or_default();
    let other_models = BTreeSet::from_iter(gpus.extract_if(.., |gpu| gpu.model != model).map(|gpu| gpu.model));
    if declared.is_none() {
        for other in other_models {
            findings.push(Finding::warning(
                format!("the {other} is left out of the GPUs on offer, because an agent offers only one GPU model"),
                format!(
                    "to offer it too, run a second agent with `--gpu {other}`, \
                     and divide --cpus and --memory between them"
                ),
            ));
        }
    }
    if let Some(declared) = declared
        && gpus.len() < declared.device_count() as usize
    {
        findings.push(Finding::warning(
            format!("--gpu {declared} declares more GPUs of that model than the {} that the agent can use", gpus.len()),
            format!(
                "correct or omit --gpu (usable models: {})",
                if usable_models.is_empty() { "none" } else { usable_models.as_str() }
            ),
        ));
    }
    gpus.truncate(declared.map_or(COUNT_MAX, |declared| declared.device_count()) as usize);
    gpus
}

/// Reorders `gpus` so that as many as possible have the same position as in the list `before`. The hub refers to a GPU
/// by its position, and running tasks have already been assigned GPUs that way.
pub fn keep_numbers(gpus: &mut [Gpu], before: &[Gpu]) {
    for (number, old) in before.iter().enumerate().take(gpus.len()) {
        if let Some(position) = gpus.iter().position(|gpu| gpu.device == old.device) {
            gpus.swap(number, position);
        }
    }
}

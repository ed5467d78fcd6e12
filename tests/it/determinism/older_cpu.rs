//! A binary runs on any x86-64 CPU, whichever one it was built on, and computes the same bits there.

use super::jobs::cases_of_size;
use super::run;
use forge_tests::{Client, LocalCluster, tool};
use serde_json::{Value, json};

/// QEMU's name for the original x86-64, without SSE4, AVX or FMA.
const BASELINE: &str = "Opteron_G1";
/// The first CPU with AVX2 and FMA, which an agent needs for [`MATRIX_KINDS`].
const HASWELL: &str = "Haswell";
const MATRIX_KINDS: [&str; 2] = ["blas", "climate_pca"];

/// Returns jobs of every built-in kind, and uploads their inputs.
async fn jobs(client: &Client) -> Vec<Value> {
    // Unlike a European option, this model calls into the C library of elementary functions.
    let heston = json!({"kind": "monte_carlo", "spec": {"model": "heston", "samples": 1000, "seed": 1, "params": {
        "option": "call", "spot": 100, "strike": 105, "rate": 0.03, "maturity": 1,
        "v0": 0.04, "kappa": 2, "theta": 0.04, "xi": 0.3, "rho": -0.7}}});
    // The second sharding has several shards, so that the hub merges results.
    cases_of_size(client, 64).await.into_iter().map(|mut case| case.jobs.swap_remove(1)).chain([heston]).collect()
}

#[tokio::test]
#[ignore = "emulating unoptimized code takes minutes"]
async fn older_cpus_compute_the_same_results() {
    let Some(qemu) = tool("qemu-x86_64-static") else { return };
    let mut native = LocalCluster::start().await.with_software();
    native.start_agents(1, 1).await;
    let mut references = Vec::new();
    for job in jobs(&native.client()).await {
        references.push(run(&native, job).await);
    }
    drop(native);

    let mut emulated = LocalCluster::create(String::new(), Vec::new()).await.with_software();
    emulated.emulate(&qemu, BASELINE);
    emulated.start_first_node().await;
    let jobs = jobs(&emulated.client()).await;
    for cpu in [BASELINE, HASWELL] {
        emulated.emulate(&qemu, cpu);
        let agent = emulated.start_agents(1, 1).await.remove(0);
        for (job, reference) in jobs.iter().zip(&references) {
            if cpu == BASELINE && MATRIX_KINDS.iter().any(|kind| job["kind"] == *kind) {
                continue;
            }
            let result = run(&emulated, job.clone()).await;
            if job["kind"] != "ffmpeg" {
                assert_eq!(result, reference, "on {cpu}: {job}");
            }
        }
        emulated.drain_agent(&agent).await;
    }
}

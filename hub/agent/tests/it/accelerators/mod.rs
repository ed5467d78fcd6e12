//! Tests how an agent uses a GPU for built-in shards, and what happens when the GPU misbehaves.

mod rig;

use crate::sessions::support::TestHub;
use forge_adapters::monte_carlo::MonteCarlo;
use forge_agent::AgentConfig;
use forge_contract::adapter::{Adapter, JobProgress, NoBlobs, PlanHints};
use forge_event::{AgentId, Event, GpuSet, GpuUse, TrustLevel};
use forge_kernels::host::Bare;
use forge_kernels::monte_carlo::{self, gpu};
use rig::Rig;
use serde_json::{Value, json};
use std::time::Duration;

/// Returns a job that takes a CPU just over a second, which makes it worth a GPU.
fn spec() -> Value {
    let params = json!({"spot": 100, "strike": 90, "rate": 0.05, "volatility": 0.2, "maturity": 1, "option": "call", "steps": 16});
    json!({"model": "asian", "params": params, "samples": 12_000_000, "seed": 7})
}

fn payload() -> Vec<u8> {
    let spec = MonteCarlo.check_spec(&spec(), None).expect("a valid spec").spec;
    let hints = PlanHints { shard_cells: Some(200_000), ..PlanHints::default() };
    MonteCarlo.payload(&spec, &MonteCarlo.plan(&JobProgress::new(&spec), hints, &NoBlobs).expect("a plan").body, 0)
}

/// Runs a shard, asserts that it has the CPU's result, and returns the number of its launches.
#[track_caller]
fn run_shard(rig: &Rig) -> u64 {
    let before = rig.launch_count();
    assert_eq!(gpu::run(&payload(), &mut Bare, rig.gpus()), monte_carlo::run(&payload(), &mut Bare));
    rig.launch_count() - before
}

/// Has a GPU pass its self-test, and compile the job's program.
fn prepared(rig: Option<Rig>) -> Option<Rig> {
    rig.inspect(|rig| {
        let findings = rig.examine(1);
        assert!(findings.contains("is used for Monte Carlo"), "{findings}");
        rig.compile(&payload());
    })
}

#[test]
fn gpu_is_not_used_before_its_self_test_or_if_it_is_slower_than_the_cpus() {
    let Some(rig) = Rig::configured(|settings| settings.ignores_speed = false) else { return };
    assert_eq!((run_shard(&rig), rig.gpus().state()), (0, None));
    assert!(rig.examine(100_000).contains("because it is slower than the agent's CPUs"));
    assert_eq!((run_shard(&rig), rig.gpus().state()), (0, Some(GpuUse::Slower)));
}

#[test]
fn gpu_without_a_driver_is_not_used() {
    let no_vendors = |settings: &mut forge_agent::accelerators::OpenClSettings| {
        settings.variables.push(("OCL_ICD_VENDORS".into(), "missing.icd".into()));
    };
    let Some(rig) = Rig::configured(no_vendors) else { return };
    assert!(rig.examine(1).contains("install an OpenCL loader"));
    assert_eq!((run_shard(&rig), rig.gpus().state()), (0, Some(GpuUse::NoOpenCl)));
}

#[test]
fn gpu_that_differs_in_its_self_test_is_not_used() {
    let Some(rig) = Rig::new() else { return };
    rig.inject("wrong");
    assert!(rig.examine(1).contains("its results differed from the CPU's (in the self-test)"));
    assert_eq!((run_shard(&rig), rig.gpus().state()), (0, Some(GpuUse::Differs)));
}

#[test]
fn task_takes_the_gpu_from_shards_until_it_ends() {
    let Some(rig) = prepared(Rig::new()) else { return };
    assert!(run_shard(&rig) >= 2);
    let claim = rig.gpus().claim(GpuSet(1));
    assert_eq!(run_shard(&rig), 0);
    drop(claim);
    rig.compile(&payload());
    assert!(run_shard(&rig) >= 2);
    assert_eq!(rig.gpus().state(), Some(GpuUse::Used));
}

#[test]
fn task_does_not_wait_for_a_launch() {
    let Some(rig) = prepared(Rig::configured(|settings| settings.launch_time_max = Duration::from_secs(3600))) else {
        return;
    };
    rig.inject("hang");
    let before = rig.launch_count();
    std::thread::scope(|scope| {
        let shard = scope.spawn(|| run_shard(&rig));
        while rig.launch_count() == before {
            std::thread::yield_now();
        }
        let _claim = rig.gpus().claim(GpuSet(1));
        assert_eq!(shard.join().expect("the shard has the right result"), 1);
    });
}

#[test]
#[ignore = "waits for a hung driver's time limit"]
fn driver_that_hangs_is_replaced() {
    let Some(rig) = prepared(Rig::configured(|settings| settings.launch_time_max = Duration::from_secs(20))) else {
        return;
    };
    rig.inject("hang");
    assert!(run_shard(&rig) >= 1);
    rig.compile(&payload());
    assert!(run_shard(&rig) >= 2);
}

#[test]
fn driver_that_keeps_crashing_costs_no_shard_and_is_given_up() {
    let Some(rig) = prepared(Rig::new()) else { return };
    rig.inject("crash");
    let mut crash_count = 0;
    while rig.gpus().state() == Some(GpuUse::Used) {
        rig.compile(&payload());
        crash_count += run_shard(&rig);
    }
    assert_eq!(crash_count, 3);
    assert!(rig.examine(1).contains("its driver keeps failing (the driver has crashed)"));
}

/// Runs the job on a healthy GPU, a GPU with this fault, and a CPU. Asserts that it has the right result and that
/// nobody else is blamed, and returns the faulty machine with its trust level.
async fn run_in_mixed_fleet(fault: &str) -> Option<(Rig, TrustLevel)> {
    let [healthy, faulty] = [prepared(Rig::new())?, prepared(Rig::new())?];
    faulty.inject(fault);
    let launches_before = healthy.launch_count();
    let mut hub = TestHub::start().await;
    let mut running = Vec::new();
    let mut ids: Vec<AgentId> = Vec::new();
    for (gpus, is_anchor) in
        [(faulty.inventory.clone(), false), (healthy.inventory.clone(), true), (Default::default(), true)]
    {
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let token = hub.token_for(is_anchor).await;
        ids.push(hub.fleet.enrol(&token, folder.path()).await.expect("enrol").agent);
        let agent =
            hub.fleet.start(AgentConfig { cpus: 1, gpus, ..AgentConfig::new(folder.path()) }).await.expect("start");
        agent.ready().await.expect("establish a session");
        running.push((agent, folder));
    }
    let reported =
        |id| hub.handle.read(|world| world.agents[id].capabilities.features.as_ref().and_then(GpuUse::reported_in));
    assert_eq!([ids[1], ids[2]].map(reported), [Some(GpuUse::Used), None]);

    let job = hub.submit("monte_carlo", spec()).await;
    hub.succeeded(job).await;
    let blobs = &forge_conformance::MemoryBlobs::default();
    let on_cpu = forge_conformance::TestJob {
        adapter: &MonteCarlo,
        spec: spec(),
        groupings: Vec::new(),
        blobs,
        run: &monte_carlo::run,
    };
    let expected = on_cpu.job(None, false).expect("the job succeeds");
    assert_eq!(
        hub.count(|event| matches!(event, Event::JobReduced(reduced) if reduced.document.as_ref() == Some(&expected))),
        1
    );
    assert!(healthy.launch_count() > launches_before && healthy.gpus().state() == Some(GpuUse::Used));
    let levels =
        hub.handle.read(|world| Vec::from_iter(ids.iter().map(|id| world.verification.trust()[*id].trust_level)));
    assert_eq!(levels[1..], [TrustLevel::Trusted; 2]);
    running.iter().for_each(|(agent, _)| agent.stop());
    hub.stop().await;
    Some((faulty, levels[0]))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gpu_that_goes_wrong_is_caught_by_its_own_agent() {
    let Some((faulty, trust_level)) = run_in_mixed_fleet("wrong").await else { return };
    assert_eq!(faulty.gpus().state(), Some(GpuUse::Differs));
    assert!(matches!(trust_level, TrustLevel::Probation | TrustLevel::Trusted), "{trust_level:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gpu_that_passes_its_agents_checks_is_caught_by_the_hub() {
    let Some((_, trust_level)) = run_in_mixed_fleet("wrong-under-load").await else { return };
    assert_eq!(trust_level, TrustLevel::Removed);
}

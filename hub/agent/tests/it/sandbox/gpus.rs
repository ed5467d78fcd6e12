//! Tests the inventory and its tasks on pretended GPUs: a folder with the driver's files, `nvidia-smi` and `libcuda`.

use super::job::{Job, confining, script, with_namespaces};
use forge_agent::executors::gpus::{GpuSources, Inventory};
use forge_agent::host::Stop;
use forge_agent::runner::{Isolation, Sandbox, SandboxPolicy};
use forge_event::{FailureCode, GpuSet};
use std::process::Command;
use std::sync::Arc;
use tempfile::TempDir;

const A100: &str = "NVIDIA A100-SXM4-80GB, 81920";
const T400: &str = "NVIDIA T400, 2048";
const ONE_A100: Option<&str> = Some("a100-sxm4-80gb:1:80GiB");

struct Rig {
    root: TempDir,
    inventory: Arc<Inventory>,
}

impl Rig {
    fn new(gpus: &[&str]) -> Rig {
        Rig::configured(gpus, None, |_| {})
    }

    fn configured(gpus: &[&str], declared: Option<&str>, configure: impl Fn(&mut GpuSources)) -> Rig {
        let root = tempfile::tempdir().expect("create a directory");
        let path = root.path().display();
        let mut machine = GpuSources {
            root: root.path().into(),
            search_path: format!("{path}/bin"),
            library_path: format!("{path}/lib"),
            ..GpuSources::default()
        };
        configure(&mut machine);
        let rig = Rig { root, inventory: Inventory::new(machine, declared.map(String::from)).into() };
        rig.shell("chmod 755 .; mkdir bin dev lib");
        gpus.iter().enumerate().for_each(|(number, gpu)| rig.plug_in(number, gpu));
        rig
    }

    /// Returns a machine with one GPU, Python, and a CUDA library that has to read the file `needed`.
    fn with_cuda(needed: &str) -> Rig {
        let rig = Rig::configured(&[A100], None, |machine| machine.search_path += ":/usr/bin");
        std::fs::write(rig.root.path().join("cuda.c"), include_str!("data/libcuda.c")).expect("write the source");
        rig.shell(&format!(
            r#"cc -shared -fPIC -pthread -DROOT="\"$PWD\"" -DNEEDED='"{needed}"' -o lib/libcuda.so.1 cuda.c"#
        ));
        rig
    }

    fn shell(&self, script: &str) {
        let status = Command::new("sh").args(["-ec", &format!("umask 0; {script}")]).current_dir(&self.root).status();
        assert!(status.is_ok_and(|status| status.success()), "{script}");
    }

    /// Adds a GPU, whose device is a file that contains its number.
    fn plug_in(&self, number: usize, gpu: &str) {
        let (model, _) = gpu.split_once(',').expect("a model and its memory");
        let folder = format!("proc/driver/nvidia/gpus/0000:0{number}:00.0");
        let information = format!("Model: \t {model}\nGPU UUID: \t GPU-{number}f\nDevice Minor: \t {number}");
        self.shell(&format!("mkdir -p {folder}; echo '{information}' > {folder}/information"));
        self.shell(&format!("printf {number} > dev/nvidia{number}; touch dev/nvidiactl"));
        self.shell(&format!("echo '{gpu}, GPU-{number}f, Disabled' >> list"));
        self.set_nvidia_smi("cat list");
    }

    fn set_nvidia_smi(&self, script: &str) {
        self.shell(&format!("echo \"#!/bin/sh\ncd $PWD; {script}\" > bin/nvidia-smi; chmod +x bin/nvidia-smi"));
    }

    /// Refreshes the inventory, and checks its offer and that a finding contains `finding`.
    #[track_caller]
    fn assert_offers(&self, sandbox: Option<&Sandbox>, offer: Option<&str>, finding: &str) {
        let mut policy = SandboxPolicy::default();
        policy.grant(&self.root.path().join("lib"));
        let sandbox = sandbox.map(|sandbox| sandbox.with_policy(policy));
        let findings = format!("{:?}", self.inventory.refresh(sandbox.as_ref(), &self.root.path().join("scratch")));
        assert_eq!(self.inventory.offer().as_deref(), offer, "{sandbox:?}: {findings}");
        assert!(findings.contains(finding), "{sandbox:?}: {findings}");
    }

    /// Returns what a script prints as a task on these GPUs.
    fn run(&self, sandbox: &Sandbox, gpus: GpuSet, permille: u32, text: &str) -> Result<String, Stop> {
        let mut job = Job::configured(sandbox, script(text), &[], |config| config.gpus = self.inventory.clone());
        job.resources.gpu_permille = permille;
        job.placement.gpus = gpus;
        Ok(job.try_run(0, &|_| false)?.stdout.trim().into())
    }

    /// Returns the numbers of the devices that a task can open if the hub gives it the GPU with this number.
    fn opened(&self, sandbox: &Sandbox, number: u32) -> Result<String, Stop> {
        let text = format!("for n in 0 1 2 3; do cat {}/dev/nvidia$n; done", self.root.path().display());
        self.run(sandbox, GpuSet(1 << number), 1000, &text)
    }
}

/// Returns the inventory of a machine without a driver, whose owner has declared GPUs.
pub fn declared(offer: &str) -> Arc<Inventory> {
    let rig = Rig::configured(&[], Some(offer), |_| {});
    rig.assert_offers(None, Some(offer), "cannot be checked");
    rig.inventory
}

#[test]
fn only_visible_gpus_are_offered_and_handed_out() {
    for visible in ["2", "GPU-2", "2,2,7"] {
        let rig = Rig::configured(&[A100; 4], None, |machine| machine.visible = Some(visible.into()));
        rig.assert_offers(None, ONE_A100, "selects 1 of 4 GPUs");
        confining().for_each(|sandbox| assert_eq!(rig.opened(sandbox, 0), Ok("2".into()), "{sandbox:?}"));
    }
    let hidden = Rig::configured(&[A100; 2], None, |machine| machine.visible = Some(String::new()));
    hidden.assert_offers(None, None, "selects 0 of 2 GPUs");
}

#[test]
fn model_with_the_most_memory_is_offered() {
    Rig::new(&[T400, A100, T400]).assert_offers(None, ONE_A100, "the t400 is left out");
}

#[test]
fn declaration_selects_gpus_but_cannot_add_any() {
    let rig = |declared| Rig::configured(&[T400, A100, T400], Some(declared), |_| {});
    rig("T400").assert_offers(None, Some("t400:1:2GiB"), "");
    rig("a100:4").assert_offers(None, ONE_A100, "declares more GPUs of that model than the 1");
    rig("a100:1:96GiB").assert_offers(None, ONE_A100, "");
    rig("h100").assert_offers(None, None, "usable models: a100-sxm4-80gb, t400");
}

#[test]
fn gpu_that_loses_its_permissions_is_withdrawn_and_not_replaced_by_a_hidden_one() {
    let rig = Rig::configured(&[A100; 3], None, |machine| machine.visible = Some("1".into()));
    rig.assert_offers(None, ONE_A100, "");
    rig.shell("chmod 0 dev/nvidia1");
    rig.assert_offers(None, None, "cannot be opened");
    rig.shell("chmod 666 dev/nvidia1");
    rig.assert_offers(None, ONE_A100, "");
}

#[test]
fn slow_nvidia_smi_is_awaited() {
    let rig = Rig::new(&[A100]);
    rig.set_nvidia_smi("sleep 7; cat list");
    rig.assert_offers(None, ONE_A100, "");
}

#[test]
fn gpu_with_unknown_memory_is_offered() {
    Rig::new(&["NVIDIA GB10, [N/A]"]).assert_offers(None, Some("gb10"), "");
    let rig = Rig::new(&[A100]);
    rig.set_nvidia_smi("echo Failed to initialize NVML; exit 9");
    rig.assert_offers(None, Some("a100-sxm4-80gb"), "Failed to initialize NVML");
}

#[test]
fn mig_is_not_offered() {
    let slice = Rig::configured(&[A100], None, |machine| machine.visible = Some("MIG-5c89852c".into()));
    slice.assert_offers(None, None, "MIG is not supported");
    let partitioned = Rig::new(&[A100; 2]);
    partitioned.set_nvidia_smi("sed 1s/Disabled/Enabled/ list");
    partitioned.assert_offers(None, ONE_A100, "GPU 0 (a100-sxm4-80gb) is not offered, because MIG");
}

#[test]
fn task_with_namespaces_counts_its_gpus_from_zero_and_learns_its_share() {
    let rig = Rig::new(&[T400; 4]);
    rig.assert_offers(None, Some("t400:4:2GiB"), "");
    let text = "echo $CUDA_VISIBLE_DEVICES $FORGE_GPUS $TF_FORCE_GPU_ALLOW_GROWTH";
    for sandbox in with_namespaces() {
        assert_eq!(rig.run(sandbox, GpuSet(0b1010), 2000, text), Ok("0,1 2".into()));
        assert_eq!(rig.run(sandbox, GpuSet(0b0100), 250, text), Ok("0 0.25 true".into()));
    }
}

#[test]
fn gpus_can_be_late_and_vanish_while_the_others_keep_their_numbers() {
    let Some(sandbox) = confining().next() else { return };
    let rig = Rig::new(&[]);
    rig.assert_offers(None, None, "no GPUs");
    (1..4).for_each(|number| rig.plug_in(number, T400));
    rig.assert_offers(None, Some("t400:3:2GiB"), "");
    rig.plug_in(0, T400);
    rig.assert_offers(None, Some("t400:4:2GiB"), "");
    rig.shell("rm dev/nvidia2");
    rig.assert_offers(None, Some("t400:3:2GiB"), "cannot be opened");
    assert_eq!([0, 1, 2].map(|number| rig.opened(sandbox, number).expect("the task runs")), ["1", "0", "3"]);
    let lost = rig.opened(sandbox, 3);
    assert!(matches!(lost, Err(Stop::Failed { code: FailureCode::GpuUnavailable, .. })), "{lost:?}");
}

#[test]
fn unchanged_machine_is_not_probed_again() {
    let rig = Rig::new(&[A100]);
    rig.set_nvidia_smi("cat list; printf x >> calls");
    (0..3).for_each(|_| rig.assert_offers(None, ONE_A100, "skipped: python3 is not on the PATH"));
    rig.shell("test $(cat calls) = x");
}

#[test]
fn cuda_opens_its_devices_listens_and_names_a_thread_at_every_level() {
    let rig = Rig::with_cuda("dev/nvidiactl");
    confining().for_each(|sandbox| rig.assert_offers(Some(sandbox), ONE_A100, "CUDA starts in the sandbox"));
}

#[test]
fn gpu_is_not_offered_if_cuda_fails() {
    let rig = Rig::with_cuda("settings");
    rig.assert_offers(None, None, "does not start on this machine: cuInit returned error 304");
    rig.shell("touch settings");
    confining()
        .for_each(|sandbox| rig.assert_offers(Some(sandbox), None, "not in the sandbox: cuInit returned error 304"));
}

#[test]
fn under_landlock_a_gpu_exposes_command_lines_but_no_token() {
    let Some(sandbox) = confining().find(|sandbox| sandbox.isolation() == Isolation::Landlock) else { return };
    let rig = Rig::new(&[A100]);
    rig.assert_offers(Some(sandbox), ONE_A100, "");
    let text = format!("for f in cmdline environ mem; do true < /proc/{}/$f && echo $f; done", std::process::id());
    assert_eq!(rig.run(sandbox, GpuSet(1), 1000, &text), Ok("cmdline".into()));
    assert_eq!(rig.run(sandbox, GpuSet(0), 0, &text), Ok(String::new()));
    let exposed = Rig::configured(&[A100], None, |machine| machine.has_token_argument = true);
    exposed.assert_offers(Some(sandbox), None, "--token-file");
}

#[test]
fn gpu_is_not_offered_without_the_cuda_library() {
    let rig = Rig::with_cuda("dev/nvidiactl");
    rig.shell("echo broken > lib/libcuda.so.1");
    rig.assert_offers(None, None, "add its folder to the agent's LD_LIBRARY_PATH");
}

#[test]
fn only_a_task_with_a_gpu_may_allocate_a_file() {
    let rig = Rig::new(&[A100]);
    rig.assert_offers(None, ONE_A100, "");
    let text =
        "fallocate -l 4096 plain && echo plain; touch beyond; fallocate --keep-size -l 4096 beyond && echo beyond";
    for sandbox in confining() {
        assert_eq!(rig.run(sandbox, GpuSet(1), 1000, text), Ok("plain".into()), "{sandbox:?}");
        assert_eq!(rig.run(sandbox, GpuSet(0), 0, text), Ok(String::new()), "{sandbox:?}");
    }
}

#[test]
fn only_a_task_with_a_gpu_may_create_a_file_in_memory() {
    let rig = Rig::new(&[A100]);
    rig.assert_offers(None, ONE_A100, "");
    let text = r#"/usr/bin/python3 -c 'import os; os.memfd_create("x")' && echo created; true"#;
    for sandbox in confining() {
        assert_eq!(rig.run(sandbox, GpuSet(1), 1000, text), Ok("created".into()), "{sandbox:?}");
        assert_eq!(rig.run(sandbox, GpuSet(0), 0, text), Ok(String::new()), "{sandbox:?}");
    }
}

#[test]
fn under_landlock_a_gpu_gives_no_way_to_a_service_of_the_machine() {
    let Some(sandbox) = confining().find(|sandbox| sandbox.isolation() == Isolation::Landlock) else { return };
    let rig = Rig::new(&[A100]);
    rig.assert_offers(Some(sandbox), ONE_A100, "");
    let text = r#"/usr/bin/python3 -c '
from socket import *
for call in "socket(AF_UNIX, SOCK_STREAM)", "socket(AF_UNIX, SOCK_DGRAM)", "socket()", "socket(AF_UNIX, SOCK_SEQPACKET).connect(\"/run/x\")":
    try: eval(call)
    except OSError as error: print(error.errno, end=" ")'"#;
    assert_eq!(rig.run(sandbox, GpuSet(1), 1000, text), Ok("1 1 1 1".into()));
}

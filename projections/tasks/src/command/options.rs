//! The options of every job with tasks, be they commands or Python calls.

use super::fields::{TASKS_MAX, formatted};
use super::in_place::{ENVIRONMENT, InPlace};
use super::software::{Format, Software, Wheel};
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Consent, ExecutionPolicy, Metering, Reproducibility, TaskPolicy};
use forge_event::limits::{TIME_LIMIT_MS_MAX, WORDS_MAX};
use forge_event::{Digest, DurationMs, FailureCode};
use forge_spec::faults::Faults;
use forge_spec::fields::{Type, duration, list};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Maximum of [`TaskOptions::time_limit`].
pub const TIME_LIMIT_MAX: DurationMs = DurationMs(TIME_LIMIT_MS_MAX);
/// Maximum of [`TaskOptions::grace_period`].
const GRACE_PERIOD_MAX: DurationMs = DurationMs(600_000);
/// Maximum of [`TaskOptions::log_limit_bytes`].
pub const LOG_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of [`TaskOptions::wheels`].
const WHEELS_MAX: usize = 128;
/// The memory that each task gets if its job does not specify an amount.
const MEMORY_BYTES_DEFAULT: u64 = 1 << 30;
/// The default for each of a task's GPUs. CUDA's libraries alone take more than [`MEMORY_BYTES_DEFAULT`].
const GPU_MEMORY_BYTES_DEFAULT: u64 = 4 << 30;

forge_spec::described! {
    /// How tasks run, as opposed to what they compute.
    ///
    /// Each field is part of both kinds' specs and of a retry's body, is a flag of `forge run` and `forge job retry`, and
    /// is shown with the job. The first sentence of its description is the flag's help.
    ///
    /// A new option is an `Option` with `#[serde(skip_serializing_if = "Option::is_none")]`. A job that does not set it
    /// then has the same canonical spec in every release, and the adapters keep their versions.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
    pub struct TaskOptions {
        /// How long one task may run. For Python, it applies to each call. At most `30d`.
        #[serde(with = "duration")]
        time_limit: DurationMs = with_default(time_limit(), "1h"),
        /// How long a task gets to exit between SIGTERM and SIGKILL. This applies at the time limit, when the agent
        /// shuts down, and on cancellation, where a task without a checkpoint gets at most 10 s. At most `10m`.
        #[serde(with = "duration")]
        grace_period: DurationMs = with_default(grace_period(), "10s"),
        /// How many times a task that fails is run again.
        retries: u16 = with_default(Type::Integer(0..=20), 0),
        /// Stop the job once this many tasks have failed. By default, all tasks run.
        max_failures: Option<u64> = optional(Type::Integer(1..=TASKS_MAX)),
        /// Retry a task that runs out of memory with twice as much memory, up to this limit.
        max_memory_bytes: Option<u64> = optional(Type::Integer(1..=1 << 50)) in "bytes",
        /// Allow network access. The job then runs only on agents whose owner allows it too.
        network: bool = with_default(Type::Boolean, false),
        /// Names of secret environment variables that the agent's owner provides. The hub never sees their values, and
        /// logs mask them.
        secrets: Vec<String> = with_default(list(super::fields::variable_name(), 0..=WORDS_MAX), json!([])),
        /// Names of folders that the agent's owner offers to tasks; use NAME:rw for write access. Each appears in the
        /// task's folder under its name, and also at its own path on the agent.
        volumes: Vec<String> = with_default(list(volume(), 0..=WORDS_MAX), json!([])),
        /// Run directly in the submitter's own folder, with their environment, on an agent that shares that disk. A
        /// task that may have started is not run again, except as `retries` and `max_memory_bytes` allow.
        #[serde(skip_serializing_if = "Option::is_none")]
        in_place: Option<InPlace> = optional(Type::Object(InPlace::fields())),
        /// A container image, which takes the place of the agent's own software.
        image: Option<Software> = optional(Type::Object(Software::fields())),
        /// A conda environment, whose programs take precedence over the agent's own software.
        conda: Option<Software> = optional(Type::Object(Software::fields())),
        /// Prebuilt wheels for some of the `packages`. With wheels, `packages` has to list every dependency.
        #[serde(skip_serializing_if = "Option::is_none")]
        wheels: Option<Vec<Wheel>> = optional(list(Type::Object(Wheel::fields()), 1..=WHEELS_MAX)),
        /// How much of a task's stdout is kept, and likewise of its stderr. The middle of a longer stream is omitted.
        log_limit_bytes: u64 = with_default(Type::Integer(1..=LOG_BYTES_MAX), 1 << 20) in "bytes",
    }
}

fn time_limit() -> Type {
    let accepts = |text: &str| duration::parse(text).is_ok_and(|limit| (1..=TIME_LIMIT_MAX.0).contains(&limit.0));
    formatted("a duration between 1ms and 30d", "90m", json!({"pattern": "^[0-9]{1,11}(ms|s|m|h|d)$"}), accepts)
}

/// The suffix that marks a volume as writable, as in `data:rw`.
pub const WRITABLE: &str = ":rw";

/// Returns whether `text` can be the name of a volume.
pub fn is_volume_name(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

/// Returns the spec type of an entry in `volumes`.
fn volume() -> Type {
    let accepts = |text: &str| is_volume_name(text.strip_suffix(WRITABLE).unwrap_or(text));
    formatted(
        "the name that the agent's owner has given a volume, optionally followed by `:rw`",
        "genomes",
        json!({"pattern": "^[A-Za-z0-9_-]{1,64}(:rw)?$"}),
        accepts,
    )
}

fn grace_period() -> Type {
    let accepts = |text: &str| duration::parse(text).is_ok_and(|period| period <= GRACE_PERIOD_MAX);
    formatted("a duration of at most 10m", "30s", json!({"pattern": "^[0-9]{1,11}(ms|s|m|h|d)$"}), accepts)
}

impl Default for TaskOptions {
    fn default() -> TaskOptions {
        Type::Object(TaskOptions::fields()).read(&json!({}), &mut Faults::default()).expect("no option is required")
    }
}

impl TaskOptions {
    /// Returns the options that the hub's rules enforce.
    pub(crate) fn policy(&self, batch_size_max: u32) -> ExecutionPolicy {
        let TaskOptions { time_limit, grace_period, retries, max_failures, max_memory_bytes, network, .. } = *self;
        ExecutionPolicy {
            reproducibility: Reproducibility::Declared,
            allows_speculation: false,
            software: Vec::from_iter(
                self.software().map(|(format, software)| format.capability(&software.architecture)),
            ),
            tasks: Some(TaskPolicy {
                consent: Consent {
                    network,
                    secrets: self.secrets.clone(),
                    volumes: self.volumes.clone(),
                    in_place: self.in_place.as_ref().map(InPlace::place),
                },
                metering: Metering { time_limit, grace_period },
                retries,
                max_failures,
                max_memory_bytes,
                // If a batch were lost, nobody would know which of its tasks had started.
                batch_size_max: if self.in_place.is_some() { 1 } else { batch_size_max },
                has_warm_workers: false,
                is_stdout_a_log: false,
            }),
        }
    }

    /// Names an option that keeps a task from being verified by running it again, or returns `None`. Such an option
    /// lets the result depend on the machine, or lets one run of the task affect another.
    pub(crate) fn unrepeatable(&self) -> Option<&'static str> {
        if self.in_place.is_some() {
            Some("tasks that run in place")
        } else if self.network {
            Some("network access")
        } else if self.volumes.iter().any(|volume| volume.ends_with(WRITABLE)) {
            Some("writable volumes")
        } else if !self.secrets.is_empty() {
            Some("secrets")
        } else {
            None
        }
    }

    /// Returns the image or the conda environment.
    pub fn software(&self) -> Option<(Format, &Software)> {
        if let Some(image) = &self.image {
            return Some((Format::Image, image));
        }
        self.conda.as_ref().map(|conda| (Format::Conda, conda))
    }

    /// Returns the blobs of the image, the conda environment or the wheels.
    pub fn software_blobs(&self) -> impl Iterator<Item = Digest> {
        let wheels = self.wheels.iter().flatten().map(|wheel| wheel.blob);
        self.software().into_iter().flat_map(|(_, software)| software.blobs()).chain(wheels)
    }

    /// Returns the paths in a task's folder at which the volumes appear.
    pub fn volume_names(&self) -> impl Iterator<Item = &str> {
        self.volumes.iter().map(|volume| volume.trim_end_matches(WRITABLE))
    }

    /// Rejects options that contradict each other or the job's variables or packages.
    pub(crate) fn check(
        &self,
        env: &alloc::collections::BTreeMap<String, String>,
        has_packages: bool,
        faults: &mut Faults,
    ) {
        let of_sandboxes = [
            ("packages", has_packages),
            ("image", self.image.is_some()),
            ("conda", self.conda.is_some()),
            ("volumes", !self.volumes.is_empty()),
        ];
        self.check_not_in_place(&of_sandboxes, faults);
        if self.in_place.is_some() && !env.contains_key(ENVIRONMENT) {
            let detail = "the job runs in place, but the spec of these tasks does not include the submitter's \
                environment variables";
            faults.add(
                "/spec/env",
                FailureCode::MissingField,
                detail,
                "submit these tasks in place too, so that the client includes the environment",
            );
        }
        if has_packages && self.software().is_some() {
            faults.add(
                "/spec/packages",
                FailureCode::NotApplicable,
                "`packages` cannot be added to an image or a conda environment",
                "install the packages in that image or environment instead",
            );
        }
        if self.image.is_some() && self.conda.is_some() {
            faults.add(
                "/spec/conda",
                FailureCode::NotApplicable,
                "a job cannot have both an image and a conda environment",
                "remove one of them",
            );
        }
        if alloc::collections::BTreeSet::from_iter(self.volume_names()).len() < self.volumes.len() {
            faults.add(
                "/spec/volumes",
                FailureCode::OutOfRange,
                "a volume is listed more than once",
                "list each volume once",
            );
        }
        if let Some(name) = self.secrets.iter().find(|name| env.contains_key(*name)) {
            let detail = alloc::format!("`{name}` is both a secret and an environment variable");
            faults.add("/spec/secrets", FailureCode::OutOfRange, detail, "remove one of them");
        }
    }

    /// Rejects those of the `fields` that are set, if the job runs in place.
    pub(crate) fn check_not_in_place(&self, fields: &[(&str, bool)], faults: &mut Faults) {
        for (name, _) in fields.iter().filter(|(_, is_set)| *is_set && self.in_place.is_some()) {
            let detail = alloc::format!("`{name}` does not apply to a job that runs in place");
            let fix = "remove it: in place, each task runs once, directly with your own files and software";
            faults.add(alloc::format!("/spec/{name}"), FailureCode::NotApplicable, detail, fix);
        }
    }

    /// Rejects an input or an output whose first path component names a volume, since the volume appears there.
    pub(crate) fn check_outside_volumes<'p>(
        &self,
        mut paths: impl Iterator<Item = &'p str>,
    ) -> Result<(), forge_spec::faults::FileFault> {
        let is_inside =
            |path: &&str| self.volume_names().any(|name| path.trim_start_matches("./").split('/').next() == Some(name));
        let Some(path) = paths.find(is_inside) else { return Ok(()) };
        let fix = "tasks use a volume's files in place, so leave them out of the inputs and outputs";
        Err(forge_spec::faults::FileFault::new(
            FailureCode::PathCollision,
            alloc::format!("`{path}` is in a volume, so it cannot be an input or an output"),
            fix,
        ))
    }

    /// Returns the memory that each task gets if its job does not specify an amount.
    pub(crate) fn default_memory_bytes(&self, gpu_count: u32) -> u64 {
        let bytes = MEMORY_BYTES_DEFAULT.max(GPU_MEMORY_BYTES_DEFAULT * u64::from(gpu_count));
        bytes.min(self.max_memory_bytes.unwrap_or(u64::MAX))
    }
}

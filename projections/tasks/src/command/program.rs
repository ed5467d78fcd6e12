//! What an agent runs: the payload of a shard, the program that all tasks of a job share, and one task's invocation.

use super::Slice;
use super::manifest::{self, InputFile};
use super::pattern::Pattern;
use super::spec::{Axis, Spec};
use super::task_input::TaskInput;
use super::tasks::{Layout, Tasks};
use super::template::Template;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use forge_spec::{encoding, extensible};
use serde::{Deserialize, Serialize};

/// Maximum total size of a task's arguments and of the values in its `env`. Linux allows about twice as much.
const ARGUMENTS_BYTES_MAX: usize = 1 << 20;

/// What the hub sends an agent for one task of a command job, in about 40 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Payload {
    /// Where the encoded [`Program`] is stored. It is the same for all tasks of a job, so it can be the key of a cache.
    /// Its blob holds the job's parameter tables first, and ends with the program.
    pub program: Slice,
    /// The task's 0-based position within the program.
    pub task: u32,
}

impl Payload {
    /// Encodes the payload for an agent.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes a payload, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        extensible::decode(bytes)
    }
}

/// The encoding of a [`Program`].
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    /// Canonical JSON.
    pub spec: Vec<u8>,
    pub layout: Layout,
    /// Sorted by path.
    pub files: Vec<InputFile>,
}

impl Stored {
    pub(super) fn load(program: &Slice, blobs: &dyn Blobs) -> Result<Stored, Fault> {
        // The program is the last part of its blob.
        if program.offset.checked_add(program.bytes) != Some(blobs.bytes(&program.digest)?) {
            return Err(not_a_program(program));
        }
        let mut bytes = vec![0; program.bytes as usize];
        blobs.read(&program.digest, program.offset, &mut bytes)?;
        extensible::decode(&bytes).ok_or_else(|| not_a_program(program))
    }
}

pub(super) fn not_a_program(program: &Slice) -> Fault {
    Fault::new(
        FailureCode::BadPayload,
        format!("blob {} does not contain a valid description of the job's command and input files", program.digest),
    )
}

/// What all tasks of a job have in common. Load it once per job.
#[derive(Clone, Debug)]
pub struct Program {
    pub(super) tasks: Tasks,
    argv: Vec<Template>,
    /// The variables' values, in the order of the spec's `env`.
    env: Vec<Template>,
    task_inputs: Vec<TaskInput>,
    shared: Vec<InputFile>,
    /// Shared input files of which every task gets its own copy.
    copied: Vec<InputFile>,
    unshared: Vec<InputFile>,
}

/// What one task runs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Invocation {
    pub task: u32,
    /// The program and its arguments. Never empty.
    pub argv: Vec<String>,
    /// The spec's `env`, `FORGE_TASK`, `FORGE_SEED` and `FORGE_PARAM_<name>`. The agent adds `FORGE_JOB`,
    /// `FORGE_ATTEMPT` and its defaults.
    pub env: Vec<(String, String)>,
    /// The files that the task gets on top of the [`Program::shared_inputs`], sorted by path.
    pub inputs: Vec<InputFile>,
    /// The output patterns, in the order of [`Spec::all_outputs`].
    pub outputs: Vec<Pattern>,
    /// How many of the `outputs` are not optional.
    pub required_count: usize,
    /// The file that receives stdout.
    pub stdout: Option<String>,
    /// Where the program saves its state, if it can.
    pub checkpoint: Vec<Pattern>,
    /// The files that the task had created or changed in its copy of a working directory by its last checkpoint.
    pub resumed_files: Vec<InputFile>,
    /// The paths that the task had deleted from its copy of a working directory by its last checkpoint, one per line.
    pub resumed_deletions: String,
}

impl Program {
    /// Reads the program of a [`Payload`].
    ///
    /// # Errors
    /// Any error from `blobs`, or `bad_payload`.
    pub fn load(program: &Slice, blobs: &dyn Blobs) -> Result<Program, Fault> {
        let invalid = || not_a_program(program);
        let Stored { spec, layout, files } = Stored::load(program, blobs)?;
        let mut spec: Spec = serde_json::from_slice(&spec).map_err(|_| invalid())?;
        super::variables::reveal(&mut spec.env, spec.env_values, blobs)?;
        let decode = || {
            let tasks = Tasks::new(spec, layout, program.digest)?;
            let names = tasks.names();
            let parse = |text: &String| Template::parse(text, &names).ok();
            let argv = tasks.spec().argv.iter().map(parse).collect::<Option<_>>()?;
            let env = tasks.spec().env.values().map(parse).collect::<Option<_>>()?;
            let task_inputs = tasks
                .spec()
                .task_inputs
                .iter()
                .map(|text| TaskInput::parse(text, &names).ok())
                .collect::<Option<_>>()?;
            // The agent will create these paths, so it validates them itself instead of trusting the hub.
            let (shared, unshared): (Vec<_>, _) =
                manifest::sorted(files).ok()?.into_iter().partition(|file| file.is_shared);
            // Each task needs its own copy of a shared file that it may write to. In a working directory, the agent
            // instead restores what a task has changed.
            let has_workdir = tasks.spec().workdir;
            let (copied, shared) = shared.into_iter().partition(|file| file.is_writable && !has_workdir);
            Some(Program { tasks, argv, env, task_inputs, shared, copied, unshared })
        };
        decode().ok_or_else(invalid)
    }

    /// Returns the spec that defines the tasks.
    pub fn spec(&self) -> &Spec {
        self.tasks.spec()
    }

    /// Returns the files that are staged once for all tasks, sorted by path. Their paths are safe, and collide with no
    /// other input.
    pub fn shared_inputs(&self) -> &[InputFile] {
        &self.shared
    }

    /// Returns what the task at `position` in this program runs, given its number in the job. It reads one row of each
    /// table.
    ///
    /// # Errors
    /// Any error from `blobs`, or `arguments_too_long`, `globs_too_long` or `unsafe_path` for some parameters.
    pub fn invocation(&self, position: u32, task: u32, blobs: &dyn Blobs) -> Result<Invocation, Fault> {
        let spec = self.spec();
        let values = self.tasks.placeholders(task, self.tasks.values(position, blobs)?);
        let mut bytes_left = ARGUMENTS_BYTES_MAX;
        let mut render = |template: &Template| {
            let text = template.render(&values, bytes_left).ok_or_else(|| {
                let detail = format!(
                    "the task's arguments and environment variables together exceed {ARGUMENTS_BYTES_MAX} bytes"
                );
                Fault::new(FailureCode::ArgumentsTooLong, detail)
            })?;
            bytes_left -= text.len();
            Ok::<_, Fault>(text)
        };
        let argv = self.argv.iter().map(&mut render).collect::<Result<_, _>>()?;
        let variables = self.env.iter().map(&mut render).collect::<Result<Vec<_>, _>>()?;
        let mut env: Vec<(String, String)> = spec.env.keys().cloned().zip(variables).collect();
        let mut inputs = self.copied.clone();
        let mut seed = values.seed.to_string();
        for (parameter, value) in self.tasks.parameters().iter().zip(&values.parameters) {
            env.push((format!("FORGE_PARAM_{}", parameter.name), value.clone()));
            // A parameter named `seed` overrides `FORGE_SEED`, so that the variable always agrees with `{seed}`.
            if parameter.name == "seed" {
                seed.clone_from(value);
            }
        }
        if !spec.unnumbered {
            env.extend([("FORGE_TASK".into(), task.to_string()), ("FORGE_SEED".into(), seed)]);
        }
        for input in &self.task_inputs {
            inputs.extend_from_slice(input.path(values.parameters.clone()).select(&self.unshared));
        }
        inputs.sort_by(|a, b| a.path().cmp(b.path()));
        inputs.dedup();
        let outputs = self.tasks.patterns(&values)?;
        // The patterns are in this order: the required outputs, the file for stdout, and the optional outputs.
        let stdout = if spec.stdout.is_some() { Some(outputs[spec.outputs.len()].to_string()) } else { None };
        Ok(Invocation {
            task,
            argv,
            env,
            inputs,
            required_count: spec.required_count(),
            outputs,
            stdout,
            checkpoint: self.tasks.checkpoint_patterns(&values)?,
            ..Invocation::default()
        })
    }

    /// Returns a spec that describes only the task at `position`, with that task's parameters written into it.
    ///
    /// The spec refers to no blobs apart from the job's software, so the caller has to supply the input files. If the
    /// caller also uses the original task's number, the task gets the same [`Program::invocation`] as in its job.
    ///
    /// # Errors
    /// Any error from `blobs`.
    pub fn spec_of_task(&self, position: u32, blobs: &dyn Blobs) -> Result<Spec, Fault> {
        let parameters = self.tasks.names().into_iter().zip(self.tasks.values(position, blobs)?);
        Ok(Spec {
            each: parameters.map(|(name, value)| Axis::Values { name, values: vec![value] }).collect(),
            inputs: None,
            env_values: None,
            cpus_from: None,
            memory_from: None,
            time_limit_from: None,
            ..self.spec().clone()
        })
    }

    /// Adds the files of a checkpoint to a task's inputs, replacing any of the task's own inputs at the same paths.
    /// In a working directory they are kept apart, because they still count as the task's changes.
    ///
    /// # Errors
    /// Any error from `blobs`, or what is wrong with the checkpoint, which another agent has written.
    pub fn resume(&self, invocation: &mut Invocation, checkpoint: &Digest, blobs: &dyn Blobs) -> Result<(), Fault> {
        let index = super::checkpoint::load(checkpoint, blobs)?;
        if self.spec().workdir {
            invocation.resumed_files = manifest::sorted(index.entries.into_iter().map(InputFile::from).collect())?;
            invocation.resumed_deletions = index.deleted;
            return Ok(());
        }
        let is_declared =
            |path: &str| invocation.outputs.iter().chain(&invocation.checkpoint).any(|pattern| pattern.matches(path));
        let is_among = |files: &[InputFile], path: &str| files.binary_search_by_key(&path, InputFile::path).is_ok();
        let mut saved = Vec::new();
        for entry in index.entries {
            if is_declared(&entry.path) && !is_among(&self.shared, &entry.path) {
                saved.push(InputFile { entry, is_shared: false, is_writable: true });
            }
        }
        let saved = manifest::sorted(saved)?;
        // An input under a checkpoint path is dropped even if the checkpoint lacks it, because then the program had
        // deleted it.
        invocation
            .inputs
            .retain(|input| !(is_among(&saved, input.path()) || input.is_writable && is_declared(input.path())));
        // The read-only shared files are included only to check for colliding paths, and are then removed again.
        let mut all = manifest::sorted([&self.shared[..], &invocation.inputs, &saved].concat())?;
        all.retain(|file| !file.is_shared || file.is_writable);
        invocation.inputs = all;
        Ok(())
    }
}

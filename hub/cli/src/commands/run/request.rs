//! Builds a submission from the options of `forge run`, and checks all of it before anything is uploaded.

use super::earlier::{self, Earlier};
use super::inputs::{Inputs, Role, Source};
use super::options::RunOptions;
use super::parameters::{ADD_EACH, Origin, Parameters};
use super::upload::{self, Blobs};
use super::{sbatch, workdir};
use crate::arguments::each::Each;
use crate::arguments::flags;
use crate::terminal::fail::{Failure, USAGE};
use crate::terminal::output::{self, Format, join};
use clap::ValueEnum;
use forge_api::fields::Request as _;
use forge_event::ProjectId;
use forge_projections::FieldFault;
use forge_tasks::command::in_place::{ENVIRONMENT, InPlace};
use forge_tasks::command::{self, ClientPaths, Spec, TaskOptions};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Deserialize;
use serde_json::{Value, json};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// Maximum length of a name that is derived from the command.
const NAME_CHARS_MAX: usize = 32;
/// The input that holds what `--stdin` has read.
const STDIN: &str = ".forge-stdin";

pub struct Prepared {
    pub body: Value,
    pub blobs: Blobs,
    pub task_count: u64,
    pub inputs: Inputs,
    pub parameters: Parameters,
}

/// Finds the inputs, builds the job's request, and validates it. Nothing is uploaded yet.
pub fn prepare(options: &RunOptions, mut earlier: Earlier, in_place: Option<InPlace>) -> Result<Prepared, Failure> {
    check_options(options)?;
    let mut inputs = Inputs::new(&options.all_outputs());
    inputs.workdir.clone_from(&options.workdir);
    let mut blobs = Blobs::default();
    let local = options.inputs.iter().filter(|text| earlier::reference(text).is_none());
    let given_inputs = Vec::from_iter(local.map(|text| Role::split(text)));
    let mut axes = Vec::new();
    for text in &options.each {
        axes.push(match earlier.each.remove(text) {
            Some(each) => (each, Origin::Job),
            None => match Each::parse(text)? {
                Each::Files { name, paths } if options.in_place => {
                    (Each::Inline(command::Axis::Values { name, values: paths }), Origin::User)
                }
                each => (each, Origin::User),
            },
        });
    }
    let mut parameters = Parameters::new(axes, given_inputs, &options.command, &mut inputs, &mut blobs)?;
    inputs.add_workdir()?;
    inputs.check_left_out()?;

    let after = if earlier.after.is_empty() { None } else { Some(earlier.after) };
    let mut job = options.job.with_settings(&options.settings);
    let mut spec = spec(options, &parameters, &inputs, &mut job)?;
    if let names @ [first, ..] = parameters.grid().names()
        && spec.has_only_empty_braces(names)
    {
        return Err(Failure::usage("`{}` is not a placeholder, so every task would run the same command").with_fix(
            format!("write `{{{first}}}` for the parameter's value, or `{{{{}}}}` for the braces themselves"),
        ));
    }
    if let Some(in_place) = in_place {
        spec.env.insert(ENVIRONMENT.into(), super::in_place::environment(options.exported, &in_place.folder)?);
        spec.options.in_place = Some(in_place);
    }
    spec.escape_literal_braces();
    let tables: Vec<&[u8]> = parameters.csv.iter().map(|table| &table[..]).collect();
    let task_count = command::validate(&spec, &tables, &upload::manifest_without_blobs(&inputs));
    let task_count = task_count.map_err(|faults| rejected(options, faults.into_iter().map(Into::into).collect()))?;
    // Check only the syntax of inputs from earlier jobs. The hub checks that they exist, once those jobs have finished.
    for text in &earlier.inputs {
        parameters.parse_input(text)?;
    }
    parameters.task_inputs.extend(earlier.inputs);
    spec.task_inputs.clone_from(&parameters.task_inputs);
    if let Some(warning) = sbatch::warning(options, &inputs) {
        output::warn(&warning);
    }

    if options.stdin {
        inputs.add_pipe(std::io::stdin().lock(), "stdin", STDIN)?;
        // Wrap the command in a shell that feeds it the uploaded file as its stdin.
        spec.argv.splice(..0, ["sh".into(), "-c".into(), format!("exec \"$@\" < {STDIN}"), "sh".into()]);
    }
    let mut body = json!({"kind": command::KIND, "name": default_name(&options.command), "spec": spec, "after": after});
    forge_api::change::merge(&mut body, &job);
    if options.add_to.is_some() {
        inherit(options, &job, &mut body["spec"])?;
    }
    // Run the hub's own validation here, so that a mistake is reported before anything is uploaded.
    let checked = forge_api::submit::read(&body, ProjectId::default(), &forge_adapters::Registry);
    checked.map_err(|faults| rejected(options, faults))?;

    Ok(Prepared { body, blobs, task_count, inputs, parameters })
}

/// Rejects options that are likely to be mistakes, and warns if nothing reads a pipe on stdin.
fn check_options(options: &RunOptions) -> Result<(), Failure> {
    if let Some(format) = options.outputs.iter().find(|output| Format::from_str(output, false).is_ok()) {
        let fix = format!("use `-o {format}` for the format of the table, or `--output ./{format}` for such a file");
        return Err(Failure::usage("`--output` names a file that the program writes").with_fix(fix));
    }
    if options.reuse.is_none() && options.setting("assume_unchanged") == true {
        return Err(Failure::usage("`--set assume_unchanged` applies only to `--reuse`"));
    }
    if options.in_place && options.is_verified() {
        return Err(Failure::usage(
            "a job that runs in place cannot be verified, because its copies would share a folder when a task is run \
             again to check it",
        )
        .with_fix("use `--workdir .`, which gives each run its own copy of the folder"));
    }
    let readers = options.each.iter().filter(|each| *each == "-" || each.ends_with("=-")).count();
    match readers + usize::from(options.stdin) {
        // A batch script never gets the stdin of `sbatch`, which is often that of a `while read` loop.
        0 if has_piped_stdin()
            && !options.env.iter().any(|variable| variable.starts_with(command::BATCH_LAUNCHER))
            && !options.inputs.iter().chain(&options.each).any(|text| text.contains("/dev/stdin")) =>
        {
            output::warn("stdin is not sent to the program; add `--stdin` to send it");
        }
        0 | 1 => {}
        _ => return Err(Failure::usage("only one option can read stdin").with_fix("write the values to a CSV file")),
    }
    Ok(())
}

/// Returns whether the user seems to have piped something into this command: stdin has data, or is a pipe that was made
/// for this command and may yet get some. An idle pipe that a script has inherited, as from `ssh`, does not count.
fn has_piped_stdin() -> bool {
    let stdin = std::io::stdin();
    let Ok(own) = std::fs::metadata("/dev/stdin") else { return false };
    let is_pipe = own.file_type().is_fifo();
    let mut events = [PollFd::new(&stdin, PollFlags::IN)];
    let is_waiting = poll(&mut events, Some(&Timespec::default())) == Ok(0);
    let of_parent = std::fs::metadata(format!("/proc/{}/fd/0", std::os::unix::process::parent_id()));
    // A file that has been read from is the list of a `while read` loop.
    let is_unread_file = own.is_file() && rustix::fs::tell(&stdin) == Ok(0);
    let has_data = (is_pipe || is_unread_file) && rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0);
    has_data || (is_pipe && is_waiting && !of_parent.is_ok_and(|other| other.ino() == own.ino()))
}

/// Removes the options that were not given from `spec`, so that tasks added to an open job inherit them. `job` holds
/// the given options that apply only to a whole job.
fn inherit(options: &RunOptions, job: &Value, spec: &mut Value) -> Result<(), Failure> {
    if !options.software.given().is_empty()
        || ["speculate", "unnumbered"].iter().any(|field| options.setting(field) == true)
        || job.as_object().is_some_and(|given| given.values().any(|value| *value != json!({})))
    {
        return Err(Failure::usage(
            "added tasks have the name, group, labels, limits, requirements and software of their job, so these cannot \
             be set with `--job`",
        )
        .with_fix(
            "set such options when you open the job, or take the value from a parameter, as in `--each n=4 --cpus \
             '{n}'`",
        ));
    }
    // The spec is merged into that of the open job, where a null deletes a setting such as `cpus_from`. Drop the nulls
    // so that the new tasks inherit those settings.
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    let mut inheritable = Vec::from_iter(TaskOptions::fields().into_iter().map(|field| field.name));
    inheritable.retain(|name| *name != "in_place");
    inheritable.extend(["speculate", "unnumbered"]);
    if options.setting("seed").is_null() {
        inheritable.push("seed");
    }
    let task = options.task.with_settings(&options.settings);
    for name in inheritable {
        let given = &task[name];
        if given.is_null() || column(given).is_some() {
            // Merging a null removes the field from `spec`.
            forge_api::change::merge(spec, &json!({name: null}));
        }
    }
    Ok(())
}

/// Returns the parameter that an option's value names, if it is written as `{NAME}`.
fn column(value: &Value) -> Option<String> {
    let name = value.as_str()?.strip_prefix('{')?.strip_suffix('}')?;
    if command::is_name(name) { Some(name.into()) } else { None }
}

/// Removes `field` from the given options if its value is a `{NAME}` placeholder, and returns the name.
fn take_column(given: Option<&mut Value>, field: &str) -> Option<String> {
    let given = given?.as_object_mut()?;
    let name = column(given.get(field)?)?;
    given.remove(field);
    Some(name)
}

/// Builds the command's spec. Requirements that name a column are moved from `job` into it.
fn spec(options: &RunOptions, parameters: &Parameters, inputs: &Inputs, job: &mut Value) -> Result<Spec, Failure> {
    let mut task = options.task.with_settings(&options.settings);
    // The output of a single task is relayed to the user, so by default as much of it as possible is kept.
    if options.each.is_empty() && task["log_limit_bytes"].is_null() {
        task["log_limit_bytes"] = command::LOG_BYTES_MAX.into();
    }
    let environment = options.software.requirements()?;
    let has_local_files = inputs.files.values().any(|input| matches!(input.source, Source::File(_)));
    let folder = options.workdir.as_deref().or(has_local_files.then_some(Path::new(".")));
    let given_paths = ClientPaths::deserialize(options.setting("client")).ok();
    Ok(Spec {
        argv: options.command.clone(),
        each: parameters.axes.clone(),
        inputs: None,
        workdir: options.workdir.is_some(),
        placeholders: inputs.files.values().any(|input| matches!(input.source, Source::Placeholder(_))),
        client: given_paths.or_else(|| workdir::client_paths(folder, options.save_folder())),
        task_inputs: parameters.task_inputs.clone(),
        outputs: options.output_paths(&options.outputs),
        optional_outputs: options.output_paths(&options.optional_outputs()),
        stdout: options.output_paths(&options.stdout).pop(),
        checkpoint: options.output_paths(&options.checkpoint),
        cpus_from: take_column(job.get_mut("requirements"), "cpus"),
        memory_from: take_column(job.get_mut("requirements"), "memory_bytes"),
        time_limit_from: take_column(Some(&mut task), "time_limit"),
        env_values: None,
        env: options.env.iter().map(|text| variable(text)).collect::<Result<_, _>>()?,
        packages: environment.packages,
        python: environment.python,
        speculate: options.setting("speculate") == true,
        unnumbered: options.setting("unnumbered") == true,
        seed: options.setting("seed").as_u64().unwrap_or_default(),
        options: TaskOptions::read(&task).map_err(|faults| rejected(options, faults))?,
    })
}

/// Parses an `--env`: either `NAME=VALUE`, or a `NAME` whose value comes from this process.
fn variable(text: &str) -> Result<(String, String), Failure> {
    if let Some((name, value)) = text.split_once('=') {
        return Ok((name.into(), value.into()));
    }
    let value = std::env::var(text).map_err(|error| {
        Failure::usage(format!("`--env {text}`: {error}")).with_fix(format!("give it a value: `--env {text}=VALUE`"))
    })?;
    // This value comes from the user's environment, so its braces are literal text. Escape them, or they would be read
    // as placeholders.
    Ok((text.into(), command::escape_braces(&value)))
}

/// Names a job after the start of its command, so that it can be told from others in a list.
fn default_name(command: &[String]) -> Option<String> {
    let line = forge_api::text::clean(&command.join(" "), usize::MAX);
    let mut name = line.split_whitespace().collect::<Vec<_>>().join(" ");
    output::abbreviate(&mut name, NAME_CHARS_MAX);
    if name.is_empty() { None } else { Some(name) }
}

/// Turns the validation errors of a job's request into one usage error, which names the command-line option behind each
/// of them.
fn rejected(options: &RunOptions, faults: Vec<FieldFault>) -> Failure {
    let lines = join(&faults, "\n  ", |fault| format!("{}: {}", option_at(options, &fault.pointer), fault.detail));
    let failure = Failure::new(USAGE, faults.first().map_or("usage", |fault| &fault.code), lines);
    let mut fixes = Vec::new();
    if options.each.is_empty() && faults.iter().any(|fault| fault.code == "unknown_placeholder") {
        fixes.push(ADD_EACH.to_owned());
    }
    fixes.extend(faults.into_iter().filter_map(|fault| fault.fix));
    fixes.dedup();
    fixes.into_iter().fold(failure, Failure::with_fix)
}

/// Returns the option that sets the field at a JSON pointer.
fn option_at(options: &RunOptions, pointer: &str) -> String {
    let mut names = pointer.split('/').skip_while(|name| matches!(*name, "" | "spec" | "requirements" | "limits"));
    let field = names.next().unwrap_or("argv");
    let index = names.next().and_then(|index| index.parse::<usize>().ok());
    if field == "each"
        && let Some(each) = index.and_then(|index| options.each.get(index))
    {
        format!("`--each {}`", forge_spec::faults::excerpt(each))
    } else if pointer.ends_with("/assume_unchanged") {
        "`--set assume_unchanged`".into()
    } else if flags::SETTINGS.contains(&field) {
        format!("`--set {field}`")
    } else if matches!(field, "packages" | "python") {
        "`--packages`".into()
    } else if field == "argv" {
        "the command".into()
    } else {
        format!("`--{}`", flags::name(field))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::args::{Cli, TopLevel};
    use clap::Parser;

    fn prepared(line: &str) -> Result<Prepared, String> {
        let cli = Cli::try_parse_from(["forge", "run"].into_iter().chain(line.split(' '))).expect(line);
        let TopLevel::Run(options) = cli.command else { panic!("{line}") };
        prepare(&options, Earlier::default(), None).map_err(|failure| failure.to_string())
    }

    #[test]
    fn options_map_to_request_fields() {
        let line = "--each a=x,y --each n=1..9..2 --gpu 2 --memory 2GiB --time-limit 1h30m --env A={a} -- echo {n}";
        let Prepared { body, task_count, .. } = prepared(line).expect("valid options");
        assert_eq!((task_count, &body["name"]), (10, &json!("echo {n}")));
        assert_eq!(body["requirements"], json!({"gpu": "2", "memory_bytes": 2u64 << 30}));
        let each = json!([{"name": "a", "values": ["x", "y"]}, {"name": "n", "from": 1, "to": 9, "step": 2}]);
        assert_eq!((&body["spec"]["each"], &body["spec"]["time_limit"]), (&each, &json!("90m")));
    }

    #[test]
    fn long_list_becomes_a_table() {
        let Prepared { body, task_count, .. } = prepared("--each n=00001..20000 -- echo {n}").expect("valid options");
        assert!(task_count == 20_000 && body["spec"]["each"][0]["table"].is_string(), "{task_count} tasks: {body}");
    }

    #[test]
    fn rejection_names_the_option() {
        for (line, expected) in [
            ("--each rate=1,2 -- echo {rat}", "unknown_placeholder: the command: "),
            ("--each a=1 --each a=2 -- true", "`--each a=2`: "),
            ("--output ../x -- true", "`--output`: "),
            ("--output json -- true", "names a file"),
            ("--retries 70000 -- true", "`--retries`: "),
            ("--priority 10 -- true", "`--priority`: "),
            ("--each f=Cargo.toml,nothing --input {f} -- true", "value 2 of `f`: cannot read"),
            ("--each f=a,b -- gzip {}", "`{}` is not a placeholder"),
            ("--set grace_period=1d -- true", "`--set grace_period`: "),
            ("--input {f} -- true", "`--input {f}`: unknown placeholder"),
        ] {
            let failure = prepared(line).err().unwrap_or_default();
            assert!(failure.contains(expected), "{line}: {failure}");
        }
    }

    #[test]
    fn inherited_variable_has_no_placeholders() {
        assert_eq!(command::escape_braces("}{a:{b}}}"), "}{{a:{{b}}}}}");
    }
}

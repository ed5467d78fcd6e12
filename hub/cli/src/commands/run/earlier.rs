//! The options that name earlier jobs: `--after`, `--reuse`, `--input JOB:PATH`, `--each JOB:` and `--each NAME=@JOB:GLOB`.

use super::options::RunOptions;
use super::parameters::table_of;
use crate::arguments::each::Each;
use crate::jobs::tasks::{Pages, checkpoints};
use crate::jobs::watch;
use crate::session::{Session, ids};
use crate::submission::after::check_can_succeed;
use crate::terminal::fail::{Failure, NOT_FOUND};
use crate::terminal::output::warn;
use forge_api::dependency::DependencyRequest;
use forge_api::job::Job;
use forge_api::task::{Task, TaskState};
use forge_client::{Body, Request};
use forge_tasks::command::{Axis, Pattern, WRITABLE};
use std::collections::BTreeMap;
use std::path::Path;

/// How many jobs are searched for one that can be reused.
const RUNS_SEARCHED_MAX: usize = 50;

/// What a new job takes from earlier jobs: its dependencies, input files, and values for `--each`.
#[derive(Default)]
pub struct Earlier {
    pub after: Vec<DependencyRequest>,
    /// The task inputs that come from earlier jobs.
    pub inputs: Vec<String>,
    /// The values of each `--each` that ranges over the tasks or files of an earlier job, keyed by the text of that
    /// option.
    pub each: BTreeMap<String, Each>,
}

/// Splits `JOB:PATH`, unless it is a local path or a URL.
pub fn reference(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_suffix(WRITABLE).unwrap_or(text);
    let (job, path) = text.split_once(':')?;
    let is_local = job.is_empty() || job.contains(['/', '{', '=', '*']) || super::inputs::exists(text);
    if is_local || path.starts_with('/') { None } else { Some((job, path)) }
}

/// Warns if the new job's tasks may not see the files that the job `after` writes, although they would if both commands
/// were run locally one after the other.
async fn warn_of_unseen_files(
    session: &Session,
    options: &RunOptions,
    after: &DependencyRequest,
) -> Result<(), Failure> {
    let sends_files = options.workdir.is_some() || options.inputs.iter().any(|text| reference(text).is_none());
    if !(sends_files || options.in_place) {
        return Ok(());
    }
    let id = &after.job;
    let job: Body<Job> = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let Some(spec) = job.request.as_ref().and_then(|request| request.get("spec")) else { return Ok(()) };
    let has_workdir = !spec["workdir"].is_null();
    let has_outputs = spec["outputs"].as_array().is_some_and(|outputs| !outputs.is_empty());
    if sends_files && !spec["in_place"].is_null() && job.ended_at.is_none() {
        warn(&format!(
            "your files are sent now, while {id} may still change them; wait for it first, or use `--in-place` for \
             this job too"
        ));
    } else if options.in_place && (has_workdir || has_outputs) {
        warn(&format!("a job that runs in place gets the files of {id} only if you have saved them to its folder"));
    } else if options.workdir.is_some() && has_workdir && after.folder.is_none() {
        warn(&format!("tasks find the changes of {id} in `{id}/`; to apply them to your files, use `--after {id}=.`"));
    }
    Ok(())
}

impl Earlier {
    /// Looks up the jobs, and waits for those that `--each` ranges over.
    pub async fn resolve(session: &Session, options: &RunOptions) -> Result<Earlier, Failure> {
        let mut after = options.after.resolve(&session.client).await?.unwrap_or_default();
        for dependency in &after {
            warn_of_unseen_files(session, options, dependency).await?;
        }
        if options.in_place {
            // An empty name means no files.
            after.iter_mut().for_each(|dependency| _ = dependency.folder.get_or_insert_default());
        }
        let mut earlier = Earlier { after, ..Earlier::default() };
        for text in &options.inputs {
            let Some((job, path)) = reference(text) else { continue };
            if text.ends_with(WRITABLE) {
                let failure = Failure::usage(format!("`--input {text}`: the files of another job are read-only"));
                return Err(failure.with_fix("have the task copy the file before changing it, or use `--workdir`"));
            }
            if path.is_empty() || path.contains(['*', '?']) {
                let fix = format!(
                    "use `--after {job}=.` for all of its files, or `--each 'f=@{job}:{path}'` for a task per file"
                );
                return Err(Failure::usage(format!("`--input {job}:{path}` must name one file or folder per task"))
                    .with_fix(fix));
            }
            let prefix = folder_prefix(earlier.depend_on(session, job).await?);
            earlier.inputs.push(prefix + path);
        }
        for text in &options.each {
            let each = if let Some((job, "")) = reference(text) {
                each_task(session, earlier.depend_on(session, job).await?).await
            } else if let Some((name, files)) = text.split_once("=@")
                && let Some((job, glob)) = reference(files)
            {
                earlier.inputs.push(format!("{{{name}}}"));
                each_file(session, earlier.depend_on(session, job).await?, name, glob).await
            } else {
                continue;
            };
            let each = each.map_err(|failure| failure.with_context(&format!("`--each {text}`")))?;
            earlier.each.insert(text.clone(), each);
        }
        match &options.reuse {
            // Reusing the name of the job being submitted means its previous run.
            Some(name) if options.job.given["name"] == **name => {
                earlier.reuse(previous_run(session, options, name).await?)
            }
            Some(name)
                if name == "last"
                    && let Some(workdir) = &options.workdir =>
            {
                earlier.reuse(last_run_in(session, options, workdir).await?)
            }
            Some(name) => match ids::JOB.find(&session.client, name).await {
                // With no earlier job, `--reuse last` reuses nothing, so that the same command line works for the first
                // run.
                Err(failure) if name == "last" && failure.exit == NOT_FOUND => {}
                found => {
                    let id = found?;
                    if !options.checkpoint.is_empty() {
                        checkpoints::warn_if_passed_over(session, &id).await?;
                    }
                    earlier.reuse(Some(id));
                }
            },
            None => {}
        }
        if let Some(reused) = earlier.after.iter_mut().find(|dependency| dependency.reuse.is_some()) {
            reused.assume_unchanged = if options.setting("assume_unchanged") == true { Some(true) } else { None };
        }
        if options.add_to.is_some() && !earlier.after.is_empty() {
            return Err(Failure::usage("added tasks cannot depend on another job")
                .with_fix("submit them as a job of their own"));
        }
        Ok(earlier)
    }

    /// Marks `job` as the job whose results are reused. If it is not a dependency yet, it is added as one that provides
    /// no files.
    fn reuse(&mut self, job: Option<String>) {
        if let Some(DependencyRequest { job, .. }) = self.after.iter().find(|dependency| dependency.folder.is_none()) {
            warn(&format!(
                "the files of {job} are in a folder named after that job, so runs that depend on different jobs cannot \
                 reuse each other's results; use `--after JOB=FOLDER`"
            ));
        }
        let Some(job) = job else { return };
        match self.after.iter_mut().find(|dependency| dependency.job == job) {
            Some(dependency) => dependency.reuse = Some(true),
            None => self.after.push(DependencyRequest {
                job,
                folder: Some(String::new()),
                accepts_failure: Some(true),
                reuse: Some(true),
                assume_unchanged: None,
            }),
        }
    }

    /// Returns the dependency on a job, adding one that provides no files if there is none yet.
    async fn depend_on(&mut self, session: &Session, name: &str) -> Result<&mut DependencyRequest, Failure> {
        let job = ids::JOB.find(&session.client, name).await?;
        let index = self.after.iter().position(|dependency| dependency.job == job).unwrap_or(self.after.len());
        if index == self.after.len() {
            check_can_succeed(&session.client, &job).await?;
            self.after.push(DependencyRequest {
                job,
                // An empty folder name means that the job provides no files.
                folder: Some(String::new()),
                accepts_failure: None,
                reuse: None,
                assume_unchanged: None,
            });
        }
        Ok(&mut self.after[index])
    }
}

/// Returns the newest job of this name that has results, or may yet have them. A script's first run has none.
async fn previous_run(session: &Session, options: &RunOptions, name: &str) -> Result<Option<String>, Failure> {
    let path = forge_client::path("/v1/jobs?order=desc&owner=self", &[("name", Some(name.into()))]);
    let runs = session.client.list::<Job>(&path, RUNS_SEARCHED_MAX).await?.data;
    if !options.checkpoint.is_empty()
        && let Some(newest) = runs.first()
    {
        checkpoints::warn_if_passed_over(session, &newest.id).await?;
    }
    let usable = runs.iter().find(|run| !run.state.is_final() || run.tasks().is_some_and(|tasks| tasks.succeeded > 0));
    Ok(usable.map(|run| run.id.clone()))
}

/// Returns the user's latest run of the same command in a working directory, whatever other jobs have followed it.
async fn last_run_in(session: &Session, options: &RunOptions, workdir: &Path) -> Result<Option<String>, Failure> {
    let is_workdir = |path: &str| Path::new(path).canonicalize().ok() == workdir.canonicalize().ok();
    let runs = session.client.list::<Job>("/v1/jobs?order=desc&owner=self&kind=command", RUNS_SEARCHED_MAX).await?;
    for listed in runs.data.iter() {
        let run: Job = session.client.json(Request::get(format!("/v1/jobs/{}", listed.id))).await?;
        let spec = crate::jobs::command_output::spec(&run).unwrap_or_default();
        let folders = spec.client.unwrap_or_default().folders;
        if spec.argv.ends_with(&options.command) && folders.iter().any(|folder| is_workdir(&folder.path)) {
            if !options.checkpoint.is_empty() {
                checkpoints::warn_if_passed_over(session, &run.id).await?;
            }
            return Ok(Some(run.id));
        }
    }
    Ok(None)
}

/// Makes a dependency provide its files, in the task's folder unless `--after` names another. Returns the prefix of
/// their paths.
fn folder_prefix(dependency: &mut DependencyRequest) -> String {
    // An empty name means that the dependency provides no files.
    dependency.folder.take_if(|folder| folder.is_empty());
    match dependency.folder.get_or_insert_with(|| ".".into()).as_str() {
        "." => String::new(),
        folder => format!("{folder}/"),
    }
}

/// Waits for a job to finish, and returns its kind and the pages of its tasks that have succeeded.
async fn succeeded_tasks(session: &Session, dependency: &DependencyRequest) -> Result<(String, Pages), Failure> {
    let job = watch::until_finished(session, &dependency.job).await?;
    if dependency.accepts_failure.is_none() {
        check_can_succeed(&session.client, &dependency.job).await?;
    }
    if let Some(tasks) = job.tasks()
        && tasks.succeeded < tasks.total
    {
        warn(&format!(
            "leaving out {} of the {} tasks of {}, which did not succeed",
            tasks.total - tasks.succeeded,
            tasks.total,
            job.id
        ));
    }
    Ok((job.kind.clone(), Pages::new(&dependency.job, Some(TaskState::Succeeded))))
}

/// Returns a table with the parameters of each task of a job that has succeeded.
async fn each_task(session: &Session, dependency: &DependencyRequest) -> Result<Each, Failure> {
    let (kind, mut pages) = succeeded_tasks(session, dependency).await?;
    let mut rows = Vec::new();
    while let Some(tasks) = pages.next::<Task>(&session.client).await? {
        for Task { mut params, .. } in tasks.into_iter().filter(|task| !task.params.is_empty()) {
            // Calls can differ in which arguments they show, and a name such as `seed` is not valid for a parameter.
            if kind == forge_tasks::python::KIND {
                params.retain(|name, _| name == "item");
            }
            // The first row is the header.
            if rows.is_empty() {
                rows.push(Vec::from_iter(params.keys().cloned()));
            }
            rows.push(params.values().map(|value| value.as_str().unwrap_or_default().into()).collect());
        }
    }
    if rows.is_empty() {
        return Err(Failure::usage(format!("{} has no task with parameters that has succeeded", dependency.job)));
    }
    table_of(format!("{}.csv", dependency.job), rows)
}

/// Returns the values for `--each NAME=@JOB:GLOB`: the path of each of that job's outputs that matches `glob`.
async fn each_file(
    session: &Session,
    dependency: &mut DependencyRequest,
    name: &str,
    glob: &str,
) -> Result<Each, Failure> {
    let prefix = folder_prefix(dependency);
    let pattern = Pattern::new(glob);
    let job = &dependency.job;
    let (_, mut pages) = succeeded_tasks(session, dependency).await?;
    let mut values = Vec::new();
    let mut example_path_for_error = None;
    while let Some(tasks) = pages.next::<Task>(&session.client).await? {
        for mut task in tasks {
            // A list of tasks may leave out some of their outputs.
            if task.outputs.len() < task.output_count as usize {
                task = session.client.json(Request::get(format!("/v1/jobs/{job}/tasks/{}", task.task))).await?;
            }
            for path in task.outputs.iter().map(|output| output.provided_path(task.task)) {
                if pattern.matches(&path) {
                    values.push(format!("{prefix}{path}"));
                }
                example_path_for_error.get_or_insert(path);
            }
        }
    }
    if values.is_empty() {
        let fix = example_path_for_error
            .map_or("that job kept no files; run it again with `--output`".into(), |path| {
                format!("that job's files have paths such as `{path}`")
            });
        return Err(Failure::usage(format!("no output of {job} matches")).with_fix(fix));
    }
    Ok(Each::Inline(Axis::Values { name: name.into(), values }))
}

//! The Python interpreters of an agent, and the virtual environments that it builds from them.

mod discovery;
mod environment;
mod settings;
#[cfg(test)]
mod tests;

pub use discovery::{PythonError, Pythons};

use crate::attempt::AgentHost;
use crate::executors::TaskConfig;
use crate::executors::environments::{Environments, Installed, Recipe};
use crate::runner::Isolation;
use discovery::Python;
use forge_event::{Digest, FailureCode, ProjectId};
use forge_kernels::host::Stop;
use forge_spec::encoding::encode;
use forge_tasks::command::software::Wheel;
use settings::Settings;
use std::path::PathBuf;
use std::sync::Arc;

/// A Python interpreter that is ready to run in a sandbox. Its software environment, if it has one, is not evicted
/// while this value exists.
#[derive(Debug)]
pub struct Interpreter {
    /// The absolute path of the executable.
    pub program: String,
    /// The paths that a sandbox has to read in order to run the interpreter.
    pub readable: Vec<PathBuf>,
    /// The environment that contains the interpreter, or `None` for one of the machine's own interpreters.
    environment: Option<Arc<Installed>>,
    /// The interpreter installed on the agent that this one is, or on which its virtual environment is based. `None` if
    /// the interpreter comes from the job's image or conda environment, or from the client.
    base: Option<Python>,
}

impl Interpreter {
    /// Returns the client's own interpreter at the path `program`, for calls that run directly in the client's folder
    /// on a shared file system. It adds no readable paths to the sandbox.
    pub fn of_submitter(program: &str) -> Interpreter {
        Interpreter { program: program.into(), readable: Vec::new(), environment: None, base: None }
    }

    /// Returns the root folder of the interpreter's environment, or `None` for one of the machine's own interpreters.
    pub fn prefix(&self) -> Option<PathBuf> {
        self.environment.as_ref().map(|environment| environment.prefix().into())
    }

    /// Returns the variables that activate the interpreter, given the agent's `PATH`.
    pub fn variables(&self, search_path: &str, isolation: Isolation) -> Vec<(String, String)> {
        let (folder, _) = self.program.rsplit_once('/').unwrap_or_default();
        let mut variables = vec![("PATH".to_owned(), format!("{folder}:{search_path}"))];
        if let Some(prefix) = self.prefix() {
            variables.push(("VIRTUAL_ENV".to_owned(), prefix.to_string_lossy().into_owned()));
        }
        if isolation != Isolation::Host {
            // The agent's values would override the job's pinned packages. Python ignores empty ones.
            variables.extend(["PYTHONHOME", "PYTHONPATH"].map(|name| (name.to_owned(), String::new())));
        }
        variables
    }

    /// Returns whether the interpreter and its environment have been neither replaced nor damaged.
    pub fn is_intact(&self) -> bool {
        self.base.as_ref().is_none_or(Python::is_unchanged)
            && self.environment.as_deref().is_none_or(Installed::is_intact)
    }

    /// Finds the interpreter of a `version` such as `3.11` in an image or a conda environment.
    ///
    /// # Errors
    /// `environment_failed`.
    pub fn within(software: Arc<Installed>, version: &str) -> Result<Interpreter, Stop> {
        let prefix = software.prefix();
        let search_path = software.variables.get("PATH").map_or("", String::as_str);
        let exists = |path: &PathBuf| {
            if software.is_image {
                crate::runner::layers::resolve(prefix, path).is_ok_and(|path| path.is_file())
            } else {
                path.starts_with(prefix) && path.is_file()
            }
        };
        let program =
            std::env::split_paths(search_path).map(|folder| folder.join(format!("python{version}"))).find(exists);
        let detail =
            format!("the job's software has no `python{version}` on its PATH; it needs the client's version of Python");
        let program =
            program.ok_or_else(|| Stop::failed(FailureCode::EnvironmentFailed, detail))?.to_string_lossy().into_owned();
        Ok(Interpreter { program, readable: Vec::new(), environment: Some(software), base: None })
    }
}

/// The interpreters of one agent.
#[derive(Debug)]
pub struct Interpreters {
    pythons: Pythons,
    environments: Arc<Environments>,
}

impl Interpreters {
    pub fn new(config: &TaskConfig, environments: Arc<Environments>) -> Interpreters {
        Interpreters { pythons: config.pythons.clone(), environments }
    }

    /// Returns the agent's interpreter of a `version` such as `3.11`, or its first interpreter if no version is given.
    /// If there are `packages`, the interpreter is in a virtual environment that has them, which is built if necessary.
    /// If `venv` identifies the client's virtual environment, other packages from there may be installed too.
    ///
    /// # Errors
    /// Fails with `python_not_found`, `environment_failed` or `agent_disk_full`, or if `host` cancels.
    pub fn get(
        &self,
        project: ProjectId,
        version: Option<&str>,
        packages: Option<&[String]>,
        wheels: &[Wheel],
        venv: Option<Digest>,
        host: &mut dyn AgentHost,
    ) -> Result<Arc<Interpreter>, Stop> {
        let pythons = self.pythons.current();
        let Some(python) = pythons.iter().find(|python| version.is_none_or(|version| python.version == version)) else {
            let detail = format!("this agent does not have Python {}", version.unwrap_or("3"));
            return Err(Stop::failed(FailureCode::PythonNotFound, detail));
        };
        let Some(packages) = packages else {
            let program = python.executable.clone();
            let readable = python.readable.clone();
            return Ok(Arc::new(Interpreter { program, readable, environment: None, base: Some(python.clone()) }));
        };
        let uv = self.pythons.uv(&pythons).ok_or_else(|| {
            Stop::failed(
                FailureCode::UvNotFound,
                "this agent does not have uv, which it needs to install Python packages",
            )
        })?;
        let mut packages = Vec::from_iter(std::collections::BTreeSet::from_iter(packages.iter().cloned()));

        // A change to the interpreter, to uv's settings or to a wheel gives another cache key, and so a new environment.
        let tools = Digest::of(&encode(&(&python.version, &python.executable, python.stamp, Settings::read(), wheels)));
        if let Some(venv) = venv {
            packages = self.environments.packages_to_install(project, tools, &packages, venv);
        }
        let key = (project, Recipe::Wheels { tools, packages: packages.clone(), venv });
        let installed = self.environments.get(key, host, |builder, host| {
            environment::build(builder, &uv, project, python, &packages, wheels, host)
        })?;
        // Grant only the base interpreter's paths and the environment's folder. Deriving paths from the environment's
        // contents would let a malicious wheel gain access to other files, for example with a forged `pyvenv.cfg`.
        let readable = python.base_readable.iter().cloned().chain([installed.prefix().to_owned()]).collect();
        let program = installed.prefix().join("bin/python").to_string_lossy().into_owned();
        Ok(Arc::new(Interpreter { program, readable, environment: Some(installed), base: Some(python.clone()) }))
    }
}

//! Commits events and runs slow work for an authenticated client. The work uses the client's API key, its fair share of
//! the node, and the request's deadline.

use crate::budget::{Budget, Class, Lane, Meter, WorkError};
use crate::handle::Hub;
use crate::storage::blobs::{BlobStore, View};
use forge_api::{Code, Problem, remedy};
use forge_event::{Event, EventIndex, Fact, FailureCode, JobId, KeyId, ProjectId, RequestOrigin, UserId};
use forge_projections::{Command, CommandError, Committed, FieldFault, Rejection};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a request waits for this node to apply an event that has been committed.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The client behind a request, and the parts of the node that work for it.
pub struct Requester {
    pub hub: Hub,
    pub blobs: BlobStore,
    pub budget: Budget,
    pub key: KeyId,
    /// The key's user, or `None` for a provider key.
    pub user: Option<UserId>,
    /// The deadline for anything the request waits on.
    pub deadline: Instant,
}

impl Requester {
    /// Caps `time` at the time remaining until the deadline.
    pub fn at_most(&self, time: Duration) -> Duration {
        time.min(self.deadline.saturating_duration_since(Instant::now()))
    }

    /// Waits until this node has applied everything that the leader has committed, like [`Hub::barrier`], but gives up
    /// at the request's deadline.
    ///
    /// # Errors
    /// 503 if no quorum responds in time.
    pub async fn barrier(&self) -> Result<(), Problem> {
        timeout_at(self.deadline, self.hub.barrier()).await.unwrap_or(Err(CommandError::NoLeader))?;
        Ok(())
    }

    /// Returns the index at which an earlier request with the same idempotency key was committed.
    ///
    /// # Errors
    /// 422 if the key was used for a different request.
    pub fn earlier_commit_of(&self, origin: RequestOrigin) -> Result<Option<EventIndex>, Problem> {
        Ok(self.hub.read(|world| world.tenants.earlier_commit(&origin, world.elapsed()))?)
    }

    /// Commits an event, and records with it the API key and the idempotency key in `origin`. See
    /// [`Requester::command`].
    pub async fn commit_as(&self, origin: RequestOrigin, event: impl Into<Event>) -> Result<Committed, Problem> {
        self.command(Command::Fact(Fact { origin: Some(origin), event: event.into() })).await
    }

    /// Commits a command, and waits for this node to apply it.
    ///
    /// # Errors
    /// The leader's rejection, or a failure to reach it.
    pub async fn command(&self, command: Command) -> Result<Committed, Problem> {
        let outcome = self.hub.command_until(self.deadline, command).await;
        // The response hides the details of internal errors, so log them here.
        if let Err(CommandError::Rejected(Rejection::Internal { detail })) = &outcome {
            tracing::error!(detail, "command rejected with an internal error");
        }
        let committed = outcome?;
        // The command is committed either way, so a timeout here does not affect the response.
        self.hub.wait_applied(committed.index, self.at_most(APPLY_TIMEOUT)).await;
        Ok(committed)
    }

    /// Runs `work` on a thread, after waiting in the fair queue of `project`. It is stopped if the client disconnects or
    /// the request times out.
    ///
    /// # Errors
    /// 422 if it needs too much memory, 429 if too many of the user's or project's requests are waiting, or 503 on a
    /// timeout or an outage of the storage.
    pub async fn run<T: Send + 'static>(
        &self,
        project: Option<ProjectId>,
        work: impl Fn(&Meter) -> T + Send + Sync + 'static,
    ) -> Result<T, Problem> {
        let work = self.budget.run(Lane { project, user: self.user, class: Class::Request }, work);
        timeout_at(self.deadline, work).await.unwrap_or(Err(WorkError::TimedOut)).map_err(work_problem)
    }

    /// Like [`Requester::run`], for work that reads or writes a project's blobs. Blobs that the work writes are stored
    /// only if `holder` names a job, which then references them.
    pub async fn run_with_blobs<T: Send + 'static>(
        &self,
        project: ProjectId,
        holder: Option<JobId>,
        work: impl Fn(View<'_>, &Meter) -> Result<T, Problem> + Send + Sync + 'static,
    ) -> Result<T, Problem> {
        let store = self.blobs.clone();
        let runtime = tokio::runtime::Handle::current();
        let work = move |meter: &Meter| work(View::new(&store, runtime.clone(), meter, project, holder), meter);
        self.run(Some(project), work).await?
    }
}

fn work_problem(error: WorkError) -> Problem {
    match error {
        WorkError::TooLarge { cause, .. } => Problem::fields(vec![FieldFault {
            pointer: cause.pointer.into(),
            code: FailureCode::HubMemoryExceeded.name().into(),
            detail: format!("reading the inputs {error}"),
            fix: None,
        }])
        .with_remedies(remedy::hub_memory(cause.fix)),
        WorkError::QueueFull => Problem::new(Code::RateLimited, error.to_string()),
        WorkError::TimedOut => {
            Problem::new(Code::Overloaded, "the request timed out and was stopped; try again or use another node")
        }
        WorkError::Interrupted(cause) => Problem::new(Code::BlobStoreUnavailable, cause),
        WorkError::Panicked | WorkError::Crashed => Problem::new(Code::Internal, Code::Internal.example()),
    }
}

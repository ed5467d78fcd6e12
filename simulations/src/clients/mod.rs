//! Simulated clients that upload blobs and submit, cancel, read and delete jobs. They retry with idempotency keys until
//! they get a response.
//!
//! Work and files enter through REST. Other changes are sent as facts, so that the rules also meet requests that a
//! handler would refuse.

mod deletion;
mod in_place;
mod provider;
mod queue;
mod quota;
mod submissions;
mod tasks;
mod team;
mod verified;
mod watcher;

use crate::hub_faults::SUBMISSIONS_MS;
use crate::invariants::Observation;
use crate::matrices::{self, Matrix};
use crate::network::{Endpoint, Network};
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::{AGENT_CPUS_MAX, AGENT_MEMORY_BYTES, Plan};
use crate::rest::{Access, Caller};
use crate::rng::SimRng;
use crate::setup::origin;
use crate::trace::{Kind, Trace};
use forge_adapters::Registry;
use forge_event::{
    CreditIssued, Credits, Event, EventIndex, Fact, JobCancelRequested, JobChange, JobChanged, JobGroup, JobId,
    JobLimit, JobSubmitted, KeyId, Limits, PricesChanged, RequestOrigin, Requirements, ReviewSettled, UserId,
    VerificationChanged, VerificationSetting, Verify,
};
use forge_projections::adapter::Adapters;
use forge_projections::genesis::{ADMIN_KEY, PROJECT};
use forge_projections::jobs::{Job, JobState};
use forge_projections::{Command, CommandError, Committed, World};
use serde_json::{Value, json};
use std::time::Duration;

/// Time after which a client retries a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// One job in this many factors a matrix, in several stages.
const MATRIX_JOB_EVERY: u64 = 7;

pub(crate) struct Client {
    pub number: u64,
    pub jobs: u64,
    /// Maximum pause between two jobs.
    pub pause_ms: u64,
    /// Whether its jobs have to fit beside the long shards that the agents are running.
    pub is_beside_long_shards: bool,
    pub cluster: Cluster,
    pub network: Network,
    pub oracle: Oracle,
    pub trace: Trace,
    pub rng: SimRng,
}

/// The definitive response to a request.
enum Response {
    /// The request became this event.
    Done(EventIndex),
    Rejected,
}

/// A request that was acknowledged.
struct AckedRequest {
    name: String,
    event: Event,
    index: EventIndex,
}

impl Client {
    pub fn new(
        number: u64,
        plan: &Plan,
        (cluster, network, oracle, trace): (&Cluster, &Network, &Oracle, &Trace),
    ) -> Client {
        let is_beside_long_shards = plan.long_shards.is_some();
        // `span_ms` scales the client's pauses between jobs. Together they must not last much longer than the period of
        // faults, or the simulation would time out waiting for the last requests.
        let span_ms = if plan.has_only_hub_faults {
            SUBMISSIONS_MS
        } else if is_beside_long_shards {
            plan.faults_ms
        } else {
            2 * plan.faults_ms
        };
        Client {
            number,
            jobs: plan.jobs_each,
            pause_ms: span_ms / (plan.jobs_each + 2),
            is_beside_long_shards,
            cluster: cluster.clone(),
            network: network.clone(),
            oracle: oracle.clone(),
            trace: trace.clone(),
            rng: SimRng::of(plan.seed, &format!("client {number}")),
        }
    }

    /// Submits all jobs, and returns once every request has a response.
    pub async fn run(mut self) {
        let mut acked: Vec<AckedRequest> = Vec::new();
        let mut factored = Vec::new();
        for number in 0..self.jobs {
            tokio::time::sleep(self.rng.ms(0, self.pause_ms)).await;
            let name = format!("c{} job {number}", self.number);
            let matrix = self.upload_input(number).await;
            let mut submitted = self.submit(name.clone(), number, matrix).await;
            factored.extend(matrix);
            if submitted.is_none() && matrix.is_some() {
                // The matrix was deleted in the meantime.
                submitted = self.submit(format!("{name} again"), number, None).await;
            }
            acked.extend(submitted);
            self.settle_review(&name).await;
            if acked.is_empty() {
                continue;
            }
            match self.rng.below(12) {
                0 => self.cancel(&acked).await,
                1 | 2 => self.resend(&acked).await,
                3..=5 => self.read_back(&acked).await,
                6 => self.issue(number).await,
                7 | 8 => self.delete_job(&acked).await,
                9 | 10 => self.delete_upload(number).await,
                _ => self.label(&acked, number).await,
            }
        }
        // Acknowledged requests must still be visible at the end.
        for _ in 0..3 {
            self.resend(&acked).await;
            self.read_back(&acked).await;
        }
        for matrix in factored {
            self.fetch_output(matrix).await;
        }
    }

    /// Uploads a matrix, has it factored and downloads the result. That needs the disks of the leader and of a
    /// majority.
    ///
    /// # Errors
    /// If the hub rejects a request, or the job fails.
    pub async fn run_matrix_job(mut self) -> Result<(), &'static str> {
        let matrix = Matrix(self.rng.below(matrices::COUNT));
        self.caller().upload(&Access::Key(ADMIN_KEY), matrix.file()).await.or(Err("an upload was rejected"))?;
        let event = submission("blas", &matrix.spec(2), None).into();
        let Response::Done(index) = self.send("matrix job", &event).await else { return Err("a job was rejected") };
        let state = |world: &World| world.jobs.get(JobId::from_event(index)).map(|job| job.state);
        loop {
            match self.oracle.read(state) {
                Some(JobState::Succeeded) => break,
                Some(JobState::Failed) => return Err("a job has failed"),
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        self.fetch_output(matrix).await;
        Ok(())
    }

    async fn submit(&mut self, name: String, number: u64, matrix: Option<Matrix>) -> Option<AckedRequest> {
        let event = self.job(number, matrix);
        let Response::Done(index) = self.send(&name, &event).await else { return None };
        Some(AckedRequest { name, event, index })
    }

    fn caller(&mut self) -> Caller {
        let cluster = self.cluster.clone();
        let network = self.network.clone();
        let trace = self.trace.clone();
        Caller { from: Endpoint::Client(self.number), cluster, network, trace, rng: self.rng.fork() }
    }

    /// Uploads a matrix if this job is to have one and the quota allows it.
    async fn upload_input(&mut self, number: u64) -> Option<Matrix> {
        if self.is_beside_long_shards || number % MATRIX_JOB_EVERY != self.number {
            return None;
        }
        let matrix = Matrix(self.rng.below(matrices::COUNT));
        self.caller().upload(&Access::Key(ADMIN_KEY), matrix.file()).await.ok().map(|()| matrix)
    }

    fn job(&mut self, number: u64, matrix: Option<Matrix>) -> Event {
        let rng = &mut self.rng;
        let (kind, spec, shard_cells): (&str, Value, Option<u64>) = if self.is_beside_long_shards {
            ("null", json!({"shards": rng.between(1, 8), "sleep_us": 1_000_000}), None)
        } else if let Some(matrix) = matrix {
            let side = rng.between(2, 3);
            ("blas", if matrix.0 < matrices::COUNT - 2 { matrix.spec(side) } else { matrix.spec_on_volume(side) }, None)
        } else if rng.chance(250) {
            // Use few distinct specs and many shard sizes, because equal specs must produce equal results.
            let samples = 100 * rng.between(1, 3);
            let spec = match rng.below(2) {
                0 => json!({"model": "pi", "samples": samples, "seed": 7}),
                // The shards of this job store blobs, although it has no inputs.
                _ if samples == 300 => json!({
                    "model": "expr", "samples": samples, "seed": 11, "params": {"expression": "z0"},
                    "quantiles": [0.4, 0.9], "exact_tail": true
                }),
                _ => json!({
                    "model": "european", "samples": samples, "seed": 11,
                    "params": {"spot": 100.0, "strike": 105.0, "rate": 0.03, "dividend_yield": 0.0, "volatility": 0.2,
                               "maturity": 1.0, "option": "call"}
                }),
            };
            let shard_cells = if rng.chance(800) { Some(rng.between(17, 130)) } else { None };
            ("monte_carlo", spec, shard_cells)
        } else {
            let spec = json!({
                "shards": rng.between(1, 9),
                "sleep_us": 1000 * rng.between(0, 120),
                "payload_bytes": rng.between(0, 40)
            });
            ("null", spec, None)
        };
        let mut job = submission(kind, &spec, shard_cells);
        job.name = Some(format!("job {number} of client {}", self.number));
        if number.is_multiple_of(2) {
            job.group = Some(JobGroup { owner: UserId::default(), name: format!("group-{}", self.number) });
        }
        job.priority = rng.below(10) as u8;
        job.verify = match number % 8 {
            3 => Some(Verify::Redundant { percent: 20 }),
            7 => Some(Verify::Redundant { percent: 50 }),
            _ => None,
        };
        if !self.is_beside_long_shards && rng.chance(250) {
            job.requirements.cpus = *rng.pick(&[1, 1, 2, AGENT_CPUS_MAX]);
            job.requirements.memory_bytes = AGENT_MEMORY_BYTES / 10 * rng.pick(&[0, 2, 4, 9]);
        }
        job.into()
    }

    /// Sends a request to random nodes with the same idempotency key until the outcome is known.
    async fn send(&mut self, name: &str, event: &Event) -> Response {
        self.send_as(ADMIN_KEY, name, event).await
    }

    /// Like [`Client::send`], with another API key.
    async fn send_as(&mut self, key: KeyId, name: &str, event: &Event) -> Response {
        if let Event::JobSubmitted(job) = event {
            return self.create_job(key, name, "/v1/jobs", forge_api::submit::request_of(job).into()).await;
        }
        let origin = RequestOrigin { key: Some(key), ..origin(name) };
        let mut tries = 0;
        loop {
            tries += 1;
            if tries > 1 {
                self.trace.count_fault("client retried");
            }
            let node = self.rng.between(1, self.cluster.node_count());
            let fact = Fact { origin: Some(origin), event: event.clone() };
            match self.send_once(node, Command::Fact(fact)).await {
                Some(Ok(committed)) => {
                    if committed.replayed {
                        self.trace.count_fault("response replayed");
                    }
                    self.trace.note(Kind::Response, self.number, committed.index.0, name.as_bytes());
                    if let Some(idempotency) = origin.idempotency {
                        self.oracle.observe(&Observation::Acknowledged { idempotency, index: committed.index });
                    }
                    return Response::Done(committed.index);
                }
                Some(Err(CommandError::Rejected(reason))) => {
                    self.trace.note(Kind::Response, self.number, 0, format!("{reason:?}").as_bytes());
                    return Response::Rejected;
                }
                Some(Err(CommandError::Unknown)) | None => self.trace.count_fault("outcome unknown to client"),
                Some(Err(_)) => {}
            }
            tokio::time::sleep(self.rng.ms(10, 300)).await;
        }
    }

    /// Sends the request once. Returns `None` if there is no response.
    async fn send_once(&mut self, node: u64, command: Command) -> Option<Result<Committed, CommandError>> {
        self.trace.note(Kind::Command, self.number, node, &[]);
        let here = Endpoint::Client(self.number);
        let there = Endpoint::Node(node);
        if !self.network.send_once(here, there).await {
            tokio::time::sleep(self.rng.ms(50, 500)).await;
            return None;
        }
        let (hub, died) = self.cluster.hub(node)?;
        let response = tokio::select! {
            biased;
            () = died.cancelled() => None,
            response = tokio::time::timeout(RESPONSE_TIMEOUT, hub.command(command)) => response.ok(),
        };
        let response = response?;
        if self.network.send_once(there, here).await { Some(response) } else { None }
    }

    /// Repeats an acknowledged request, which must get the same response.
    async fn resend(&mut self, acked: &[AckedRequest]) {
        let Some(one) = pick(&mut self.rng, acked) else { return };
        let name = one.name.clone();
        let event = one.event.clone();
        self.send(&name, &event).await;
    }

    async fn cancel(&mut self, acked: &[AckedRequest]) {
        let Some(one) = pick(&mut self.rng, acked) else { return };
        let job = JobId::from_event(one.index);
        let name = format!("cancel {}", one.name);
        self.send(&name, &JobCancelRequested { job, reason: None }.into()).await;
    }

    /// Labels a job, which may be active, finished, retired or deleted.
    async fn label(&mut self, acked: &[AckedRequest], number: u64) {
        let Some(one) = pick(&mut self.rng, acked) else { return };
        let changes = vec![JobChange::Label("seen".into(), Some(number.to_string()))];
        let changed = JobChanged { project: PROJECT, job: JobId::from_event(one.index), changes, reason: None };
        self.send(&format!("c{} label {number}", self.number), &changed.into()).await;
    }

    async fn issue(&mut self, number: u64) {
        let name = format!("c{} money {number}", self.number);
        let issued = CreditIssued { project: PROJECT, amount: Credits(1_000_000), reference: name.clone() };
        self.send(&name, &issued.into()).await;
        self.change_prices(&name).await;
        self.change_holding_period(&name).await;
    }

    /// Switches between holding new earnings for days, and releasing them at once.
    async fn change_holding_period(&mut self, name: &str) {
        let setting = VerificationSetting::HoldingDays;
        let days = if self.oracle.read(|world| world.verification.setting(setting)) == 0 { 3 } else { 0 };
        self.send(&format!("{name} holding"), &VerificationChanged { settings: vec![(setting, days)] }.into()).await;
    }

    /// Refunds half of some earnings that are under review, if there are any.
    async fn settle_review(&mut self, name: &str) {
        let settled = self.oracle.read(|world| {
            world.agents.iter().find_map(|(agent, _)| {
                let (project, review) = world.ledger.reviews(agent).next()?;
                Some(ReviewSettled { agent, project, refund: Credits(review.amount.0 / 2) })
            })
        });
        if let Some(settled) = settled {
            self.send(&format!("{name} review"), &settled.into()).await;
        }
    }

    /// Switches between two prices that have no common divisor per millisecond, so that a charge reveals which one
    /// applied.
    async fn change_prices(&mut self, name: &str) {
        let version = self.oracle.read(|world| world.ledger.prices().map_or(0, |table| table.version)) + 1;
        let mut prices = PricesChanged { version, ..forge_projections::genesis::prices(&Registry) };
        if version.is_multiple_of(2) {
            prices.prices.iter_mut().for_each(|(_, rate)| rate.num = 19_000);
        }
        self.send(&format!("{name} prices"), &prices.into()).await;
    }

    async fn read_back(&mut self, acked: &[AckedRequest]) {
        let Some(one) = pick(&mut self.rng, acked) else { return };
        self.read_job(JobId::from_event(one.index)).await;
    }

    /// Reads an acknowledged job from a random node, after a barrier. Returns `None` unless the node responds with it.
    async fn read_job(&mut self, job: JobId) -> Option<Job> {
        let node = self.rng.between(1, self.cluster.node_count());
        if !self.network.send_once(Endpoint::Client(self.number), Endpoint::Node(node)).await {
            return None;
        }
        let (hub, died) = self.cluster.hub(node)?;
        let applied = died.run_until_cancelled(hub.barrier()).await?.ok()?;
        let found = forge_hub::records::find_job(&hub, job, |job| job.record.clone()).ok()?;
        self.trace.count_fault("read after a barrier");
        if found.is_some() && hub.read(|world| world.jobs.get(job).is_none()) {
            self.trace.count_workload("retired job read");
        }
        self.oracle.observe(&Observation::ReadBack { node, job, applied, found: found.is_some() });
        found
    }
}

/// Returns a job of a built-in kind that waits for agents and is not given up on easily.
pub(crate) fn submission(kind: &str, spec: &Value, shard_cells: Option<u64>) -> JobSubmitted {
    let adapter = Registry.newest(kind).expect("the kind is built in");
    let checked = adapter.check_spec(spec, shard_cells).unwrap_or_else(|f| panic!("client spec is invalid: {f:?}"));
    // With its default memory, a task would fill an agent.
    let memory_bytes = if adapter.tasks().is_some() { AGENT_MEMORY_BYTES / 16 } else { 0 };
    JobSubmitted {
        project: PROJECT,
        kind: kind.into(),
        adapter_version: adapter.version(),
        spec: checked.spec,
        shard_cells,
        limits: Limits(vec![(JobLimit::AgentRetries, 49)]),
        allow_wait: true,
        inputs: checked.inputs,
        requirements: Requirements { memory_bytes, ..Requirements::default() },
        ..JobSubmitted::default()
    }
}

fn pick<'a>(rng: &mut SimRng, acked: &'a [AckedRequest]) -> Option<&'a AckedRequest> {
    if acked.is_empty() { None } else { Some(rng.pick(acked)) }
}

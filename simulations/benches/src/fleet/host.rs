//! The machine of an emulated agent. Its tasks make a real agent's requests and reports, but sleep instead of running a
//! program, and need neither a thread nor a disk.

use super::workload::Workload;
use forge_agent::session::{Host, ShardEvent};
use forge_client::{Client, Config, Error, Sink, Timeouts, Upload, UploadOptions};
use forge_event::{AttemptStatus, Digest, DurationMs, FailureCode, LeaseId, Phase, Resources};
use forge_protocol::{Assign, AttemptOutcome, BlobAccess, CachedBlobs, HubAddress, RunQueue};
use forge_tasks::command::Payload;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OnceCell, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

// These values are those of a real agent.
const REPORTED_AGE_MIN: Duration = Duration::from_secs(1);
const INVENTORY_INTERVAL: Duration = Duration::from_secs(10);
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(15);
const ATTEMPTS_MIN: usize = 12;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub struct EmulatedHost {
    workload: Arc<Workload>,
    queue: RunQueue,
    attempts: BTreeMap<LeaseId, Attempt>,
    tasks: JoinSet<(LeaseId, AttemptOutcome)>,
    transfers: Option<Arc<Transfers>>,
    /// The inputs that a real agent would have in its cache.
    cached: CachedBlobs,
    inventory_at: Cell<Instant>,
    has_joined: bool,
    /// When the agent's session began, or `None` while it has none.
    pub connected_at: watch::Sender<Option<Instant>>,
}

struct Attempt {
    arrived: Instant,
    /// When the program started. It is set to `None` if the task is handed back first.
    started: Arc<OnceLock<Option<Instant>>>,
    /// The async task that emulates the attempt. `None` while the attempt waits for a CPU.
    task: Option<AbortHandle>,
}

impl EmulatedHost {
    pub fn new(workload: Arc<Workload>, capacity: Resources) -> EmulatedHost {
        EmulatedHost {
            workload,
            queue: RunQueue::new(capacity),
            attempts: BTreeMap::new(),
            tasks: JoinSet::new(),
            transfers: None,
            cached: CachedBlobs { write_query: String::new(), blobs: Vec::new(), outputs: Vec::new() },
            inventory_at: Cell::new(Instant::now()),
            has_joined: false,
            connected_at: watch::Sender::new(None),
        }
    }

    fn start_waiting(&mut self) {
        while let Some(Assign { lease, payload, blobs, .. }) = self.queue.start_next() {
            let access = blobs.expect("a task has access to blobs");
            let program = Payload::decode(&payload).expect("the job runs commands").program.digest;
            let workload = self.workload.clone();
            let input = workload.input(lease.shard);
            self.cached.write_query.clone_from(&access.write_query);
            let cached = input.unwrap_or(program);
            self.cached.blobs.retain(|(_, digest)| *digest != cached);
            self.cached.blobs.push((lease.job, cached));
            let connected_at = self.connected_at.subscribe();
            let transfers =
                self.transfers.get_or_insert_with(|| Transfers::new(&workload, &access, connected_at)).clone();
            let attempt = self.attempts.get_mut(&lease).expect("a queued task has an attempt");
            let started = attempt.started.clone();
            attempt.task = Some(self.tasks.spawn(async move {
                if let Err(error) = transfers.fetch(program, input, &access).await {
                    let detail = error.to_string();
                    return (lease, AttemptOutcome::unstarted(FailureCode::BlobUnreachable, detail));
                }
                if started.get_or_init(|| Some(Instant::now())).is_none() {
                    return (lease, handed_back());
                }
                sleep(workload.duration(lease.shard)).await;
                let (pack, result) = workload.products(lease.shard);
                if !workload.uploads {
                    return (lease, AttemptOutcome::with_attachment(result.encode(), pack));
                }
                transfers.deliver(pack, &access).await;
                (lease, AttemptOutcome::of(result.encode()))
            }));
        }
    }

    fn end(&mut self, lease: LeaseId) -> Option<Attempt> {
        self.queue.withdraw(lease);
        self.queue.finish(lease);
        self.start_waiting();
        self.attempts.remove(&lease)
    }
}

fn handed_back() -> AttemptOutcome {
    AttemptOutcome::unstarted(FailureCode::NotStartedInTime, "")
}

impl Host for EmulatedHost {
    fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        self.attempts.insert(assign.lease, Attempt { arrived: Instant::now(), started: Arc::default(), task: None });
        self.queue.push(assign).expect("every task fits on an agent");
        self.start_waiting();
        None
    }

    fn hand_back(&mut self, lease: LeaseId) {
        let Some(attempt) = self.attempts.get_mut(&lease) else { return };
        if attempt.started.set(None).is_err() {
            return;
        }
        self.queue.withdraw(lease);
        let answer = self.tasks.spawn(async move { (lease, handed_back()) });
        if let Some(download) = attempt.task.replace(answer) {
            download.abort();
        }
    }

    fn cancel(&mut self, lease: LeaseId) {
        if let Some(Attempt { started, task: Some(task), .. }) = self.end(lease) {
            task.abort();
            self.workload.stopped_count.fetch_add(started.get().is_some_and(Option::is_some).into(), Relaxed);
        }
    }

    async fn next(&mut self) -> ShardEvent {
        while let Some(joined) = self.tasks.join_next().await {
            if let Ok((lease, outcome)) = joined
                && self.end(lease).is_some()
            {
                return ShardEvent::Ended(lease, outcome);
            }
        }
        std::future::pending().await
    }

    fn load_permille(&self) -> u16 {
        self.queue.load_permille()
    }

    fn progress_permille(&self, _: LeaseId) -> u16 {
        0
    }

    fn status(&self, lease: LeaseId) -> Option<AttemptStatus> {
        let attempt = self.attempts.get(&lease).filter(|attempt| attempt.arrived.elapsed() >= REPORTED_AGE_MIN)?;
        let run_time = self.workload.duration(lease.shard);
        let (phase, ran) = match attempt.started.get().and_then(Option::as_ref).map(Instant::elapsed) {
            None => (Phase::Fetching, Duration::ZERO),
            Some(ran) if ran < run_time => (Phase::Running, ran),
            Some(_) => (Phase::Delivering, run_time),
        };
        let ran = DurationMs(ran.as_millis() as u64);
        Some(AttemptStatus { lease, phase, ran, batch_size: None, transferred_bytes: 0 })
    }

    fn inventory(&self) -> Option<CachedBlobs> {
        if self.cached.blobs.is_empty() || Instant::now() < self.inventory_at.get() {
            return None;
        }
        self.inventory_at.set(Instant::now() + INVENTORY_INTERVAL);
        Some(self.cached.clone())
    }

    fn connected(&mut self, _: &[HubAddress]) {
        self.connected_at.send_replace(Some(Instant::now()));
        if !std::mem::replace(&mut self.has_joined, true) {
            self.workload.joined_count.fetch_add(1, Relaxed);
        }
    }

    fn hubs_changed(&mut self, _: &[HubAddress]) {}

    fn save_chain(&mut self, _: (u64, [u8; 32])) {}
}

/// One agent's own connections to the REST API.
struct Transfers {
    client: Client,
    has_program: OnceCell<()>,
    connected_at: watch::Receiver<Option<Instant>>,
}

impl Transfers {
    fn new(workload: &Workload, access: &BlobAccess, connected_at: watch::Receiver<Option<Instant>>) -> Arc<Transfers> {
        let timeouts = Timeouts { unreachable: UNREACHABLE_TIMEOUT, ..Timeouts::default() };
        let ca_pem = access.ca.clone().map(String::into_bytes);
        let client = Client::new(Config {
            nodes: access.bases.clone(),
            ca_pem,
            timeouts,
            transfer_attempts_min: ATTEMPTS_MIN,
            spares_connections: !workload.uploads,
            ..Config::default()
        });
        let client = client.expect("the hub sends valid URLs and a valid CA");
        Arc::new(Transfers { client, has_program: OnceCell::new(), connected_at })
    }

    async fn fetch(&self, program: Digest, input: Option<Digest>, access: &BlobAccess) -> Result<(), Error> {
        self.has_program.get_or_try_init(|| self.download(program, access)).await?;
        match input {
            Some(input) => self.download(input, access).await,
            None => Ok(()),
        }
    }

    /// Downloads a blob. Like a real agent, it keeps retrying only if the hub asks it to, or if the session broke too.
    async fn download(&self, digest: Digest, access: &BlobAccess) -> Result<(), Error> {
        let path = format!("/v1/blobs/{digest}?{}", access.read_query.as_deref().unwrap_or_default());
        loop {
            let started = Instant::now();
            let Err(error) = self.try_download(&path, digest).await else { return Ok(()) };
            let is_postponed = matches!(&error, Error::Problem(problem) if matches!(problem.status, 429 | 502..=504));
            let was_cut_off = self.connected_at.borrow().is_none_or(|at| at > started);
            if !is_postponed && !was_cut_off {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_download(&self, path: &str, digest: Digest) -> Result<(), Error> {
        let bytes = self.client.stat(path, digest).await?.map_or(0, |blob| blob.bytes);
        let mut contents = Vec::new();
        let append: Sink<'_> = &mut |chunk| {
            contents.extend_from_slice(chunk);
            Ok(())
        };
        self.client.receive(path, 0..bytes, append).await?;
        if Digest::of(&contents) == digest { Ok(()) } else { Err(Error::DigestMismatch(digest)) }
    }

    /// Uploads a task's blob, and keeps trying for as long as its task has a lease.
    async fn deliver(&self, pack: Vec<u8>, access: &BlobAccess) {
        let path = format!("/v1/blobs/{}?{}", Digest::of(&pack), access.write_query);
        let pack = Upload::Memory(pack.into());
        while self.client.put(&path, &pack, UploadOptions::default()).await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

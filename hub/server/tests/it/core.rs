//! Tests a node's core on an in-memory log, using commands only.

mod announcements;
#[allow(dead_code, reason = "the in-memory log is shared with other test crates")]
#[path = "../../../../log/tests/support/memory.rs"]
mod memory;
mod rule_faults;
mod scrubbing;
mod upgrades;

use forge_event::{
    Addresses, AgentId, Capabilities, Checks, CreditIssued, Credits, Digest, DurationMs, EnrolmentCreated, Epoch,
    Event, EventBatch, EventIndex, Fact, JobCancelRequested, JobId, JobSubmitted, KeyId, LeaseId, NodeId, ProjectId,
    ProviderCreated, ProviderId, RequestOrigin, ResultOutcome, ResultsSigned, codec,
};
use forge_hub::handle::committed::CommittedWorld;
use forge_hub::node::core::{self, Core, CoreParts, NodeResources};
use forge_hub::records::history::{self, History, IndexKey, Scan, Search};
use forge_hub::storage::kv::Kv;
use forge_hub::{Clock, Hub, Metrics};
use forge_log::{Log, ReadBatch};
use forge_network::{Identity, Link, LinkKind, Transport};
use forge_projections::export::{self, EventPlace};
use forge_projections::genesis::{Genesis, first_batch};
use forge_projections::jobs::JobState;
use forge_projections::{Command, CommandError, Delivery, NotAccepting, Rejection, job_of};
use futures::TryStreamExt;
use futures::future::BoxFuture;
use memory::MemoryLog;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

struct NoPeers;

impl Transport for NoPeers {
    fn open(&self, _: NodeId, _: LinkKind) -> BoxFuture<'static, std::io::Result<Link>> {
        Box::pin(async { Err(std::io::ErrorKind::NotConnected.into()) })
    }
}

async fn start_core() -> Core {
    start_core_with(u64::MAX).await.0
}

/// Starts a core on a log that seals a segment every `segment_events` events.
async fn start_core_with(segment_events: u64) -> (Core, Arc<MemoryLog>) {
    let (log, committed) = found_log(segment_events).await;
    (start_core_on(log.clone(), committed, Clock::system(), NodeResources::default()), log)
}

/// Returns a log with a cluster's first batch, and its state.
async fn found_log(segment_events: u64) -> (Arc<MemoryLog>, Arc<CommittedWorld>) {
    let committed = Arc::new(CommittedWorld::default());
    let log = MemoryLog::sealing(committed.clone(), segment_events);
    let clock = Clock::system();
    let first =
        Genesis { addresses: Addresses::default(), public_key: [1; 32], admin_key: Digest::of(b"key"), declared: None };
    let first = first_batch(&first, clock.now(), clock.random(), &forge_adapters::Registry);
    let batch = first.expect("genesis is admitted");
    log.append(1, codec::encode_batch(&batch)).await;
    (log, committed)
}

fn start_core_on(log: Arc<MemoryLog>, committed: Arc<CommittedWorld>, clock: Clock, resources: NodeResources) -> Core {
    core::start(CoreParts { clock, resources, ..core_parts(log, committed) })
}

fn core_parts(log: Arc<MemoryLog>, committed: Arc<CommittedWorld>) -> CoreParts {
    let (_, inbox) = tokio::sync::mpsc::channel(1);
    CoreParts {
        node: NodeId(1),
        identity: Arc::new(Identity::generate()),
        log,
        committed,
        clock: Clock::system(),
        metrics: Arc::new(Metrics::default()),
        transport: Arc::new(NoPeers),
        inbox,
        resources: NodeResources::default(),
        stop: CancellationToken::new(),
    }
}

fn by(idempotency: Option<&str>, request: &str) -> Option<RequestOrigin> {
    let key = Some(KeyId(5));
    let idempotency = idempotency.map(|i| Digest::of(i.as_bytes()));
    Some(RequestOrigin { key, idempotency, request: Some(Digest::of(request.as_bytes())) })
}

async fn fact(hub: &Hub, by: Option<RequestOrigin>, event: impl Into<Event>) -> Result<EventIndex, CommandError> {
    let fact = Fact { origin: by, event: event.into() };
    hub.command(Command::Fact(fact)).await.map(|c| c.index)
}

fn job(shards: u32) -> JobSubmitted {
    let spec = format!(r#"{{"shards":{shards},"sleep_us":0,"payload_bytes":0}}"#);
    JobSubmitted {
        project: ProjectId(4),
        kind: "null".into(),
        adapter_version: 1,
        spec: spec.into_bytes(),
        priority: 5,
        ..JobSubmitted::default()
    }
}

async fn give_credits(hub: &Hub) {
    let credits = CreditIssued { project: ProjectId(4), amount: Credits(1_000_000), reference: "test".into() };
    fact(hub, by(None, "c"), credits).await.expect("issue credits");
}

async fn until<R>(hub: &Hub, mut query: impl FnMut(&forge_projections::World) -> Option<R>) -> R {
    let mut applied = hub.applied();
    let found = async {
        loop {
            if let Some(found) = hub.read(&mut query) {
                return found;
            }
            applied.changed().await.expect("the core is running");
        }
    };
    tokio::time::timeout(Duration::from_secs(20), found)
        .await
        .expect("the state did not change as expected within 20 s")
}

async fn join_agent(hub: &Hub) -> (AgentId, Epoch) {
    let provider = fact(hub, by(None, "v"), ProviderCreated { name: "v".into() }).await.expect("create provider");
    let token_digest = Digest::of(b"token");
    let expires_at = hub.clock().now().after(DurationMs(60_000));
    let enrolment = EnrolmentCreated::single_use(ProviderId(provider.0), true, expires_at, token_digest);
    fact(hub, by(None, "e"), enrolment).await.expect("create enrolment");
    let enrolled = hub.command(Command::Enrol { token: token_digest, public_key: [7; 32] }).await.expect("enrol");
    let agent = AgentId::from_event(enrolled.index);
    let capabilities = Capabilities {
        cpu_class: "avx2".into(),
        memory_bytes: 16 << 30,
        disk_bytes: 100 << 30,
        ..Capabilities::default()
    };
    let join = Command::Join {
        agent,
        node: NodeId(1),
        cpus: 4,
        capabilities,
        crashed: Vec::new(),
        held: Vec::new(),
        process: None,
    };
    hub.command(join).await.expect("join");
    (agent, 1)
}

/// Delivers and signs the results of `count` shards of `null` jobs, as they are assigned.
async fn compute(hub: &Hub, agent: AgentId, epoch: Epoch, count: usize) {
    let mut done = 0;
    while done < count {
        let leases: Vec<LeaseId> = until(hub, |w| {
            let held: Vec<LeaseId> = w.scheduler.leases().iter().flat_map(|(_, grant)| grant.leases()).collect();
            if held.is_empty() { None } else { Some(held) }
        })
        .await;
        let deliveries = leases
            .iter()
            .map(|lease| Delivery {
                lease: *lease,
                digest: Digest::of(b""),
                bytes: 0,
                inline: Some(vec![]),
                checks: Checks { bits: 0 },
                place: None,
                question: None,
            })
            .collect();
        let after = hub.read(|w| w.aggregation.chains()[agent].signed);
        let command = Command::Deliver { agent, epoch, after, deliveries };
        let delivered = hub.command(command.clone()).await.expect("deliver results");
        let outcomes: Vec<ResultOutcome> = delivered.recorded.iter().map(|r| r.outcome).collect();
        assert!(outcomes.iter().all(|o| *o == ResultOutcome::Accepted), "a result was not accepted: {outcomes:?}");
        done += leases.len();
        let (upto, head) = hub.read(|w| {
            let chain = &w.aggregation.chains()[agent];
            (chain.position(), chain.head)
        });
        let signed = ResultsSigned { agent, upto, head, signature: [[0; 32]; 2] };
        fact(hub, None, signed).await.expect("sign results");
        assert_eq!(hub.command(command).await, Err(CommandError::Unknown), "a delayed copy was recorded");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_without_a_quorum_stops_at_once_and_reports_an_unknown_outcome() {
    let (log, committed) = found_log(u64::MAX).await;
    let parts = core_parts(log.clone(), committed);
    let stop = parts.stop.clone();
    let Core { hub, tasks, .. } = core::start(parts);
    give_credits(&hub).await;
    log.inject(memory::Injected::Hang);
    let second = Duration::from_secs(1);
    let mut submitted = std::pin::pin!(fact(&hub, by(None, "j"), job(1)));
    tokio::time::timeout(second, &mut submitted).await.expect_err("the batch is in flight");
    stop.cancel();
    tokio::time::timeout(second, tasks.join_all()).await.expect("all tasks have ended");
    assert_eq!(submitted.await, Err(CommandError::Unknown));
}

#[tokio::test(start_paused = true)]
async fn full_disk_rejects_commands_immediately_until_space_is_freed() {
    let (core, log) = start_core_with(u64::MAX).await;
    let hub = &core.hub;
    give_credits(hub).await;
    log.set_storage_degraded(true);
    for attempt in 1..=3 {
        let submitted = fact(hub, by(None, "j"), job(1));
        let result = tokio::time::timeout(Duration::from_secs(1), submitted).await.expect("the command fails fast");
        let full = CommandError::NotAccepting(NotAccepting::StorageDegraded);
        assert_eq!(result, Err(full), "attempt {attempt}");
    }
    log.set_storage_degraded(false);
    fact(hub, by(None, "j"), job(1)).await.expect("space was freed");
}

#[tokio::test]
async fn job_runs_from_submission_to_result() {
    let core = start_core().await;
    let hub = &core.hub;
    let (agent, epoch) = join_agent(hub).await;
    let again = hub.command(Command::Enrol { token: Digest::of(b"token"), public_key: [8; 32] }).await;
    assert_eq!(again, Err(CommandError::Rejected(Rejection::EnrolmentSpent)));
    give_credits(hub).await;

    let submitted = fact(hub, by(Some("once"), "body"), job(20)).await.expect("submit job");
    let replay = fact(hub, by(Some("once"), "body"), job(20)).await.expect("replay submission");
    assert_eq!(submitted, replay);
    let other = fact(hub, by(Some("once"), "other body"), job(21)).await;
    assert_eq!(other, Err(CommandError::Rejected(Rejection::IdempotencyKeyReuse { first: submitted })));

    let id = JobId::from_event(submitted);
    compute(hub, agent, epoch, 20).await;
    let (state, result) = until(hub, |w| {
        let job = w.jobs.get(id)?;
        if job.state.is_final() { Some((job.state, job.result.clone())) } else { None }
    })
    .await;
    assert_eq!(state, JobState::Succeeded);
    let document = result.and_then(|r| r.document).expect("a document");
    assert_eq!(&document[..], br#"{"kind":"null","format":1,"shards":20}"#);
    assert_eq!(hub.read(|w| w.ledger.sum()), 0);
    assert_eq!(hub.read(|w| w.ledger.escrow(ProjectId(4))), Credits(0));
}

#[tokio::test]
async fn search_skips_segments_without_a_match() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let kv = Kv::open(&dir.path().join("kv.redb")).expect("disk I/O");
    let (core, _) = start_core_with(16).await;
    let hub = &core.hub;
    let history = History::new(hub.clone(), Some(Arc::new(kv)));
    let metrics = Arc::new(Metrics::default());
    give_credits(hub).await;
    let name = |n: u64| ProviderCreated { name: format!("v{n}") };
    let id = JobId::from_event(fact(hub, by(None, "j"), job(1)).await.expect("submit job"));
    let provider = ProviderId::from_event(fact(hub, by(None, "v"), name(0)).await.expect("create provider"));
    for n in 1..60 {
        fact(hub, by(None, "v"), name(n)).await.expect("create provider");
    }
    fact(hub, by(None, "c"), JobCancelRequested { job: id, reason: None }).await.expect("cancel job");
    for n in 60..120 {
        fact(hub, by(None, "v"), name(n)).await.expect("create provider");
    }
    let all: Vec<ReadBatch> = hub.log().read(EventIndex(1)).try_collect().await.expect("read history");
    let batches = async |search| -> Vec<u64> {
        let found: Vec<ReadBatch> = history.read(EventIndex(0), search).try_collect().await.expect("read history");
        found.iter().map(|read| read.head.batches).collect()
    };
    let job = || Search::default().and([IndexKey::Job(id)]);
    assert_eq!(batches(job()).await.len(), all.len(), "nothing is indexed yet");

    tokio::spawn(history::index(history.clone(), metrics.clone()));
    let sealed = hub.log().segments(EventIndex(0)).len();
    assert!(sealed >= 7, "{sealed} segments");
    let known = async || {
        while metrics.kv_segments.get() != sealed as i64 {
            tokio::time::sleep(Duration::from_millis(5)).await
        }
    };
    tokio::time::timeout(Duration::from_secs(20), known()).await.expect("indexing finishes");
    let found = batches(job()).await;
    let mentions_job = |read: &&ReadBatch| read.batch.events().any(|(index, event)| job_of(index, event) == Some(id));
    let expected: Vec<u64> = all.iter().filter(mentions_job).map(|read| read.head.batches).collect();
    assert!(expected.len() >= 3 && expected.iter().all(|batch| found.contains(batch)), "{expected:?} in {found:?}");
    assert!(found.is_sorted() && found.len() < all.len() / 2, "read {} of {} batches", found.len(), all.len());

    let forward: Vec<_> = history.event_ranges(EventIndex(0), job()).collect();
    let mut backward: Vec<_> = history.event_ranges(EventIndex(0), job()).rev().collect();
    backward.reverse();
    assert_eq!(forward, backward, "both directions yield the same ranges");
    let behind = hub.log().segments(EventIndex(0)).last().map_or(0, |last| last.last().0) + 1;
    let elsewhere = job().and([IndexKey::Type("agent.joined"), IndexKey::Type("agent.lost")]);
    assert!(history.event_ranges(EventIndex(0), elsewhere).eq(std::iter::once(behind..=u64::MAX)));
    let of_provider = Search::default().and([IndexKey::Provider(provider)]);
    assert_eq!(history.event_ranges(EventIndex(0), of_provider).count(), 2, "its creation, and the unsealed tail");
    let one_of = job().and([IndexKey::Type("agent.joined"), IndexKey::Type("job.submitted")]);
    assert_eq!(
        history.event_ranges(EventIndex(0), one_of).count(),
        2,
        "the segment with the submission, and the unsealed tail"
    );
}

#[tokio::test]
async fn page_of_rare_events_ends_early_and_the_next_one_continues() {
    let (core, _) = start_core_with(16).await;
    let hub = &core.hub;
    let history = History::new(hub.clone(), None);
    for n in 0..100 {
        fact(hub, by(None, "v"), ProviderCreated { name: format!("v{n}") }).await.expect("create provider");
    }
    let wanted = [1, 16, 17, 18, 19, 96, 97];
    let select = |batch: &EventBatch, _: EventIndex| {
        let mut found = Vec::new();
        for (index, event) in batch.events().filter(|(index, _)| wanted.contains(&index.0)) {
            found.push(hub.read(|world| export::render(EventPlace::of(index, batch), None, event, None, world)));
        }
        Ok(found)
    };
    for descending in [false, true] {
        let mut scan = Scan { after: EventIndex(0), upto: EventIndex(100), descending, limit: 2, events_max: 1 };
        let mut pages = Vec::new();
        loop {
            let (events, covered) = history.page(Search::default(), scan, select).await.expect("read history");
            pages.push(Vec::from_iter(events.iter().map(|event| event.place.index.0)));
            match covered {
                Some(last) if descending => scan.upto = EventIndex(last.0 - 1),
                Some(last) => scan.after = last,
                None => break,
            }
        }
        assert!(pages.iter().any(Vec::is_empty), "{pages:?}");
        let mut found = pages.concat();
        if descending {
            found.reverse();
        }
        assert_eq!(found, wanted, "{pages:?}");
    }
}

//! A hub with an in-memory log, which accepts agents on loopback.

pub mod frames;
mod manual_agent;
#[allow(dead_code, reason = "shared with other crates' tests, which use the rest")]
#[path = "../../../../../../log/tests/support/memory.rs"]
pub mod memory;

use forge_agent::Fleet;
use forge_event::{
    Addresses, AgentId, CreditIssued, Credits, Digest, DurationMs, EnrolmentCreated, Event, Fact, JobId, JobSubmitted,
    KeyId, NodeId, ProjectId, ProviderCreated, ProviderId, RequestOrigin,
};
use forge_hub::cluster::genesis;
use forge_hub::node::core::{self, CoreParts, NodeResources};
use forge_hub::{Clock, Hub, Metrics, dispatcher, handle::committed::CommittedWorld};
use forge_log::Log;
use forge_network::Identity;
use forge_network::{Link, LinkKind, Transport};
use forge_projections::genesis::Genesis;
use forge_projections::jobs::JobState;
use forge_projections::{Adapters, Command, Committed};
use forge_protocol::message::Secret;
use forge_protocol::{HubAddress, Token, TokenKind};
use futures::future::BoxFuture;
use memory::MemoryLog;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub const WAIT: Duration = Duration::from_secs(60);
const ADMIN: KeyId = KeyId(5);
const PROJECT: ProjectId = ProjectId(4);

struct NoPeers;

impl Transport for NoPeers {
    fn open(&self, _: NodeId, _: LinkKind) -> BoxFuture<'static, io::Result<Link>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}

pub struct TestHub {
    pub handle: Hub,
    pub log: Arc<MemoryLog>,
    pub fleet: Fleet,
    pub sessions: dispatcher::Sessions,
    address: HubAddress,
    listener: tokio::task::JoinHandle<()>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
    secrets: u8,
}

impl TestHub {
    pub async fn start() -> TestHub {
        let identity = Arc::new(Identity::from_seed([3; 32]));
        let listener = dispatcher::AgentListener::bind(&identity, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
            .expect("bind a socket");
        let address = HubAddress {
            address: listener.address().to_string(),
            url: String::new(),
            public_key: identity.public_key(),
        };
        let committed = Arc::new(CommittedWorld::default());
        let log = MemoryLog::new(committed.clone());
        let clock = Clock::system();
        let addresses = Addresses { agents: address.address.clone(), ..Addresses::default() };
        let public_key = identity.public_key();
        let admin_key = Digest([2; 32]);
        let genesis = Genesis { addresses, public_key, admin_key, declared: None };
        let as_log: Arc<dyn Log> = log.clone();
        let adapters = &forge_adapters::Registry;
        genesis::found(&as_log, &committed, &genesis, &clock, adapters).await.expect("create the cluster");
        let (_inbox, inbox) = mpsc::channel(1);
        let stop = CancellationToken::new();
        let parts = CoreParts {
            node: NodeId(1),
            identity,
            log: as_log,
            committed,
            clock,
            metrics: Arc::new(Metrics::default()),
            transport: Arc::new(NoPeers),
            inbox,
            resources: NodeResources::default(),
            stop: stop.clone(),
        };
        let core::Core { hub, dispatcher, tasks, .. } = core::start(parts);
        let sessions = dispatcher.sessions().clone();
        let listener = tokio::spawn(listener.run(dispatcher, stop.clone()));
        let mut hub =
            TestHub { handle: hub, log, fleet: Fleet::default(), sessions, address, listener, stop, tasks, secrets: 0 };
        let credits = CreditIssued { project: PROJECT, amount: Credits(1_000_000_000_000), reference: "test".into() };
        hub.commit(credits).await;
        hub
    }

    pub async fn commit(&mut self, event: impl Into<Event>) -> Committed {
        let by = Some(RequestOrigin { key: Some(ADMIN), ..RequestOrigin::default() });
        self.handle.command(Command::Fact(Fact { origin: by, event: event.into() })).await.expect("commit")
    }

    /// Creates a provider and returns an enrolment token for it.
    pub async fn token(&mut self) -> String {
        self.token_for(true).await
    }

    /// Like [`TestHub::token`], for an anchor or for an agent on probation.
    pub async fn token_for(&mut self, is_anchor: bool) -> String {
        let provider = ProviderId::from_event(self.commit(ProviderCreated { name: "provider".into() }).await.index);
        self.secrets += 1;
        let secret = Secret([self.secrets; 32]);
        let hubs = vec![self.address.clone()];
        let token = Token { kind: TokenKind::Agent, cluster: self.handle.cluster(), secret, hubs };
        let expires_at = self.handle.clock().now().after(DurationMs(600_000));
        self.commit(EnrolmentCreated::single_use(provider, is_anchor, expires_at, token.digest())).await;
        token.encode()
    }

    pub async fn enrol(&mut self, folder: &Path) -> AgentId {
        let token = self.token().await;
        self.fleet.enrol(&token, folder).await.expect("enrol").agent
    }

    pub async fn submit(&mut self, kind: &str, spec: serde_json::Value) -> JobId {
        self.submit_with_shard_cells(kind, spec, None).await
    }

    /// Submits a job with a given number of cells per shard.
    pub async fn submit_with_shard_cells(
        &mut self,
        kind: &str,
        spec: serde_json::Value,
        shard_cells: Option<u64>,
    ) -> JobId {
        let adapter = forge_adapters::Registry.newest(kind).expect("known kind");
        let checked = adapter.check_spec(&spec, shard_cells).expect("valid spec");
        let job = JobSubmitted {
            project: PROJECT,
            kind: kind.into(),
            adapter_version: adapter.version(),
            spec: checked.spec,
            shard_cells,
            priority: 5,
            allow_wait: true,
            inputs: checked.inputs,
            ..JobSubmitted::default()
        };
        JobId::from_event(self.commit(job).await.index)
    }

    pub async fn until(&self, what: &str, holds: impl Fn(&forge_projections::World) -> bool) {
        let mut applied = self.handle.applied();
        let wait = async {
            loop {
                applied.borrow_and_update();
                if self.handle.read(&holds) {
                    return;
                }
                applied.changed().await.expect("the hub is running");
            }
        };
        tokio::time::timeout(WAIT, wait).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
    }

    pub async fn succeeded(&self, job: JobId) {
        self.until("the job to succeed", |w| {
            let job = w.jobs.get(job).expect("the job exists");
            assert!(job.error.is_none(), "{:?}", job.error);
            job.state == JobState::Succeeded
        })
        .await;
    }

    /// Counts the matching events in the log.
    pub fn count(&self, is: impl Fn(&Event) -> bool) -> usize {
        self.log
            .batches()
            .iter()
            .flat_map(|t| t.batch.events().filter(|(_, e)| is(e)).map(|_| ()).collect::<Vec<_>>())
            .count()
    }

    pub async fn stop(mut self) {
        self.stop.cancel();
        tokio::time::timeout(WAIT, self.listener)
            .await
            .expect("the listener closes in time")
            .expect("it did not panic");
        self.tasks.shutdown().await;
    }
}

//! The hosts of a declared cluster, each of which does what `forge hub start --nodes` does.
//!
//! Asking, deciding, joining and replacing are production code. The data directory is simulated: a host's disk is
//! either empty, or has one node of the latest cluster.

use super::links::{HostTransport, Links, address_of};
use crate::invariants::Observation;
use crate::network::{Endpoint, Network};
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::Plan;
use crate::rng::SimRng;
use crate::trace::{Kind, Trace};
use crate::{lock, setup};
use forge_event::{Addresses, Digest};
use forge_hub::Hub;
use forge_hub::cluster::declared::{Entry, Newcomer};
use forge_hub::cluster::join::{CaPem, JoinServer};
use forge_hub::cluster::secret::{ClusterSecret, Declaration, Founding};
use forge_log::Log;
use forge_network::{Identity, PublicKey};
use forge_projections::genesis::Declared;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The host whose name sorts first.
pub const FOUNDER: usize = 0;
/// The highest node ID in a run. Every replacement and every join that is cut short uses one up.
const NODES_MAX: u64 = 40;

/// A point at which a host can crash while it founds or joins a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    DecidedToFound,
    /// The log has its first batch, but the data directory is incomplete, and so is cleared at the next start.
    WroteFirstBatch,
    /// The founder's data directory is complete, but no other node has seen its cluster.
    Founded,
    /// The cluster has admitted the node, which has stored nothing yet.
    Admitted,
    /// The new node's data directory is complete, but it has not received the log.
    Joined,
}

/// All hosts of a run. Cheap to clone.
#[derive(Clone)]
pub struct Hosts(Arc<Shared>);

struct Shared {
    plan: Plan,
    declaration: Declaration,
    secret_key: PublicKey,
    links: Links,
    /// The oracle of the whole run. Each cluster has one of its own as well.
    oracle: Oracle,
    trace: Trace,
    /// For each host, a lock that its process holds.
    running: Vec<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
}

struct State {
    /// For each host, the ID of the node on its disk.
    disks: Vec<Option<u64>>,
    /// For each host, what ends its process.
    stops: Vec<CancellationToken>,
    latest: Option<Founded>,
    crash_step: Option<Step>,
    cuts_off_founder: bool,
    rng: SimRng,
}

/// A cluster that a host has founded, or begun to.
#[derive(Clone)]
struct Founded {
    cluster: Cluster,
    network: Network,
    oracle: Oracle,
}

fn addresses_at(peers: &str) -> Addresses {
    Addresses { rest: peers.replace("7402", "7400"), agents: peers.replace("7402", "7401"), peers: peers.into() }
}

impl Hosts {
    pub fn new(count: usize, plan: &Plan, oracle: &Oracle, trace: &Trace) -> Hosts {
        let founding = Founding {
            ca_pem: String::new(),
            ca_key_pem: String::new(),
            admin_key: Digest::default(),
            agent_token: Digest::default(),
        };
        let secret = ClusterSecret::new([1; 32], Some(founding));
        let state = State {
            disks: vec![None; count],
            stops: (0..count).map(|_| CancellationToken::new()).collect(),
            latest: None,
            crash_step: None,
            cuts_off_founder: false,
            rng: SimRng::of(plan.seed, "hosts"),
        };
        Hosts(Arc::new(Shared {
            plan: plan.clone(),
            secret_key: secret.identity().public_key(),
            declaration: Declaration { nodes: (0..count).map(address_of).collect(), secret },
            links: Links::new(SimRng::of(plan.seed, "join links")),
            oracle: oracle.clone(),
            trace: trace.clone(),
            running: (0..count).map(|_| tokio::sync::Mutex::default()).collect(),
            state: Mutex::new(state),
        }))
    }

    pub fn count(&self) -> usize {
        self.0.running.len()
    }

    fn latest(&self) -> Option<Founded> {
        lock(&self.0.state).latest.clone()
    }

    fn cluster(&self) -> Cluster {
        self.latest().expect("a cluster has been founded").cluster
    }

    /// Returns the oracle of the latest cluster.
    pub fn cluster_oracle(&self) -> Oracle {
        self.latest().expect("a cluster has been founded").oracle
    }

    fn disks(&self) -> Vec<Option<u64>> {
        lock(&self.0.state).disks.clone()
    }

    /// Returns the hub of a host that is running with data.
    pub fn hub(&self, host: usize) -> Option<Hub> {
        let node = self.disks()[host]?;
        Some(self.cluster().hub(node)?.0)
    }

    /// Returns the leader's voters, or none while there is no leader or the voters are changing.
    pub fn voters(&self) -> BTreeSet<u64> {
        let log = self.latest().and_then(|Founded { cluster, .. }| cluster.log(cluster.leader()?));
        let status = log.map(|log| log.status()).filter(|status| !status.changing);
        status.iter().flat_map(|status| status.voters()).map(|node| node.0).collect()
    }

    /// Returns whether the cluster has formed, and its members and voters are exactly the nodes on the hosts' disks.
    pub fn is_whole(&self) -> bool {
        let nodes = BTreeSet::from_iter(self.disks().into_iter().flatten());
        nodes.len() == self.count()
            && self.voters() == nodes
            && self.cluster_oracle().read(|world| {
                !world.cluster.is_forming() && world.cluster.members().map(|(id, _)| id.0).eq(nodes.iter().copied())
            })
    }

    pub fn describe(&self) -> String {
        format!("the disks have {:?}, and the voters are {:?}", self.disks(), self.voters())
    }

    /// Makes the next host that reaches a step crash there.
    pub fn crash_at(&self, step: Step) {
        lock(&self.0.state).crash_step = Some(step);
    }

    /// Cuts the founder off before any other host has seen its next cluster.
    pub fn cut_off_founder_once(&self) {
        lock(&self.0.state).cuts_off_founder = true;
    }

    /// Ends a host's process. The host starts again once the returned guard is dropped.
    async fn stop(&self, host: usize) -> tokio::sync::MutexGuard<'_, ()> {
        self.0.trace.note(Kind::Fault, host as u64, 0, b"stop host");
        lock(&self.0.state).stops[host].cancel();
        self.0.running[host].lock().await
    }

    pub async fn crash(&self, host: usize) {
        drop(self.stop(host).await);
    }

    /// Crashes a host, and gives it an empty disk.
    pub async fn wipe(&self, host: usize) {
        let _stopped = self.stop(host).await;
        if lock(&self.0.state).disks[host].take().is_some() {
            self.0.trace.count_fault("disk lost");
        }
    }

    /// Cuts all links between these hosts and the others, in place of any earlier partition.
    pub fn partition(&self, one_side: &[usize]) {
        self.0.trace.note_text(Kind::Fault, || format!("partition {one_side:?}"));
        self.0.links.partition(one_side);
        self.cut_links_between_nodes();
    }

    pub fn heal(&self) {
        self.partition(&[]);
    }

    /// Applies the partition of the hosts to the nodes that are on their disks.
    fn cut_links_between_nodes(&self) {
        let Some(Founded { network, .. }) = self.latest() else { return };
        network.reconnect_all();
        let nodes = Vec::from_iter(self.disks().into_iter().enumerate().filter_map(|(host, node)| Some((host, node?))));
        for (from_host, from) in &nodes {
            for (_, to) in nodes.iter().filter(|(to_host, _)| self.0.links.is_cut(*from_host, *to_host)) {
                network.cut(Endpoint::Node(*from), Endpoint::Node(*to));
            }
        }
    }

    /// Stops all nodes of the latest cluster, and keeps what its oracle has found.
    pub fn end_cluster(&self) {
        let Some(Founded { cluster, oracle, .. }) = lock(&self.0.state).latest.take() else { return };
        (1..=NODES_MAX).for_each(|node| cluster.crash(node));
        self.0.oracle.adopt_failures(&oracle);
    }

    /// Starts a host after a while, and again whenever its process has ended.
    pub async fn keep_running(self, host: usize) {
        loop {
            let delay = lock(&self.0.state).rng.ms(0, 5_000);
            sleep(delay).await;
            let _running = self.0.running[host].lock().await;
            let stop = CancellationToken::new();
            lock(&self.0.state).stops[host] = stop.clone();
            if self.disks()[host].is_none() {
                self.enter(host, &stop).await;
            }
            if let Some(node) = self.disks()[host]
                && !stop.is_cancelled()
            {
                self.run_node(host, node, &stop).await;
            }
        }
    }

    /// Crashes the host if that is planned for this step, and returns whether it is still running.
    fn survives(&self, step: Step, stop: &CancellationToken) -> bool {
        if lock(&self.0.state).crash_step.take_if(|planned| *planned == step).is_some() {
            self.0.trace.count_fault("crash at a step of founding");
            stop.cancel();
        }
        !stop.is_cancelled()
    }

    /// Runs a host that has no data, until it has some or crashes.
    async fn enter(&self, host: usize, stop: &CancellationToken) {
        let mut seed = [0; 32];
        lock(&self.0.state).rng.fill(&mut seed);
        let identity = Arc::new(Identity::from_seed(seed));
        let public_key = identity.public_key();
        let inbox = self.0.links.listen(host, [public_key, self.0.secret_key]);
        let transport = HostTransport { links: self.0.links.clone(), host, public_key };
        let newcomer = Newcomer {
            declaration: &self.0.declaration,
            transport: &transport,
            public_key,
            addresses_at: &addresses_at,
        };
        match stop.run_until_cancelled(newcomer.enter(inbox)).await {
            Some(Entry::Found { address }) => self.found(host, &address, identity, stop).await,
            Some(Entry::Joined { welcome, .. }) if self.survives(Step::Admitted, stop) => {
                self.cluster().set_identity(welcome.node.0, identity);
                self.store(host, welcome.node.0);
                self.0.trace.count_workload("node joined");
                self.survives(Step::Joined, stop);
            }
            _ => {}
        }
    }

    fn store(&self, host: usize, node: u64) {
        lock(&self.0.state).disks[host] = Some(node);
        self.cut_links_between_nodes();
    }

    async fn found(&self, host: usize, address: &str, identity: Arc<Identity>, stop: &CancellationToken) {
        let disks = self.disks();
        let hosts_with_data = Vec::from_iter((0..self.count()).filter(|host| disks[*host].is_some()));
        self.0.oracle.observe(&Observation::Founding { host, hosts_with_data: &hosts_with_data });
        if !hosts_with_data.is_empty() || !self.survives(Step::DecidedToFound, stop) {
            return;
        }

        self.end_cluster();
        let Shared { plan, trace, .. } = &*self.0;
        let oracle = Oracle::new(trace.clone());
        let seen = oracle.clone();
        let on_promise = Arc::new(move |node, term| seen.observe(&Observation::Promised { node, term }));
        let network = Network::new(SimRng::of(plan.seed, "network"), trace.clone(), on_promise);
        network.set_conditions(plan.conditions);
        let cluster = Cluster::with_nodes(NODES_MAX, plan, network.clone(), oracle.clone(), trace.clone());
        lock(&self.0.state).latest = Some(Founded { cluster: cluster.clone(), network, oracle });

        cluster.set_identity(1, identity);
        assert!(cluster.start(1).await, "a node starts on an empty disk");
        let declared = Declared { node_count: self.count() as u32, agent_token: Digest::default() };
        let bootstrapped = setup::bootstrap_at(&cluster, plan.seed, addresses_at(address), Some(declared)).await;
        bootstrapped.expect("bootstrapping succeeds");
        cluster.crash(1);
        if !self.survives(Step::WroteFirstBatch, stop) {
            return;
        }
        self.store(host, 1);
        trace.count_workload("cluster founded");
        let cuts_off_founder = std::mem::take(&mut lock(&self.0.state).cuts_off_founder);
        if cuts_off_founder {
            self.partition(&[host]);
        }
        self.survives(Step::Founded, stop);
    }

    /// Runs the node on a host's disk, and answers the hosts that have no data, until the host crashes.
    async fn run_node(&self, host: usize, node: u64, stop: &CancellationToken) {
        let cluster = self.cluster();
        cluster.start(node).await;
        let Some(peers) = cluster.peers(node) else { return };
        let public_key = cluster.identity(node).public_key();
        let server = JoinServer {
            peers,
            transport: Arc::new(HostTransport { links: self.0.links.clone(), host, public_key }),
            public_key,
            declaration: Some(self.0.declaration.clone()),
            cluster_name: String::new(),
            shared_settings: String::new(),
        };
        let mut inbox = self.0.links.listen(host, [public_key, self.0.secret_key]);
        let mut served = JoinSet::new();
        while let Some(Some(incoming)) = stop.run_until_cancelled(inbox.recv()).await {
            while served.try_join_next().is_some() {}
            served.spawn(server.clone().serve(incoming, CaPem::default()));
        }
        cluster.crash(node);
    }
}

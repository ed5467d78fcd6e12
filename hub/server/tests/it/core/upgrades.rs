//! The barrier of an upgrade, and the first batch after an import.

use super::{by, fact, found_log, give_credits, job, start_core, start_core_on};
use forge_adapters::Registry;
use forge_event::{CLUSTER_FORMAT, ClusterRecovered, Event, EventIndex, NodeId, UpgradeStarted};
use forge_hub::Clock;
use forge_hub::node::core::NodeResources;
use forge_projections::{CommandError, World, leader_started};

const NEXT_FORMAT: u8 = CLUSTER_FORMAT + 1;

fn barrier() -> UpgradeStarted {
    UpgradeStarted { format: NEXT_FORMAT, release: "9.0.0".into(), incompatible_kinds: vec!["null".into()] }
}

async fn state_at_barrier() -> World {
    let core = start_core().await;
    fact(&core.hub, by(None, "u"), barrier()).await.expect("commit the barrier");
    core.hub.read(World::clone)
}

#[tokio::test]
async fn nothing_follows_the_barrier_even_under_a_new_leader() {
    let (log, committed) = found_log(u64::MAX).await;
    let start = || start_core_on(log.clone(), committed.clone(), Clock::system(), NodeResources::default());
    let mut core = start();
    fact(&core.hub, by(None, "u"), barrier()).await.expect("commit the barrier");
    let head = core.hub.read(|world| world.head);
    assert_eq!(fact(&core.hub, by(None, "j"), job(1)).await, Err(CommandError::NoLeader));
    core.tasks.shutdown().await;

    let core = start();
    assert_eq!(fact(&core.hub, by(None, "j"), job(1)).await, Err(CommandError::NoLeader));
    assert_eq!(core.hub.read(|world| world.head), head);
}

#[tokio::test]
async fn job_that_the_next_release_cannot_continue_blocks_the_barrier() {
    let core = start_core().await;
    give_credits(&core.hub).await;
    fact(&core.hub, by(None, "j"), job(1)).await.expect("submit");
    let outcome = fact(&core.hub, by(None, "u"), barrier()).await;
    assert!(matches!(outcome, Err(CommandError::Rejected(_))), "{outcome:?}");
}

#[tokio::test]
async fn only_the_first_batch_after_an_import_records_it() {
    let mut world = state_at_barrier().await;
    world.import(CLUSTER_FORMAT - 1).expect_err("a format cannot be lowered");
    world.import(NEXT_FORMAT).expect("import");
    for expected in [vec!["cluster.upgraded", "state.rooted"], Vec::new()] {
        let facts = vec![leader_started(NodeId(1), 2).into()];
        let batch = world.derive_batch(world.clocks(), [0; 32], facts, &Registry).expect("admitted");
        assert_eq!(Vec::from_iter(batch.decisions.iter().map(Event::name)), expected);
        assert_eq!(world.finish_batch(&batch)[0], NEXT_FORMAT);
    }
}

#[tokio::test]
async fn recovery_lifts_the_barrier() {
    let mut world = state_at_barrier().await;
    let recovery = ClusterRecovered { node: NodeId(1), wall: world.at, incarnation: EventIndex(1_000) };
    let batch = world.derive_batch(world.clocks(), [0; 32], vec![recovery.into()], &Registry).expect("admitted");
    world.finish_batch(&batch);
    assert!(!world.is_at_barrier());
}

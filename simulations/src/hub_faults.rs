//! A run in which only the hub has faults, each of which outlasts a lease.

use crate::plan::{AgentKind, Fault, NODES, Plan, Target};
use crate::rng::SimRng;
use crate::storage::Hang;
use forge_event::Digest;
use forge_hub::storage::blobs::BlobDir;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const OUTAGE_COUNT: u64 = 3;
/// Clients spread their jobs over this time, most of which they spend waiting for the hub.
pub(crate) const SUBMISSIONS_MS: u64 = 20_000;
const DAY_MS: i64 = 86_400_000;

pub(crate) fn plan(seed: u64) -> Plan {
    let rng = &mut SimRng::of(seed, "hub faults");
    let mut schedule = Vec::new();
    let mut at_ms = 0;
    for outage in 0..OUTAGE_COUNT {
        let step = Fault::ClockStep { node_count: rng.between(1, NODES), by_ms: *rng.pick(&[-3, 3]) * DAY_MS };
        schedule.push((at_ms + rng.between(0, 10_000), step));
        at_ms += rng.between(1_500, 5_000);
        schedule.push((at_ms - 1_000, Fault::Rebalance { target: Target::Node(outage % NODES + 1) }));
        let for_ms = rng.between(35_000, 60_000);
        match (seed + outage) % 6 {
            0 => schedule.push((at_ms, Fault::PowerCut { down_ms: for_ms })),
            1 => schedule.push((at_ms, Fault::HubOffline { for_ms })),
            2 => schedule.push((at_ms, Fault::DisksStall { for_ms })),
            3 => schedule.push((at_ms, Fault::FilesUnwritable { node_count: rng.between(1, NODES), for_ms })),
            4 => {
                let target = *rng.pick(&[Target::Leader, Target::Follower]);
                schedule.push((at_ms, Fault::HangDisk { target, hang: *rng.pick(&Hang::ALL), for_ms }));
            }
            _ => {
                let changes = [Fault::Transfer, Fault::Crash { target: Target::Leader, down_ms: 1_000 }];
                let times = (at_ms..at_ms + for_ms).step_by(2_500);
                schedule.extend(times.map(|at_ms| (at_ms, *rng.pick(&changes))));
            }
        }
        at_ms += for_ms;
    }
    schedule.sort_by_key(|(at_ms, _)| *at_ms);
    let usual = Plan::of(seed);
    Plan {
        agent_kinds: vec![AgentKind::Honest; usual.agent_kinds.len()],
        schedule,
        faults_ms: at_ms + 5_000,
        has_blob_quota: false,
        // Disable retirement: it follows the wall clock, so some jobs would stay for days after the clock steps back.
        retire_after_ms: None,
        awaits_sweep: false,
        has_only_hub_faults: true,
        ..usual
    }
}

/// Makes blob writes in these directories fail for a while, by replacing their `incoming` folders with files.
pub(crate) async fn block_writes(dirs: &[Arc<BlobDir>], time: Duration) {
    let incoming = |dir: &Arc<BlobDir>| Some(dir.path(&Digest::default()).parent()?.with_file_name("incoming"));
    for path in dirs.iter().filter_map(incoming) {
        fs::remove_dir_all(&path).and_then(|()| fs::write(&path, "")).expect("the folder can be replaced");
    }
    tokio::time::sleep(time).await;
    for path in dirs.iter().filter_map(incoming) {
        fs::remove_file(&path).and_then(|()| fs::create_dir(&path)).expect("the folder can be restored");
    }
}

//! Fair sharing, stragglers and agent churn, in simulated time.

use forge_event::{AgentId, DurationMs};
use forge_rule_simulations::scheduling::{Cluster, Speed, optimal_makespan_ms};

const FAST: Speed = Speed::ShardMs(1_000);
const SLOW: Speed = Speed::ShardMs(10_000);

#[test]
#[ignore = "simulates tens of thousands of shards"]
fn stragglers_barely_delay_jobs() {
    let mut cluster = Cluster::new(1);
    cluster.add_agents(90, FAST);
    cluster.add_agents(10, SLOW);
    let mut took = Vec::new();
    for _ in 0..200 {
        let job = cluster.submit(None, 1_000);
        cluster.run();
        took.push(cluster.jobs[&job].took_ms());
    }
    took.sort_unstable();
    let speeds = [[FAST; 90].as_slice(), &[SLOW; 10]].concat();
    let p99 = took[197];
    let optimal = optimal_makespan_ms(&speeds, 1_000);
    let extra = cluster.attempts_started as f64 / 200_000.0 - 1.0;
    println!("p99 {p99} ms, optimal {optimal} ms, {:.1}% extra work", extra * 100.0);
    assert!(p99 * 10 <= optimal * 13, "p99 {p99} ms; the optimum is {optimal} ms");
    assert!(extra <= 0.05, "extra work: {extra}");
}

#[test]
fn unresponsive_agents_delay_a_job_by_only_seconds() {
    let run = |silent| {
        let mut cluster = Cluster::new(2);
        cluster.add_agents(3, FAST);
        cluster.add_agents(silent, Speed::Silent);
        let job = cluster.submit(None, 40);
        cluster.run();
        cluster.jobs[&job].took_ms()
    };
    let without = run(0);
    let with = run(2);
    println!("{without} ms, with silent agents {with} ms");
    assert!(with <= without + 10_000, "{with} ms instead of {without} ms");
}

#[test]
fn projects_share_busy_agents_by_weight() {
    let mut cluster = Cluster::new(3);
    cluster.add_agents(50, FAST);
    let [light, heavy] = [1, 3].map(|weight| cluster.add_project(weight));
    for project in [light, heavy, light, heavy] {
        cluster.submit(Some(project), 10_000);
    }
    cluster.run_until(|cluster| cluster.accepted.values().sum::<u64>() >= 10_000);
    let share = cluster.accepted[&light] as f64 / cluster.accepted.values().sum::<u64>() as f64;
    println!("share of the light project: {share:.4}");
    assert!((0.24..=0.26).contains(&share), "{share}");
}

#[test]
fn small_job_does_not_queue_behind_a_huge_job_in_the_same_project() {
    let mut cluster = Cluster::new(4);
    cluster.add_agents(50, FAST);
    cluster.submit(None, 1_000_000);
    let later = cluster.now().after(DurationMs(30_000));
    cluster.run_until(|cluster| cluster.now() >= later);
    let small = cluster.submit(None, 1);
    cluster.run_until(|cluster| cluster.jobs[&small].ended.is_some());
    let times = cluster.jobs[&small];
    let waited = times.started.expect("a finished job has started").since(times.submitted).0;
    println!("the small job started after {waited} ms and took {} ms", times.took_ms());
    assert!(waited <= 1_000, "the small job started after {waited} ms");
}

#[test]
fn job_progresses_when_half_of_the_agents_leave() {
    let mut cluster = Cluster::new(5);
    let leaving = cluster.add_agents(50, FAST);
    cluster.add_agents(50, FAST);
    let job = cluster.submit(None, 20_000);
    cluster.run_until(|cluster| cluster.accepted.values().sum::<u64>() >= 10_000);
    let left_at = cluster.now();
    leaving.into_iter().for_each(|agent| cluster.remove_agent(agent));
    let joined_at = left_at.after(DurationMs(20_000));
    cluster.run_until(|cluster| cluster.now() >= joined_at);
    cluster.add_agents(100, FAST);
    cluster.run();
    let took = cluster.jobs[&job].took_ms();
    // The ideal duration at one second per shard: 100 agents compute the first 10,000 shards in 100 s, then 50 agents
    // work for 20 s, and 150 agents compute the rest.
    let bound = 100_000 + 20_000 + (10_000 - 50 * 20) * 1_000 / 150;
    println!("{took} ms; at full utilisation {bound} ms");
    assert!(took * 100 <= bound * 115, "{took} ms instead of {bound} ms");
    assert_eq!(cluster.accepted.values().sum::<u64>(), 20_000, "every shard counts once");
}

#[test]
fn people_get_equal_shares_in_every_minute_while_agents_come_and_go() {
    let mut cluster = Cluster::new(6);
    cluster.add_agents(30, FAST);
    let mut people = Vec::new();
    for (person, job_count, priority) in [("anna", 12, 9), ("ben", 1, 0), ("carla", 3, 5), ("dev", 1, 9)] {
        people.push(Vec::from_iter((0..job_count).map(|_| cluster.submit_as(person, priority, 100_000))));
        let leaving = cluster.add_agents(10, FAST);
        let before = Vec::from_iter(people.iter().map(|jobs| cluster.progress(jobs)));
        let end = cluster.now().after(DurationMs(60_000));
        cluster.run_until(|cluster| cluster.now() >= end);
        leaving.into_iter().for_each(|agent| cluster.remove_agent(agent));
        let shares = Vec::from_iter(people.iter().zip(before).map(|(jobs, before)| cluster.progress(jobs) - before));
        let mean = shares.iter().sum::<u64>() / shares.len() as u64;
        assert!(shares.iter().all(|share| share.abs_diff(mean) < mean / 10), "after {person} has arrived: {shares:?}");
    }
}

const GPU: Speed = Speed::ShardMs(200);
const CPU: Speed = Speed::ShardMs(20_000);

fn add_independent_agent(cluster: &mut Cluster, speed: Speed, uses_gpu: bool) -> AgentId {
    let provider = cluster.add_provider();
    cluster.add_agent_of(provider, speed, uses_gpu)
}

fn checks_on(cluster: &Cluster, agents: &[AgentId]) -> u64 {
    agents.iter().filter_map(|agent| cluster.checks.get(agent)).sum()
}

#[test]
fn gpus_do_most_spot_checks_and_cpus_barely_delay_them() {
    for seed in 0..4 {
        let mut cluster = Cluster::new(seed);
        let gpus = [(); 2].map(|()| add_independent_agent(&mut cluster, GPU, true));
        let cpus = [(); 8].map(|()| add_independent_agent(&mut cluster, CPU, false));
        let job = cluster.submit_checked(1_500, 20);
        cluster.run();

        let [on_gpus, on_cpus] = [checks_on(&cluster, &gpus), checks_on(&cluster, &cpus)];
        let took_ms = cluster.jobs[&job].took_ms();
        let gpus_alone_ms = optimal_makespan_ms(&[GPU; 2], 1_500 + on_gpus + on_cpus);
        println!("{took_ms} ms, against {gpus_alone_ms} ms; {on_gpus} checks on GPUs and {on_cpus} on CPUs");
        assert!(on_gpus + on_cpus >= 1_500 * 7 / 100, "the rate of checks has dropped to {on_gpus} + {on_cpus}");
        // The CPUs' few checks keep two agents that claim GPUs from confirming all of each other's results.
        assert!(on_cpus > 0 && on_gpus >= 3 * on_cpus, "{on_gpus} checks on GPUs, {on_cpus} on CPUs");
        // Results wait for the next tick, which costs these GPUs an eighth. The last check on a CPU takes up to 24 s.
        assert!(took_ms <= gpus_alone_ms * 9 / 8 + 30_000, "{took_ms} ms, against {gpus_alone_ms} ms");
    }
}

#[test]
fn provider_that_claims_gpus_is_still_checked_by_busy_cpus() {
    for (seed, has_anchor) in [(0, false), (1, false), (2, true), (3, true)] {
        let mut cluster = Cluster::new(seed);
        let provider = cluster.add_provider();
        for _ in 0..2 {
            cluster.add_agent_of(provider, GPU, true);
        }
        let cpus =
            if has_anchor { cluster.add_agents(1, CPU) } else { vec![add_independent_agent(&mut cluster, CPU, false)] };
        let job = cluster.submit_checked(1_500, 20);
        cluster.run();

        // The job gives the CPU time for about eight shards.
        let took_ms = cluster.jobs[&job].took_ms();
        println!("{took_ms} ms, {} checks on the CPU", checks_on(&cluster, &cpus));
        assert!(checks_on(&cluster, &cpus) >= 5, "{:?}", cluster.checks);
        assert!(took_ms <= 240_000, "{took_ms} ms");
    }
}

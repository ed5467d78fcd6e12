//! Closed-loop writers with one event in flight each, and a node that runs them in-process.

use crate::forward_links::CreditFacts;
use anyhow::{Context, Result, anyhow};
use forge_event::{KeyId, ProjectId};
use forge_hub::node::Node;
use forge_hub::node::config::NodeFile;
use forge_projections::{Command, CommandError, Committed};
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::future::Future;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, BufReader};

/// Size of an encoded event, including its origin.
pub const EVENT_BYTES: usize = 256;

/// Parameters of a write run.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct WriteRequest {
    pub project: u64,
    pub key: u64,
    pub writers: usize,
    pub span_ms: u64,
    /// First unused sequence number.
    pub first: u64,
}

/// Results of a write run. Latency is measured from sending a command to its acknowledgement.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct WriteReport {
    pub events: u64,
    /// Time until the last writer finished.
    pub seconds: f64,
    pub next: u64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

/// Runs the writers. `send` takes the writer's index and a command to commit.
///
/// # Errors
/// Fails if an event is not committed.
pub async fn write<A>(
    request: WriteRequest,
    send: impl Fn(usize, Command) -> A + Clone + Send + 'static,
) -> Result<WriteReport>
where
    A: Future<Output = Result<Committed, CommandError>> + Send,
{
    let started = Instant::now();
    let end = started + Duration::from_millis(request.span_ms);
    let facts = CreditFacts::new(ProjectId(request.project), KeyId(request.key), EVENT_BYTES, false);
    let mut tasks = Vec::new();
    for writer in 0..request.writers {
        let send = send.clone();
        let mut number = request.first + writer as u64;
        let step = request.writers as u64;
        tasks.push(tokio::spawn(async move {
            // One histogram per writer would thrash the CPU caches.
            let mut latencies_us: Vec<u32> = Vec::new();
            let mut sent = Instant::now();
            while sent < end {
                let command = Command::Fact(facts.fact(number));
                number += step;
                send(writer, command).await.map_err(|e| anyhow!("an event was not committed: {e:?}"))?;
                let acknowledged = Instant::now();
                latencies_us.push((acknowledged - sent).as_micros() as u32);
                sent = acknowledged;
            }
            anyhow::Ok((latencies_us, number))
        }));
    }
    let mut all: Histogram<u64> = Histogram::new(3)?;
    let mut next = request.first;
    for task in tasks {
        let (latencies_us, number) = task.await??;
        for us in latencies_us {
            all.record(us.into())?;
        }
        next = next.max(number);
    }
    Ok(WriteReport {
        events: all.len(),
        seconds: started.elapsed().as_secs_f64(),
        next,
        p50_us: all.value_at_quantile(0.5),
        p99_us: all.value_at_quantile(0.99),
        max_us: all.max(),
    })
}

/// Runs a node like `forge hub start`, reading a [`WriteRequest`] from each line of stdin and printing a [`WriteReport`]
/// in response. Exits when stdin is closed.
///
/// # Errors
/// Fails if the node does not start, or an event is not committed.
pub async fn run_node(dir: &Path) -> Result<()> {
    let node = Node::start(dir, NodeFile::load(dir)?).await?;
    println!("{}", json!({"url": node.url()}));
    let mut requests = BufReader::new(tokio::io::stdin()).lines();
    while let Some(request) = requests.next_line().await.context("reading stdin")? {
        let request = serde_json::from_str(&request).context("reading a request")?;
        let hub = node.hub.clone();
        let send = move |_, command| {
            let hub = hub.clone();
            async move { hub.command(command).await }
        };
        println!("{}", serde_json::to_value(write(request, send).await?)?);
    }
    node.drain().await;
    Ok(())
}

//! Measures read latency on a hub with many jobs: dashboard pages, lists and point-in-time queries.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::report::{Common, rounded};
use crate::{machine, number};
use anyhow::{Context, Result, anyhow, bail};
use forge_client::{Client, Request};
use futures::stream::{self, StreamExt, TryStreamExt};
use hdrhistogram::Histogram;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use reqwest::Certificate;
use reqwest::header::{COOKIE, LOCATION, SET_COOKIE};
use reqwest::redirect::Policy;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

const AGENTS: usize = 4;
const CPUS: u32 = 8;
/// Concurrent submissions. A project may have at most 100 unplanned jobs.
const SUBMISSIONS: usize = 64;
const JOBS_WAIT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of times each page is fetched.
const READS: usize = 20;
/// 20 pages of 500 jobs make 10,000 jobs.
const LIST_PAGES: usize = 20;
/// Shard duration of the job that runs while the dashboards are open.
const SHARD_US: u64 = 100_000;
const SHARDS: u64 = 1_000_000;
const SETTLE: Duration = Duration::from_secs(10);
const MEASURED: Duration = Duration::from_secs(30);
/// Point-in-time queries. `{job}` is replaced with a job that existed at that point.
const QUERIES: [&str; 6] = [
    "/v1/jobs/{job}?",
    "/v1/jobs?",
    "/v1/jobs/summary?",
    "/v1/agents?",
    "/v1/ledger/accounts?all=true&",
    "/v1/events?order=desc&",
];

#[derive(clap::Args)]
pub struct Pages {
    /// Number of single-shard jobs to create; each adds about 13 events to the log
    #[arg(long, default_value_t = 100_000, value_parser = number(1..=usize::MAX))]
    jobs: usize,
    /// Number of point-in-time queries at random log positions
    #[arg(long, default_value_t = 1000, value_parser = number(1..=usize::MAX))]
    queries: usize,
    /// Number of dashboards open concurrently
    #[arg(long, default_value_t = 100, value_parser = number(1..=200))]
    dashboards: usize,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a process crashes, a page cannot be fetched, or log verification fails.
pub async fn run(options: &Pages, dir: &Path) -> Result<Value> {
    let before = Common::before(dir).await?;
    let mut cluster = BenchCluster::start(dir, 1, None).await?;
    cluster.enrol_agents(AGENTS, CPUS).await?;
    cluster.join_agents().await?;
    let started = Instant::now();
    let jobs = run_jobs(&cluster, options.jobs).await?;
    let seconds = started.elapsed().as_secs_f64();
    let browser = Browser::log_in(&cluster).await?;
    let first_page = browser.times("/").await?;
    let first_page_bytes = browser.first_visit_bytes().await?;
    let jobs_page = browser.times("/jobs").await?;
    let statements = statements(&cluster.client, &browser).await?;
    let list = list(&cluster.client).await?;
    let past = past(&cluster, &jobs, options.queries).await?;
    let dashboards_cpus = dashboards(&cluster, &browser, options.dashboards).await?;
    let report = verified(&cluster.client.export_log().await?)?;
    let fsyncs = cluster.fsyncs().await?;
    let common = Common { agents: AGENTS, fsyncs, seconds, ..before.of(&cluster, &report) };
    Ok(common.with(json!({
        "bench": "pages",
        "jobs": options.jobs,
        "first_page_ms": ms(&first_page, 0.5),
        "first_page_ms_max": ms(&first_page, 1.0),
        "first_page_bytes": first_page_bytes,
        "jobs_page_ms": ms(&jobs_page, 0.5),
        "jobs_page_ms_max": ms(&jobs_page, 1.0),
        "statements": statements,
        "list_of_10000_ms": rounded(list.as_secs_f64() * 1000.0),
        "past": past,
        "dashboards": options.dashboards,
        "dashboards_cpus": rounded(dashboards_cpus),
    })))
}

fn ms(times: &Histogram<u64>, quantile: f64) -> f64 {
    rounded(times.value_at_quantile(quantile) as f64 / 1000.0)
}

/// Runs single-shard jobs and returns the log indexes of their submissions in ascending order.
async fn run_jobs(cluster: &BenchCluster, count: usize) -> Result<Vec<u64>> {
    let submitted = stream::iter(0..count).map(|_| cluster.submit_null_job(1, 0, 0)).buffer_unordered(SUBMISSIONS);
    let ids: Vec<String> = submitted.try_collect().await?;
    let started = Instant::now();
    while cluster.client.get::<Value>("/v1/jobs/summary").await?["by_state"]["succeeded"].as_u64() < Some(count as u64)
    {
        if started.elapsed() > JOBS_WAIT {
            bail!("timed out waiting for the jobs to finish");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut indices: Vec<u64> = ids.iter().filter_map(|id| id.trim_start_matches('j').parse().ok()).collect();
    indices.sort_unstable();
    Ok(indices)
}

/// Measures the first page of a provider's statement, and of each view of a project's spending.
async fn statements(client: &Client, browser: &Browser) -> Result<Value> {
    let providers: Value = client.get("/v1/providers").await?;
    let provider = providers["data"][0]["id"].as_str().context("the hub has no provider")?;
    Ok(json!({
        "provider_ms": ms(&browser.times(&format!("/providers/{provider}")).await?, 0.5),
        "ledger_by_day_ms": ms(&browser.times("/ledger?by=day").await?, 0.5),
        "ledger_by_user_ms": ms(&browser.times("/ledger?by=user").await?, 0.5),
        "ledger_by_job_ms": ms(&browser.times("/ledger?by=job").await?, 0.5),
    }))
}

/// Measures how long it takes to list 10,000 jobs.
async fn list(client: &Client) -> Result<Duration> {
    let mut took = Duration::ZERO;
    let mut token = String::new();
    for _ in 0..LIST_PAGES {
        let sent = Instant::now();
        let path = format!("/v1/jobs?limit=500{token}");
        let page = client.send(Request::get(&path)).await?;
        took += sent.elapsed();
        let page: Value = serde_json::from_slice(&page.bytes)?;
        let Some(next) = page["next_page_token"].as_str() else { break };
        token = format!("&page_token={next}");
    }
    Ok(took)
}

/// Runs sequential queries at random log positions. Also reports the disk space used by snapshots and the memory
/// that the queries consumed.
async fn past(cluster: &BenchCluster, jobs: &[u64], queries: usize) -> Result<Value> {
    let client = &cluster.client;
    let pid = cluster.pid("n1")?;
    let rss_before = machine::rss_kib(pid)?;
    let end = client.get::<Value>("/v1/jobs?limit=1").await?["as_of_index"].as_u64().context("missing as_of_index")?;
    let mut random = StdRng::seed_from_u64(1);
    let mut times = Histogram::<u64>::new(3)?;
    for number in 0..queries {
        let at = random.random_range(jobs[0]..=end);
        let job = jobs[random.random_range(0..jobs.partition_point(|job| *job <= at))];
        let query = QUERIES[number % QUERIES.len()].replace("{job}", &format!("j{job}"));
        let path = format!("{query}at={at}");
        let sent = Instant::now();
        client.send(Request::get(&path)).await.with_context(|| path.clone())?;
        times.record(sent.elapsed().as_micros() as u64)?;
    }
    let snapshots = cluster.nodes.node("n1")?.directory.join("log/snapshots");
    // A short log has no snapshots.
    let snapshots = std::fs::read_dir(&snapshots).into_iter().flatten();
    let sizes: Vec<u64> = snapshots.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).collect();
    Ok(json!({
        "queries": queries,
        "ms_p50": ms(&times, 0.5),
        "ms_p99": ms(&times, 0.99),
        "ms_max": ms(&times, 1.0),
        "snapshots": sizes.len(),
        "snapshot_bytes": sizes.iter().sum::<u64>(),
        "memory_kib": machine::rss_kib(pid)?.saturating_sub(rss_before),
    }))
}

/// Measures the node's CPU cost of open dashboards while a job runs, as a fraction of one CPU.
async fn dashboards(cluster: &BenchCluster, browser: &Browser, count: usize) -> Result<f64> {
    let job = cluster.submit_null_job(SHARDS, SHARD_US, 0).await?;
    let cpus = async || {
        tokio::time::sleep(SETTLE).await;
        let started = Instant::now();
        let cpu_us = cluster.node_cpu_us()?;
        tokio::time::sleep(MEASURED).await;
        Ok::<_, anyhow::Error>((cluster.node_cpu_us()? - cpu_us) as f64 / started.elapsed().as_micros() as f64)
    };
    let without = cpus().await?;
    let open = (0..count).map(|_| browser.keep_open());
    let with = tokio::select! { biased;
        closed = futures::future::try_join_all(open) => return Err(closed.err().context("the dashboards were closed")?),
        with = cpus() => with?,
    };
    cluster.client.post::<Value>(&format!("/v1/jobs/{job}/cancel"), &json!({})).await?;
    Ok(with - without)
}

/// A logged-in dashboard session.
struct Browser {
    url: String,
    ca: Certificate,
    http: reqwest::Client,
    cookie: String,
}

impl Browser {
    async fn log_in(cluster: &BenchCluster) -> Result<Browser> {
        let ca = Certificate::from_pem(cluster.nodes.ca_pem.as_bytes())?;
        let url = cluster.nodes.node("n1")?.url.clone();
        let http = new_connection(&ca)?;
        let request = http.post(format!("{url}/login")).header("sec-fetch-site", "same-origin");
        let entered = request.body(format!("key={}", cluster.nodes.admin_key)).send().await?;
        let cookie = entered.headers().get(SET_COOKIE).and_then(|cookie| cookie.to_str().ok()?.split(';').next());
        let cookie = cookie.ok_or_else(|| anyhow!("login did not set a cookie: {}", entered.status()))?.to_owned();
        Ok(Browser { url, ca, http, cookie })
    }

    fn request(&self, http: &reqwest::Client, path: &str) -> reqwest::RequestBuilder {
        http.get(format!("{}{path}", self.url)).header(COOKIE, &self.cookie)
    }

    async fn read(&self, http: &reqwest::Client, path: &str) -> Result<String> {
        let response = self.request(http, path).send().await?;
        let status = response.status();
        let location = response.headers().get(LOCATION).cloned();
        if !status.is_success() {
            bail!("{path}: {status} {location:?} {}", response.text().await?);
        }
        Ok(response.text().await?)
    }

    /// Measures the load time of a page, in microseconds.
    async fn times(&self, path: &str) -> Result<Histogram<u64>> {
        let mut times = Histogram::new(3)?;
        for _ in 0..READS {
            let sent = Instant::now();
            self.read(&self.http, path).await?;
            times.record(sent.elapsed().as_micros() as u64)?;
        }
        Ok(times)
    }

    /// Returns the uncompressed size of the home page and all its assets.
    async fn first_visit_bytes(&self) -> Result<usize> {
        let page = self.read(&self.http, "/").await?;
        let files: BTreeSet<&str> = page.split('"').filter(|text| text.starts_with("/ui/")).collect();
        let mut bytes = page.len();
        for file in files {
            bytes += self.read(&self.http, file).await?.len();
        }
        Ok(bytes)
    }

    /// Reloads the home page on every change notification, as the dashboard's script does.
    async fn keep_open(&self) -> Result<()> {
        let http = new_connection(&self.ca)?;
        self.read(&http, "/").await?;
        let mut changes = self.request(&http, "/ui/changes").send().await?.error_for_status()?.bytes_stream();
        while let Some(change) = changes.next().await {
            if change?.starts_with(b"data:") {
                self.read(&http, "/").await?;
            }
        }
        bail!("the node closed the change stream")
    }
}

fn new_connection(ca: &Certificate) -> Result<reqwest::Client> {
    let client = reqwest::Client::builder().tls_certs_only([ca.clone()]).redirect(Policy::none());
    client.build().context("setting up TLS")
}

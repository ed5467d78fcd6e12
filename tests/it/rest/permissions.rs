//! The permission matrix: every REST operation and dashboard action, as every kind of caller.
//!
//! The expectations are in `permissions.txt`, which is written by hand and shares nothing with the hub's own table.

use super::users::{invite, join};
use forge_event::Digest;
use forge_tests::{Client, Job, LocalCluster, call_option_job, put_blob, until_true};
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The letters of the callers who can authenticate. The table explains them.
const AUTHENTICATED: &str = "ocaspiAO";

struct Row {
    allowed: String,
    status: u16,
    method: Method,
    /// A path and a query, with placeholders such as `<job>`.
    path: String,
    body: String,
}

impl Row {
    fn parse(line: &str) -> Row {
        let mut words = line.split_whitespace();
        let mut word = || words.next().unwrap_or_else(|| panic!("incomplete row: {line}"));
        let allowed = word().into();
        let status = word().parse().expect("a status");
        let method = word().parse().expect("a method");
        let path = word().into();
        Row { allowed, status, method, path, body: Vec::from_iter(words).join(" ") }
    }

    /// Returns the route that serves the row. As in the router, a literal segment takes precedence.
    fn route<'r>(&self, routes: &'r BTreeSet<(String, String)>) -> Option<&'r (String, String)> {
        let path = Vec::from_iter(self.path.split('?').next()?.split('/'));
        let matches = |route: &str| {
            let route = Vec::from_iter(route.split('/'));
            route.len() == path.len() && route.iter().zip(&path).all(|(one, own)| one == own || one.starts_with('{'))
        };
        let candidates = routes.iter().filter(|(method, route)| method == self.method.as_str() && matches(route));
        candidates.min_by_key(|(_, route)| route.matches('{').count())
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).expect(path)
}

/// Returns the method and the path of every REST operation and every form of the dashboard.
async fn routes(client: &Client) -> BTreeSet<(String, String)> {
    let mut routes = BTreeSet::new();
    for (path, item) in client.get("/openapi.json?internal=true").await.json()["paths"].as_object().expect("paths") {
        routes.extend(item.as_object().expect("operations").keys().map(|method| (method.to_uppercase(), path.clone())));
    }
    let router = read("../hub/dashboard/src/lib.rs");
    let forms = router.split(".route(").skip(1).filter(|route| route.contains("post("));
    routes.extend(forms.map(|route| ("POST".into(), route.split('"').nth(1).expect("a path").into())));
    routes
}

/// Gives a provider earnings that can be paid out.
async fn earn(cluster: &LocalCluster, provider: &str) {
    let operator = cluster.client();
    super::ledger::hold_earnings_for(&operator, 0).await;
    let mut job = call_option_job(40_000, json!(2_000));
    job["verify"] = json!({"mode": "critical"});
    let has_earned = async || {
        Job::submit(&operator, job.clone()).await.result(&operator).await;
        let payable = operator.get(&format!("/v1/providers/{provider}")).await.text("payable");
        payable.parse::<f64>().expect("an amount") >= 0.000_005
    };
    until_true("the provider has earnings", has_earned).await;
}

async fn join_as_auditor(operator: &Client) -> Client {
    let invitation = operator.post("/v1/invitations", json!({"name": "auditor", "auditor": true})).await;
    let invited = operator.with_key(&invitation.is(201).text("key"));
    let accepted = invited.post("/v1/invitations/accept", json!({"secret": "a".repeat(64)})).await;
    operator.with_key(&accepted.is(200).text("key"))
}

struct Team {
    cluster: LocalCluster,
    callers: BTreeMap<char, Client>,
    /// The values of the placeholders that all rows share.
    fixtures: BTreeMap<&'static str, String>,
    /// The recipes for the other placeholders, by name: who sends which requests.
    recipes: BTreeMap<String, Vec<Row>>,
    serial: u64,
}

impl Team {
    async fn start(recipes: BTreeMap<String, Vec<Row>>) -> Team {
        let mut cluster = LocalCluster::start().await;
        // The first agent is the anchor.
        cluster.start_agents(1, 1).await;
        let agent = cluster.start_command_agents(1, 2).await.remove(0);
        let operator = cluster.client();
        let provider = operator.get(&format!("/v1/agents/{agent}")).await.text("provider");
        earn(&cluster, &provider).await;
        let elsewhere = cluster.project("elsewhere").await;
        let key = async |body| operator.with_key(&operator.post("/v1/keys", body).await.is(201).text("key"));
        let callers = BTreeMap::from([
            ('o', join(&operator, "owner", "member").await),
            ('c', join(&operator, "colleague", "member").await),
            ('a', join(&operator, "administrator", "admin").await),
            // The same name in another project is another person.
            ('s', key(json!({"label": "owner", "project": elsewhere})).await),
            ('p', key(json!({"label": "owner", "provider": provider})).await),
            ('i', invite(&operator, "invited", "admin").await),
            ('r', join(&operator, "removed", "admin").await),
            ('n', operator.with_key("")),
            ('A', join_as_auditor(&operator).await),
            ('O', operator.clone()),
        ]);
        operator.delete("/v1/users/removed").await.is(200);
        let fixtures = BTreeMap::from([("agent", agent), ("provider", provider)]);
        let mut team = Team { cluster, callers, fixtures, recipes, serial: 0 };
        let blob = team.create("new-blob").await;
        team.fixtures.insert("blob", blob);
        let job = Job { id: team.create("command").await };
        job.result(&operator).await;
        team.fixtures.insert("job", job.id);
        team
    }

    /// Creates the object that a placeholder stands for, and returns its ID.
    async fn create(&mut self, name: &str) -> String {
        self.serial += 1;
        match name {
            "serial" => format!("{:010}", self.serial),
            "new-blob" => {
                let contents = self.serial.to_string().into_bytes();
                let digest = Digest::of(&contents).to_string();
                put_blob(&self.callers[&'o'], &digest, contents).await;
                digest
            }
            // A provider can have only one pending payout.
            "payee" => {
                let operator = self.cluster.client();
                if let Some(id) = operator.get("/v1/payouts?state=pending").await.json()["data"][0]["id"].as_str() {
                    operator.post(&format!("/v1/payouts/{id}/return"), json!({"reason": "test"})).await.is(200);
                }
                self.fixtures["provider"].clone()
            }
            "new-agent" => {
                let token = self.cluster.agent_token(&self.fixtures["provider"]).await;
                self.cluster.enrol(&token).await.0.expect("the agent enrols").agent.to_string()
            }
            _ => self.follow_recipe(name).await,
        }
    }

    async fn follow_recipe(&mut self, name: &str) -> String {
        let (name, field) = name.split_once('.').unwrap_or((name, "id"));
        let recipe = self.recipes.remove(name).unwrap_or_else(|| panic!("unknown placeholder <{name}>"));
        let mut created = Value::Null;
        for step in &recipe {
            let path = self.fill(&step.path).await;
            let body = self.fill(&step.body).await;
            let caller = step.allowed.parse().expect("one caller");
            let (status, text) = self.send(caller, &step.method, &path, &body).await;
            assert_eq!(status, step.status, "creating <{name}>: {text}");
            created = serde_json::from_str(&text).expect("the response is JSON");
        }
        self.recipes.insert(name.into(), recipe);
        let value = field.split('.').fold(&created, |value, field| &value[field]);
        value.as_str().unwrap_or_else(|| panic!("no `{field}` in {created}")).into()
    }

    async fn fill(&mut self, text: &str) -> String {
        let mut filled = String::new();
        for (number, part) in text.split(['<', '>']).enumerate() {
            filled += &match self.fixtures.get(part) {
                _ if number % 2 == 0 => part.into(),
                Some(value) => value.clone(),
                None => Box::pin(self.create(part)).await,
            };
        }
        filled
    }

    async fn send(&self, caller: char, method: &Method, path: &str, body: &str) -> (u16, String) {
        let client = &self.callers[&caller];
        if method == Method::GET || path.starts_with("/v1/") {
            let body = if body.is_empty() { None } else { Some(serde_json::from_str(body).expect(body)) };
            let response = client.send(method.clone(), path, &[], body).await;
            return (response.status, String::from_utf8_lossy(&response.bytes).into());
        }
        let mut headers = vec![("sec-fetch-site", "same-origin")];
        if caller != 'n' {
            headers.push(("forge-dashboard-key", &client.key));
        }
        let body = body.replace("$key", &client.key);
        let response = client.send_as_browser(method.clone(), &format!("{}{path}", client.url), &headers, &body).await;
        let asks_to_log_in = response.headers().get("location").is_some_and(|to| to.as_bytes().starts_with(b"/login"));
        let status = if asks_to_log_in && path != "/logout" { 401 } else { response.status().as_u16() };
        let page = response.text().await.expect("a page");
        (status, page.rsplit("<main").next().unwrap_or_default().into())
    }

    /// Sends a row's request as every caller, and describes the unexpected responses.
    async fn check(&mut self, row: &Row) -> Vec<String> {
        let is_allowed = |caller: char| row.allowed == "*" || row.allowed.contains(caller);
        let mut callers = Vec::from_iter(self.callers.keys().copied());
        // Those who are denied go first. The next caller's success shows that the object existed, and was left intact.
        callers.sort_by_key(|caller| is_allowed(*caller));
        let mut request = None;
        let mut wrong = Vec::new();
        for caller in callers {
            let (path, body) = match request.take() {
                Some(unused) => unused,
                None => (self.fill(&row.path).await, self.fill(&row.body).await),
            };
            let (status, text) = self.send(caller, &row.method, &path, &body).await;
            let is_expected = if is_allowed(caller) {
                status == row.status
            } else if AUTHENTICATED.contains(caller) {
                matches!(status, 403 | 404) || (status == 422 && text.contains("not found"))
            } else {
                status == 401
            };
            if !is_expected {
                wrong.push(format!("{} {} as {caller}: {status} {text:.400}", row.method, row.path));
            }
            request = if is_allowed(caller) { None } else { Some((path, body)) };
        }
        wrong
    }
}

#[tokio::test]
async fn every_operation_admits_exactly_the_callers_in_its_row() {
    let mut rows = Vec::new();
    let mut recipes: BTreeMap<String, Vec<Row>> = BTreeMap::new();
    for line in read("it/rest/permissions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix('<').and_then(|line| line.split_once('>')) {
            Some((name, step)) => recipes.entry(name.into()).or_default().push(Row::parse(step)),
            None => rows.push(Row::parse(line)),
        }
    }
    let is_write = |row: &&Row| row.method != Method::GET && !["/login", "/settings"].contains(&row.path.as_str());
    assert!(rows.iter().filter(is_write).all(|row| !row.allowed.contains('A')), "an auditor may change nothing");
    let mut team = Team::start(recipes).await;
    let routes = routes(&team.cluster.client()).await;
    let covered = BTreeSet::from_iter(rows.iter().map(|row| row.route(&routes).expect(&row.path).clone()));
    let mut wrong =
        Vec::from_iter(routes.difference(&covered).map(|(method, path)| format!("{method} {path} has no row")));
    for row in &rows {
        wrong.extend(team.check(row).await);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

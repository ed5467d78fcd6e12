//! The dashboard over HTTP: login, page contents, project isolation and CSRF protection.

use forge_event::Digest;
use forge_hub::node::exported;
use forge_projections::replay::{Options, verify};
use forge_tests::{Client, Job, LocalCluster, PROJECT, call_option_job, null_job};
use reqwest::Method;
use serde_json::json;
use std::collections::{BTreeSet, VecDeque};

/// Scopes of a typical client key.
const CLIENT: [&str; 4] = ["jobs:read", "jobs:write", "blobs", "ledger:read"];
/// Maximum number of pages to crawl.
const PAGES_MAX: usize = 200;

/// A logged-in browser session.
pub struct Browser {
    client: Client,
    cookie: String,
}

pub struct Page {
    pub status: u16,
    pub text: String,
    pub location: String,
}

impl Browser {
    pub async fn log_in(client: &Client) -> Browser {
        let url = format!("{}/login", client.url);
        let form = format!("key={}&next=jobs", client.key);
        let response = client.send_as_browser(Method::POST, &url, &[("sec-fetch-site", "same-origin")], &form).await;
        assert_eq!(
            (response.status().as_u16(), &response.headers()["location"]),
            (303, &"/jobs".parse().expect("valid header value"))
        );
        let cookie = response.headers()["set-cookie"].to_str().expect("cookie is ASCII").to_owned();
        for attribute in ["HttpOnly", "SameSite=Strict", "Secure", "Path=/"] {
            assert!(cookie.contains(attribute), "{attribute} is missing: {cookie}");
        }
        let cookie = cookie.split(';').next().expect("cookie has a value").to_owned();
        Browser { client: client.clone(), cookie }
    }

    /// Selects a project in this session.
    fn with_project(self, project: &str) -> Browser {
        let name = format!("forge-project-{}", self.cookie.split('-').nth(2).expect("the cookie names its cluster"));
        Browser { cookie: format!("{}; {name}={project}", self.cookie), ..self }
    }

    pub async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)], form: &str) -> Page {
        let own = [("cookie", &*self.cookie), ("accept", "text/html")];
        let headers: Vec<(&str, &str)> = headers.iter().copied().chain(own).collect();
        let response = self.client.send_as_browser(method, &format!("{}{path}", self.client.url), &headers, form).await;
        let policy = response.headers().get("content-security-policy").and_then(|value| value.to_str().ok());
        assert!(policy.is_some_and(|policy| policy.starts_with("default-src 'none'")), "{path}: {policy:?}");
        let location = response.headers().get("location").and_then(|value| value.to_str().ok()).unwrap_or_default();
        let status = response.status().as_u16();
        let location = location.to_owned();
        let bytes = response.bytes().await.expect("response body");
        Page { status, text: String::from_utf8_lossy(&bytes).into_owned(), location }
    }

    /// Returns the response to a download.
    pub async fn fetch(&self, path: &str) -> reqwest::Response {
        let url = format!("{}{path}", self.client.url);
        self.client.send_as_browser(Method::GET, &url, &[("cookie", &*self.cookie)], "").await
    }

    pub async fn get(&self, path: &str) -> Page {
        self.send(Method::GET, path, &[], "").await
    }
}

/// Returns every value of an HTML attribute in a page.
pub fn values(page: &str, attribute: &str) -> Vec<String> {
    let start = format!(" {attribute}=\"");
    let starts = page.split(&start).skip(1);
    starts.filter_map(|rest| rest.split('"').next()).map(|value| value.replace("&amp;", "&")).collect()
}

#[tokio::test]
async fn all_links_are_local_and_resolve() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, call_option_job(100_000, json!(null))).await;
    job.finished(&client).await;
    Job::submit(&client, null_job(50, 20_000)).await;
    let browser = Browser::log_in(&client).await;
    let mut known = BTreeSet::new();
    let mut open = VecDeque::from(["/".to_owned()]);
    while let Some(path) = open.pop_front()
        && known.len() < PAGES_MAX
    {
        let page = browser.get(&path).await;
        assert_eq!(page.status, 200, "{path}: {}", page.text);
        let links = values(&page.text, "href").into_iter().chain(values(&page.text, "src"));
        for link in links.filter(|link| !link.starts_with('#') && link != "/docs") {
            assert!(link.starts_with('/') && !link.starts_with("//"), "{path} links to another site: {link}");
            // Filters produce any number of URLs, so visit each path only once.
            let page = link.split('?').next().unwrap_or_default().to_owned();
            if known.insert(page) {
                open.push_back(link);
            }
        }
        assert!(
            !page.text.contains("<script>") && !page.text.contains(" style=\""),
            "{path} has inline scripts or styles"
        );
    }
    for page in ["/jobs/new", "/agents", "/agents/new", "/providers", "/log", "/ledger", "/cluster"] {
        assert!(known.contains(page), "no page links to {page}: {known:?}");
    }
    let shown = browser.get(&format!("/jobs/{}", job.id)).await.text;
    let summary = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["result"]["summary"].clone();
    let value = summary.as_str().and_then(|text| text.split(' ').next()).expect("result has a summary");
    assert!(shown.contains(value) && shown.contains("<svg class=\"plot\""), "{shown}");
}

#[tokio::test]
async fn pages_show_a_past_state_and_links_preserve_it() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(5, 0)).await;
    let created = &job.id[1..];
    job.finished(&client).await;
    let browser = Browser::log_in(&client).await;
    let page = format!("/jobs/{}", job.id);
    for path in ["/", "/jobs", &page, &format!("{page}/shards"), "/agents", "/log", "/ledger", "/cluster"] {
        let shown = browser.get(&format!("{path}?at={created}")).await;
        assert_eq!(shown.status, 200, "{path}: {}", shown.text);
        assert!(shown.text.contains("Historical view as of"), "{path} has no time travel banner");
        let main = shown.text.split("<main").nth(1).expect("page has a main element");
        let offer = ["method=\"post\"", "/jobs/new"].into_iter().find(|offer| main.contains(offer));
        assert_eq!(offer, None, "{path} offers an action in the historical view");
        for link in values(main, "href").iter().filter(|link| link.starts_with('/')) {
            assert!(link.contains("at="), "{path} links to the live view: {link}");
        }
    }
    assert!(!browser.get(&format!("{page}?at={created}")).await.text.contains("Succeeded"));
    assert!(browser.get(&page).await.text.contains("Succeeded"));
    let too_early = browser.get(&format!("{page}?at=3")).await;
    assert_eq!(
        (too_early.status, too_early.location),
        (303, format!("{page}?at={created}")),
        "a time before the job's creation redirects to its creation"
    );
    let unknown = browser.get("/nothing").await;
    assert!(unknown.status == 404 && unknown.text.contains("<h1>"), "expected an HTML error page: {}", unknown.text);
    let early = browser.get("/?at=2001-01-01T00:00:00Z").await;
    assert_eq!(early.status, 200, "a time before the first event is clamped: {}", early.text);
}

#[tokio::test]
async fn jobs_of_other_projects_are_hidden() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let mut hidden = null_job(3, 0);
    hidden["name"] = "hidden-name".into();
    let job = Job::submit(&admin, hidden).await;
    let other = cluster.project("other").await;
    let outsider = Browser::log_in(&admin.with_key(&cluster.key(&other, &CLIENT).await)).await;
    let chosen = outsider.with_project(PROJECT);
    for path in ["/", "/jobs", "/jobs?search=hidden", "/usage", "/agents", "/log", "/ledger"] {
        let page = chosen.get(path).await;
        assert_eq!(page.status, 200, "{path}");
        assert!(
            !page.text.contains("hidden-name") && !page.text.contains(&format!("/{}\"", job.id)),
            "{path}: {}",
            page.text
        );
    }
    for path in [format!("/jobs/{}", job.id), format!("/jobs/{}/result", job.id), format!("/jobs/new?from={}", job.id)]
    {
        assert_eq!(chosen.get(&path).await.status, 404, "{path}");
    }
    for path in ["/agents/new", "/cluster"] {
        assert_eq!(chosen.get(path).await.status, 403, "{path}");
    }
}

#[tokio::test]
async fn provider_sees_only_its_own_pages() {
    let mut cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let mut owners = Vec::new();
    for name in ["own-name", "rival-name"] {
        let id = admin.post("/v1/providers", json!({"name": name})).await.is(201).text("id");
        let token = cluster.agent_token(&id).await;
        owners.push((id, cluster.enrol(&token).await.0.expect("the hub enrols the agent").agent));
    }
    let [(own, agent), (rival, rival_agent)] = &owners[..] else { unreachable!("two providers were created") };
    let key = admin.post("/v1/keys", json!({"label": "ops", "provider": own})).await.is(201).text("key");
    let browser = Browser::log_in(&admin.with_key(&key)).await.with_project(PROJECT);
    assert_eq!(browser.get("/").await.location, "/agents");
    for path in ["/agents", "/agents/new", &format!("/agents/{agent}"), "/providers", "/log", "/providers?at=1"] {
        let Page { status, text, .. } = browser.get(path).await;
        assert!(status == 200 && text.contains("own-name"), "{path}: {text}");
        let leak =
            ["rival-name", "default", "Quarantine…", "href=\"/jobs"].into_iter().find(|word| text.contains(word));
        assert_eq!(leak, None, "{path}: {text}");
    }
    for path in [format!("/agents/{rival_agent}"), format!("/providers/{rival}")] {
        assert_eq!(browser.get(&path).await.status, 404, "{path}");
    }
    for path in ["/jobs", "/ledger", "/cluster"] {
        assert_eq!(browser.get(path).await.status, 403, "{path}");
    }
}

#[tokio::test]
async fn operator_opens_a_job_of_another_project() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    cluster.project("ocean").await;
    let job = admin.post("/v1/jobs?project=ocean", null_job(1, 0)).await.is(201).text("id");
    let browser = Browser::log_in(&admin).await;
    let page = browser.get(&format!("/jobs/{job}")).await;
    assert!(page.text.contains("<summary>ocean</summary>"), "{}", page.text);
    assert_eq!(browser.get(&format!("/jobs?search={job}")).await.location, format!("/jobs/{job}"));
}

#[tokio::test]
#[ignore = "creates more than a page of projects"]
async fn selected_project_may_be_beyond_the_first_page() {
    let cluster = LocalCluster::start().await;
    for n in 0..500 {
        cluster.project(&format!("x{n}")).await;
    }
    let last = cluster.project("last").await;
    let page = Browser::log_in(&cluster.client()).await.with_project(&last).get("/jobs").await;
    assert!(page.text.contains("<summary>last</summary>"), "{}", page.text);
}

#[tokio::test]
async fn cross_site_forms_are_rejected() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(3, 0)).await;
    let browser = Browser::log_in(&client).await;
    let cancel = format!("/jobs/{}/cancel", job.id);
    for foreign in [
        ("sec-fetch-site", "cross-site"),
        ("sec-fetch-site", "same-site"),
        ("origin", "https://evil.example"),
        ("accept", "*/*"),
    ] {
        assert_eq!(browser.send(Method::POST, &cancel, &[foreign], "").await.status, 403, "{foreign:?}");
    }
    assert_ne!(client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).text("state"), "cancelled");
    let done = browser.send(Method::POST, &cancel, &[("origin", &*client.url)], "reason=enough").await;
    assert_eq!((done.status, done.location), (303, format!("/jobs/{}", job.id)));
    assert!(browser.get(&format!("/jobs/{}", job.id)).await.text.contains("enough"));

    let anonymous = Browser { cookie: "a=b".into(), ..browser };
    let redirect = anonymous.get("/jobs?state=failed").await;
    assert_eq!((redirect.status, &*redirect.location), (303, "/login?next=jobs%3Fstate%3Dfailed"));
    // After a link from another site, the browser sends the cookie only once our own page redirects.
    let linked = anonymous.send(Method::GET, "/jobs", &[("sec-fetch-site", "cross-site")], "").await;
    assert!(linked.status == 200 && linked.text.contains("http-equiv=\"refresh\""), "{}", linked.text);
    let wrong = anonymous.send(Method::POST, "/login", &[("sec-fetch-site", "same-origin")], "key=fk_wrong").await;
    assert!(wrong.status == 401 && wrong.text.contains("Login failed: malformed API key"), "{}", wrong.text);
}

/// The hub reads a NetCDF-4 file through a converted copy, which is deleted when the job finishes.
#[tokio::test]
async fn eof_maps_use_the_coordinates_of_a_netcdf4_file() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let client = cluster.client();
    let file = include_bytes!("../../oracles/data/netcdf/packed.nc");
    let member = Digest::of(file).to_string();
    let path = format!("/v1/blobs/{member}");
    let named = [("content-disposition", "attachment; filename=sst.nc")];
    client.try_send(Method::PUT, &path, &named, Some(file.to_vec())).await.expect("a response").is(201);
    let spec = json!({"members": [member], "layout": "netcdf", "var": "t", "weights": "none", "modes": 2, "mask": "fill",
        "outputs": ["eofs", "pcs"]});
    let job = Job::submit(&client, json!({"kind": "climate_pca", "spec": spec})).await;
    job.result(&client).await;
    let browser = Browser::log_in(&client).await;
    let page = browser.get(&format!("/jobs/{}", job.id)).await.text;
    // The file covers longitudes 0 to 6 and latitudes 80 to -80 in steps of 40.
    assert!(page.contains(">2°E<") && page.contains(">60°N<") && page.contains("#coast"), "{page}");
    assert!(page.contains("<title>PC 2</title>") && page.contains(">Sample<"), "{page}");
    assert!(page.contains(";name=eofs.npy\" download>eofs.npy</a>") && page.contains(">sst.nc</a>"), "{page}");
    assert_eq!(browser.get(&format!("/jobs/{}/images/0/1", job.id)).await.status, 200);
    assert_eq!(browser.get(&format!("/jobs/{}/images/0/2", job.id)).await.status, 404);
}

#[tokio::test]
async fn logging_out_ends_that_session_only() {
    let cluster = LocalCluster::start().await;
    let client = cluster.client();
    let browser = Browser::log_in(&client).await;
    let other = Browser::log_in(&client).await;
    assert_eq!(browser.get("/jobs").await.status, 200);
    browser.send(Method::POST, "/logout", &[("sec-fetch-site", "same-origin")], "").await;
    // The logged-out browser still sends its cookie, as someone with a stolen copy would.
    assert_ne!(browser.get("/jobs").await.status, 200);
    assert_eq!(other.get("/jobs").await.status, 200);
}

#[tokio::test]
async fn export_shows_its_tasks_only_as_of_its_end() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_command_agents(1, 1).await;
    let client = cluster.client();
    let request = json!({"kind": "command", "spec": {"argv": ["true"]}, "requirements": {"memory_bytes": 64 << 20}});
    let job = Job::submit(&client, request).await;
    job.finished(&client).await;
    let export = client.get("/v1/log/export").await.is(200).bytes.to_vec();
    let world = verify(&export, &forge_adapters::Registry, Options::default()).world;
    let end = world.head.events;
    let (services, key) = exported::open(export.into(), world).await.expect("open the export");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listen");
    listener.set_nonblocking(true).expect("configure the listener");
    let address = listener.local_addr().expect("an address");
    let browse = async {
        let headers = [(forge_api::key::DASHBOARD_HEADER, key.as_str())];
        for (query, status) in
            [(String::new(), 200), (format!("?at={end}"), 200), (format!("?at={}", &job.id[1..]), 400)]
        {
            let url = format!("http://{address}/jobs/{}/tasks/0{query}", job.id);
            let response = client.send_as_browser(Method::GET, &url, &headers, "").await;
            assert_eq!(response.status().as_u16(), status, "{url}");
        }
    };
    exported::serve(services, listener, browse).await.expect("serve the export");
}

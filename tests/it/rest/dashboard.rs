//! The dashboard: logging in, what its pages hold, and what they must not.

use forge_event::Digest;
use forge_tests::*;
use reqwest::Method;
use serde_json::json;
use std::collections::{BTreeSet, VecDeque};

/// Scopes of an ordinary client's key.
const CLIENT: [&str; 4] = ["jobs:read", "jobs:write", "blobs", "ledger:read"];
/// A crawl ends after so many pages.
const PAGES_MAX: usize = 200;

/// A person who is logged in.
struct Browser {
    client: Client,
    cookie: String,
}

struct Page {
    status: u16,
    text: String,
    location: String,
}

impl Browser {
    async fn log_in(client: &Client) -> Browser {
        let (url, form) = (format!("{}/login", client.url), format!("key={}&next=jobs", client.key));
        let entered = client.send_as_browser(Method::POST, &url, &[("sec-fetch-site", "same-origin")], &form).await;
        assert_eq!(
            (entered.status().as_u16(), &entered.headers()["location"]),
            (303, &"/jobs".parse().expect("a path"))
        );
        let cookie = entered.headers()["set-cookie"].to_str().expect("a cookie is ASCII").to_owned();
        for attribute in ["HttpOnly", "SameSite=Strict", "Secure", "Path=/"] {
            assert!(cookie.contains(attribute), "{attribute} is missing: {cookie}");
        }
        let cookie = cookie.split(';').next().expect("a cookie has a value").to_owned();
        Browser { client: client.clone(), cookie }
    }

    /// The same person, who has chosen a project.
    fn with_project(self, project: &str) -> Browser {
        let name = self.cookie.split('=').next().unwrap_or_default().replace("key", "project");
        Browser { cookie: format!("{}; {name}={project}", self.cookie), ..self }
    }

    async fn send(&self, method: Method, path: &str, headers: &[(&str, &str)], form: &str) -> Page {
        let own = [("cookie", &*self.cookie), ("accept", "text/html")];
        let headers: Vec<(&str, &str)> = headers.iter().copied().chain(own).collect();
        let response = self.client.send_as_browser(method, &format!("{}{path}", self.client.url), &headers, form).await;
        let policy = response.headers().get("content-security-policy").and_then(|value| value.to_str().ok());
        assert!(policy.is_some_and(|policy| policy.starts_with("default-src 'none'")), "{path}: {policy:?}");
        let location = response.headers().get("location").and_then(|value| value.to_str().ok()).unwrap_or_default();
        let (status, location) = (response.status().as_u16(), location.to_owned());
        let bytes = response.bytes().await.expect("a body");
        Page { status, text: String::from_utf8_lossy(&bytes).into_owned(), location }
    }

    async fn get(&self, path: &str) -> Page {
        self.send(Method::GET, path, &[], "").await
    }
}

/// The values of an attribute in a page.
fn values(page: &str, attribute: &str) -> Vec<String> {
    let start = format!(" {attribute}=\"");
    let starts = page.split(&start).skip(1);
    starts.filter_map(|rest| rest.split('"').next()).map(|value| value.replace("&amp;", "&")).collect()
}

#[tokio::test]
async fn every_link_leads_to_a_page_of_this_hub() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(2, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, call_option_job(100_000, json!(null))).await;
    job.ended(&client).await;
    Job::submit(&client, null_job(50, 20_000)).await;
    let browser = Browser::log_in(&client).await;
    let (mut known, mut open) = (BTreeSet::new(), VecDeque::from(["/".to_owned()]));
    while let Some(path) = open.pop_front().filter(|_| known.len() < PAGES_MAX) {
        let page = browser.get(&path).await;
        assert_eq!(page.status, 200, "{path}: {}", page.text);
        let links = values(&page.text, "href").into_iter().chain(values(&page.text, "src"));
        for link in links.filter(|link| !link.starts_with('#')) {
            assert!(link.starts_with('/') && !link.starts_with("//"), "{path} leads elsewhere: {link}");
            // Filters make any number of addresses. One of each page is enough.
            let page = link.split('?').next().unwrap_or_default().to_owned();
            if known.insert(page) {
                open.push_back(link);
            }
        }
        assert!(!page.text.contains("<script>") && !page.text.contains(" style=\""), "{path} holds code or styles");
    }
    for page in ["/jobs/new", "/agents", "/providers", "/log", "/ledger", "/cluster"] {
        assert!(known.contains(page), "nothing leads to {page}: {known:?}");
    }
    let shown = browser.get(&format!("/jobs/{}", job.id)).await.text;
    let summary = client.get(&format!("/v1/jobs/{}", job.id)).await.is(200).json()["result"]["summary"].clone();
    let value = summary.as_str().and_then(|text| text.split(' ').next()).expect("a price has a summary");
    assert!(shown.contains(value) && shown.contains("<svg class=\"plot\""), "{shown}");
}

#[tokio::test]
async fn every_page_shows_an_earlier_moment_and_its_links_keep_it() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 2).await;
    let client = cluster.client();
    let job = Job::submit(&client, null_job(5, 0)).await;
    let born = &job.id[1..];
    job.ended(&client).await;
    let browser = Browser::log_in(&client).await;
    let page = format!("/jobs/{}", job.id);
    for path in ["/", "/jobs", &page, &format!("{page}/shards"), "/agents", "/log", "/ledger", "/cluster"] {
        let shown = browser.get(&format!("{path}?at={born}")).await;
        assert_eq!(shown.status, 200, "{path}: {}", shown.text);
        assert!(shown.text.contains("You see the hub as it was at"), "{path} does not say which moment it shows");
        let main = shown.text.split("<main").nth(1).expect("a page has content");
        let offer = ["method=\"post\"", "/jobs/new"].into_iter().find(|offer| main.contains(offer));
        assert_eq!(offer, None, "{path} offers to change the past");
        for link in values(main, "href").iter().filter(|link| link.starts_with('/')) {
            assert!(link.contains("at="), "{path} leads to the present: {link}");
        }
    }
    assert!(!browser.get(&format!("{page}?at={born}")).await.text.contains("Done"));
    assert!(browser.get(&page).await.text.contains("Done"));
    let unborn = browser.get(&format!("{page}?at=3")).await;
    assert_eq!(
        (unborn.status, unborn.location),
        (303, format!("{page}?at={born}")),
        "a job is shown from its start on"
    );
    let unknown = browser.get("/nothing").await;
    assert!(unknown.status == 404 && unknown.text.contains("<h1>"), "people get a page, not JSON: {}", unknown.text);
    let early = browser.get("/?at=2001-01-01T00:00:00Z").await;
    assert_eq!(early.status, 200, "before the log, pages show its start: {}", early.text);
}

#[tokio::test]
async fn nobody_sees_another_projects_jobs() {
    let cluster = LocalCluster::start().await;
    let admin = cluster.client();
    let mut hidden = null_job(3, 0);
    hidden["name"] = "hidden-name".into();
    let job = Job::submit(&admin, hidden).await;
    let other = cluster.project("other").await;
    let stranger = Browser::log_in(&admin.with_key(&cluster.key(&other, &CLIENT).await)).await;
    let chosen = stranger.with_project(PROJECT);
    for path in ["/", "/jobs", "/jobs?search=hidden", "/log", "/ledger"] {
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
    for path in ["/agents", "/cluster"] {
        assert_eq!(chosen.get(path).await.status, 403, "{path}");
    }
}

#[tokio::test]
async fn the_chosen_project_is_shown_however_many_there_are() {
    let cluster = LocalCluster::start().await;
    for n in 0..500 {
        cluster.project(&format!("x{n}")).await;
    }
    let last = cluster.project("last").await;
    let page = Browser::log_in(&cluster.client()).await.with_project(&last).get("/jobs").await;
    assert!(page.text.contains("<summary>last</summary>"), "{}", page.text);
}

#[tokio::test]
async fn only_forms_of_the_hub_itself_have_an_effect() {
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

    let nobody = Browser { cookie: "a=b".into(), ..browser };
    let asked = nobody.get("/jobs?state=failed").await;
    assert_eq!((asked.status, &*asked.location), (303, "/login?next=jobs%3Fstate%3Dfailed"));
    // A link on another site: the browser sends the cookie only when our own page leads on.
    let linked = nobody.send(Method::GET, "/jobs", &[("sec-fetch-site", "cross-site")], "").await;
    assert!(linked.status == 200 && linked.text.contains("http-equiv=\"refresh\""), "{}", linked.text);
    let wrong = nobody.send(Method::POST, "/login", &[("sec-fetch-site", "same-origin")], "key=fk_wrong").await;
    assert!(wrong.status == 401 && wrong.text.contains("malformed API key"), "{}", wrong.text);
}

/// The hub reads such a file only in a converted copy, which is gone when the job ends.
#[tokio::test]
async fn patterns_of_a_netcdf4_file_are_drawn_at_its_coordinates() {
    let mut cluster = LocalCluster::start().await;
    cluster.start_agents(1, 1).await;
    let (client, file) = (cluster.client(), include_bytes!("../../oracles/data/netcdf/packed.nc"));
    let member = Digest::of(file).to_string();
    put_blob(&client, &member, file.to_vec()).await;
    let spec = json!({"members": [member], "layout": "netcdf", "var": "t", "weights": "none", "modes": 2, "mask": "fill",
        "outputs": ["eofs"]});
    let job = Job::submit(&client, json!({"kind": "climate_pca", "spec": spec})).await;
    job.result(&client).await;
    let browser = Browser::log_in(&client).await;
    let page = browser.get(&format!("/jobs/{}", job.id)).await.text;
    // The file has the longitudes 0 to 6, and the latitudes 80 to -80 in steps of 40.
    assert!(page.contains(">2°E<") && page.contains(">60°N<") && page.contains("#coast"), "{page}");
    assert_eq!(browser.get(&format!("/jobs/{}/images/0/1", job.id)).await.status, 200);
    assert_eq!(browser.get(&format!("/jobs/{}/images/0/2", job.id)).await.status, 404);
}

//! Reads a job's tasks page by page, and writes long lists as JSON, so that memory does not grow with the job.

use crate::terminal::fail::Failure;
use crate::terminal::output::{self, Format};
use forge_api::page::{self, Page};
use forge_api::task::{TaskState, TaskSummary};
use forge_client::{Client, Request, path};
use serde::de::DeserializeOwned;

/// The pages of a job's tasks.
pub struct Pages {
    path: String,
    token: Option<String>,
    is_done: bool,
    /// The log index that the latest page reflects.
    pub as_of_index: u64,
}

impl Pages {
    /// Lists the tasks in the order of their numbers.
    pub fn new(job: &str, state: Option<TaskState>) -> Pages {
        let path = path(&format!("/v1/jobs/{job}/tasks"), &[("state", state.map(|state| state.name().into()))]);
        Pages { path, token: None, is_done: false, as_of_index: 0 }
    }

    /// Lists the tasks as they finish. There is another page until the job has ended.
    pub fn finished(job: &str, state: Option<TaskState>) -> Pages {
        let pages = Pages::new(job, state);
        Pages { path: path(&pages.path, &[("sort", Some("finished".into()))]), ..pages }
    }

    /// Returns the next tasks, of which there may be none, or `None` after the last page.
    pub async fn next<T: DeserializeOwned>(&mut self, client: &Client) -> Result<Option<Vec<T>>, Failure> {
        if self.is_done {
            return Ok(None);
        }
        let query = [("limit", Some(page::LIMIT_MAX.to_string())), ("page_token", self.token.take())];
        let page: Page<T> = client.json(Request::get(path(&self.path, &query))).await?;
        self.is_done = page.next_page_token.is_none();
        self.as_of_index = page.as_of_index;
        self.token = page.next_page_token;
        Ok(Some(page.data))
    }
}

pub async fn summary(client: &Client, job: &str) -> Result<TaskSummary, Failure> {
    Ok(client.json(Request::get(format!("/v1/jobs/{job}/tasks/summary"))).await?)
}

/// Prints a list whose items arrive in batches: as `{"data": […]}` for `-o json`, and otherwise one item per line.
pub struct JsonList {
    is_document: bool,
    is_empty: bool,
}

impl JsonList {
    pub fn new(format: Format) -> JsonList {
        JsonList { is_document: format == Format::Json, is_empty: true }
    }

    /// Prints items that are JSON already.
    pub fn extend(&mut self, items: impl IntoIterator<Item = impl AsRef<str>>) {
        let mut text = String::new();
        for item in items {
            if self.is_document {
                text.extend([if self.is_empty { "{\"data\":[" } else { "," }, item.as_ref()]);
            } else {
                text.extend([item.as_ref(), "\n"]);
            }
            self.is_empty = false;
        }
        output::out(&text);
    }

    /// Ends the document with `fields`, which is empty or starts with a comma.
    pub fn finish(self, fields: &str) {
        if self.is_document {
            output::out(&format!("{}]{fields}}}\n", if self.is_empty { "{\"data\":[" } else { "" }));
        }
    }
}

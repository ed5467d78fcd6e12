//! Cursor-based pagination.

use super::request::ApiRequest;
use super::response::ApiError;
use forge_api::{Problem, page};

/// The order of a list whose request has no `order` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Ascending,
    Descending,
}

/// The pagination parameters of a request.
pub struct PageRequest {
    pub limit: usize,
    /// Key of the previous page's last item.
    pub after: Option<u64>,
    pub descending: bool,
    /// The event index that all pages are pinned to. For lists that change over time, set this before calling
    /// [`PageRequest::page_of`] so that later pages see the same state. The list of a Python job's values stores its
    /// count of delivered tasks here instead.
    pub moment: Option<u64>,
    /// The list's path, order and filters. A page token is only valid for this exact combination.
    list: String,
}

impl PageRequest {
    /// Parses `limit`, `page_token` and `order`. `filters` names the list's filter parameters.
    ///
    /// # Errors
    /// 400 if a parameter is out of range or the token belongs to a different list.
    pub fn parse(request: &ApiRequest, filters: &[&str], default_order: Direction) -> Result<PageRequest, ApiError> {
        let limit = request.parse_parameter("limit", |text| match text.parse() {
            Ok(n) if (1..=page::LIMIT_MAX).contains(&n) => Ok(n),
            _ => Err(format!("must be between 1 and {}", page::LIMIT_MAX)),
        })?;
        let descending = match request.parameter("order") {
            None => default_order == Direction::Descending,
            Some("asc") => false,
            Some("desc") => true,
            Some(_) => return Err(Problem::bad_parameter("order", "expected `asc` or `desc`").into()),
        };
        let project = request.requested_project()?.or(request.key_project);
        // A page token is valid only for the same path, order, project and filters.
        let mut list_identity = format!("{} {descending} {project:?}", request.path);
        for name in filters {
            list_identity.push_str(&format!("&{name}={:?}", request.parameter(name)));
        }
        for (label, value) in request.parameters_with_prefix("label.") {
            list_identity.push_str(&format!("&label.{label}={value:?}"));
        }
        let (after, moment) = match request.parse_parameter("page_token", |token| read_token(&list_identity, token))? {
            Some((after, moment)) => (Some(after), moment),
            None => (None, None),
        };
        let limit = limit.unwrap_or(page::LIMIT_DEFAULT);
        Ok(PageRequest { limit, after, descending, moment, list: list_identity })
    }

    /// Builds a page from keyed `items`, which must be in list order and start after the cursor.
    pub fn page_of<T>(&self, items: impl IntoIterator<Item = (u64, T)>, as_of_index: u64) -> page::Page<T> {
        let mut items = items.into_iter();
        let mut data = Vec::new();
        let mut last = None;
        for (key, item) in items.by_ref().take(self.limit) {
            last = Some(key);
            data.push(item);
        }
        let next_page_token = match last {
            Some(key) if items.next().is_some() => Some(self.token(key)),
            _ => None,
        };
        page::Page { data, next_page_token, as_of_index }
    }

    /// Reverses ascending `items` if descending order was requested.
    pub fn in_order<'i, I: DoubleEndedIterator + 'i>(&self, items: I) -> Box<dyn Iterator<Item = I::Item> + 'i> {
        if self.descending { Box::new(items.rev()) } else { Box::new(items) }
    }

    /// Returns whether `key` comes after the previous page.
    pub fn includes(&self, key: u64) -> bool {
        match self.after {
            None => true,
            Some(after) if self.descending => key < after,
            Some(after) => key > after,
        }
    }

    /// Returns the inclusive bounds of up to `length` keys in `first..=last` that follow the previous page.
    pub fn window(&self, mut first: u64, mut last: u64, length: u64) -> (u64, u64) {
        if self.descending {
            if let Some(after) = self.after {
                last = last.min(after.saturating_sub(1));
            }
            first = first.max(last.saturating_sub(length - 1));
        } else {
            if let Some(after) = self.after {
                first = first.max(after.saturating_add(1));
            }
            last = last.min(first.saturating_add(length - 1));
        }
        (first, last)
    }

    /// Returns the token for the page that starts after `key`.
    pub fn token(&self, key: u64) -> String {
        let moment = self.moment.map_or_else(String::new, |moment| format!("{moment:016x}"));
        let token = page::token(&format!("{}{moment}", self.list), key);
        moment + &token
    }
}

/// Decodes the cursor and the pinned event index from a token.
fn read_token(list: &str, token: &str) -> Result<(u64, Option<u64>), &'static str> {
    // The cursor has a fixed length. Anything before it is the pinned index, in hexadecimal.
    let (moment, rest) = token.split_at_checked(token.len().saturating_sub(page::TOKEN_CHARS)).unwrap_or(("", token));
    let key = page::key(&format!("{list}{moment}"), rest)?;
    Ok((key, u64::from_str_radix(moment, 16).ok()))
}

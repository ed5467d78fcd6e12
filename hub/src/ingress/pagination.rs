//! Pagination of lists.

use super::request::ApiRequest;
use super::response::ApiError;
use forge_api::{Problem, page};

/// The page that a request asks for.
pub struct PageRequest {
    pub limit: usize,
    /// Key of the previous page's last item.
    pub after: Option<u64>,
    pub descending: bool,
    /// Index of the last event of the state that all pages show. Set it before [`PageRequest::page_of`] for a list that is different at
    /// each moment, so that its next pages show the same one.
    pub moment: Option<u64>,
    /// Path, order and filters of the list. Page tokens are valid for exactly these.
    list: String,
}

impl PageRequest {
    /// Reads `limit`, `page_token` and `order`. `filters` names the list's filter parameters.
    ///
    /// # Errors
    /// 400 for a parameter out of range, or the token of another list.
    pub fn parse(request: &ApiRequest, filters: &[&str], descending: bool) -> Result<PageRequest, ApiError> {
        let limit = request.parse_parameter("limit", |text| match text.parse() {
            Ok(n) if (1..=page::LIMIT_MAX).contains(&n) => Ok(n),
            _ => Err(format!("it is 1 to {}", page::LIMIT_MAX)),
        })?;
        let descending = match request.parameter("order") {
            None => descending,
            Some("asc") => false,
            Some("desc") => true,
            Some(_) => return Err(Problem::bad_parameter("order", "it is asc or desc").into()),
        };
        let project = request.requested_project()?.or(request.key_project);
        let mut list = format!("{} {descending} {project:?}", request.path);
        for name in filters {
            list.push_str(&format!("&{name}={:?}", request.parameter(name)));
        }
        for (label, value) in request.parameters_with_prefix("label.") {
            list.push_str(&format!("&label.{label}={value:?}"));
        }
        let (after, moment) = request.parse_parameter("page_token", |token| read_token(&list, token))?.unzip();
        let limit = limit.unwrap_or(page::LIMIT_DEFAULT);
        Ok(PageRequest { limit, after, descending, moment: moment.flatten(), list })
    }

    /// The page made of the first `items`, given in the list's order with their keys, starting behind `after`.
    pub fn page_of<T>(&self, items: impl IntoIterator<Item = (u64, T)>, as_of_index: u64) -> page::Page<T> {
        let mut items = items.into_iter();
        let mut data = Vec::new();
        let mut last = None;
        for (key, item) in items.by_ref().take(self.limit) {
            last = Some(key);
            data.push(item);
        }
        let next_page_token = last.filter(|_| items.next().is_some()).map(|key| self.token(key));
        page::Page { data, next_page_token, as_of_index }
    }

    /// Items with ascending keys, in the requested order.
    pub fn in_order<'i, I: DoubleEndedIterator + 'i>(&self, items: I) -> Box<dyn Iterator<Item = I::Item> + 'i> {
        if self.descending { Box::new(items.rev()) } else { Box::new(items) }
    }

    /// True if `key` comes after the previous page.
    pub fn includes(&self, key: u64) -> bool {
        match self.after {
            None => true,
            Some(after) if self.descending => key < after,
            Some(after) => key > after,
        }
    }

    /// The first and last of at most `length` keys from `first` to `last` that follow the previous page.
    pub fn window(&self, first: u64, last: u64, length: u64) -> (u64, u64) {
        if self.descending {
            let last = self.after.map_or(last, |after| after.saturating_sub(1).min(last));
            return (first.max(last.saturating_sub(length - 1)), last);
        }
        let first = self.after.map_or(first, |after| after.saturating_add(1).max(first));
        (first, last.min(first.saturating_add(length - 1)))
    }

    /// The token of the page that starts behind `key`.
    pub fn token(&self, key: u64) -> String {
        let moment = self.moment.map_or_else(String::new, |moment| format!("{moment:016x}"));
        let token = page::token(&format!("{}{moment}", self.list), key);
        moment + &token
    }
}

/// The key and the moment in a token.
fn read_token(list: &str, token: &str) -> Result<(u64, Option<u64>), &'static str> {
    let (moment, rest) = token.split_at_checked(token.len().saturating_sub(page::TOKEN_CHARS)).unwrap_or(("", token));
    let key = page::key(&format!("{list}{moment}"), rest)?;
    Ok((key, u64::from_str_radix(moment, 16).ok()))
}

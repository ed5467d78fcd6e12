//! Parses the parameters of cursor-based pagination.

use super::request::ApiRequest;
use super::response::ApiError;
pub use crate::records::paging::PageRequest;
use forge_api::{Problem, page};

/// The order of a list whose request has no `order` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Ascending,
    Descending,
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
        let limit = limit.unwrap_or(page::LIMIT_DEFAULT);
        let mut paging =
            PageRequest { limit, after: None, descending, task_count: None, balance: None, list: list_identity };
        request.parse_parameter("page_token", |token| paging.resume(token))?;
        Ok(paging)
    }
}

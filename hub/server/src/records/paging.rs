//! Pagination: which part of a list a request asks for, and the page tokens that continue it.

use forge_api::page;

/// The pagination parameters of a request.
pub struct PageRequest {
    pub limit: usize,
    /// Key of the previous page's last item.
    pub after: Option<u64>,
    pub descending: bool,
    /// When listing a Python job's values: the number of tasks that earlier pages have delivered. The page token
    /// carries it.
    pub task_count: Option<u64>,
    /// When listing an account statement: the balance where the previous page ended. The page token carries it.
    pub balance: Option<i128>,
    /// The list's path, order and filters. A page token is only valid for this exact combination.
    pub list: String,
}

impl PageRequest {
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
        let carried = match (self.task_count, self.balance) {
            (Some(task_count), _) => format!("{task_count:016x}"),
            (None, Some(balance)) => format!("{balance:032x}"),
            (None, None) => String::new(),
        };
        let token = page::token(&format!("{}{carried}", self.list), key);
        carried + &token
    }

    /// Takes the cursor, and any task count or balance, from the token of the previous page.
    pub fn resume(&mut self, token: &str) -> Result<(), &'static str> {
        // The cursor has a fixed length. Anything before it is a task count or a balance, in hexadecimal.
        let (carried, rest) =
            token.split_at_checked(token.len().saturating_sub(page::TOKEN_CHARS)).unwrap_or(("", token));
        self.after = Some(page::key(&format!("{}{carried}", self.list), rest)?);
        if carried.len() == 32 {
            self.balance = u128::from_str_radix(carried, 16).ok().map(u128::cast_signed);
        } else {
            self.task_count = u64::from_str_radix(carried, 16).ok();
        }
        Ok(())
    }
}

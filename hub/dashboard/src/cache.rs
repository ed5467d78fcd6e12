//! Answers that many open pages share for a moment, because the node looks through many jobs for them.

use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// An answer is shared for so many times as long as it took. So each costs about a hundredth of a core.
const SHARED_FOR: u32 = 100;
/// Pages read themselves again at least a second after an event, and must not get an answer from before it.
const SHARED_MAX: Duration = Duration::from_secs(1);
const ANSWERS_MAX: usize = 1000;

#[derive(Default)]
pub struct ResponseCache(Mutex<HashMap<String, Answer>>);

struct Answer {
    until: Instant,
    value: Value,
}

impl ResponseCache {
    /// `question` must name the API key, because an answer depends on it.
    pub fn get(&self, question: &str) -> Option<Value> {
        let answers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        answers.get(question).filter(|answer| Instant::now() < answer.until).map(|answer| answer.value.clone())
    }

    pub fn add(&self, question: String, value: Value, asked: Instant) {
        let (mut answers, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        if answers.len() >= ANSWERS_MAX {
            answers.retain(|_, answer| now < answer.until);
        }
        if answers.len() < ANSWERS_MAX {
            let until = asked + ((now - asked) * SHARED_FOR).min(SHARED_MAX);
            answers.insert(question, Answer { until, value });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_is_shared_for_as_long_as_it_is_worth() {
        let recent = ResponseCache::default();
        let asked = Instant::now();
        tokio::time::advance(Duration::from_millis(8)).await;
        recent.add("k5 /v1/jobs/summary".into(), Value::from(7), asked);
        tokio::time::advance(Duration::from_millis(791)).await;
        assert_eq!(recent.get("k5 /v1/jobs/summary"), Some(Value::from(7)));
        assert_eq!(recent.get("k6 /v1/jobs/summary"), None);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(recent.get("k5 /v1/jobs/summary"), None);
    }
}

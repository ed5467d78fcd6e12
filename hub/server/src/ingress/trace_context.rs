//! W3C Trace Context: a job stores the `traceparent` of the request that submitted it as a label.

use axum::http::HeaderMap;
use forge_api::change::{TRACEPARENT, trace_and_span};

/// Returns the `traceparent` header if it is well-formed.
pub fn traceparent(headers: &HeaderMap) -> Option<&str> {
    headers.get(TRACEPARENT)?.to_str().ok().filter(|text| trace_and_span(text).is_some())
}

/// Extracts the trace ID from a `traceparent` value, if it is well-formed.
pub fn trace_id(traceparent: &str) -> Option<&str> {
    trace_and_span(traceparent).map(|(trace, _)| trace)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    #[test]
    fn malformed_header_is_ignored() {
        let read = |text: &'static str| {
            let headers =
                HeaderMap::from_iter([(TRACEPARENT.parse().expect("a name"), HeaderValue::from_static(text))]);
            traceparent(&headers).and_then(trace_id).map(str::to_string)
        };
        let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(read("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01").as_deref(), Some(trace));
        let malformed = [
            "",
            "4bf92f3577b34da6a3ce929d0e0e4736",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-x",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-zz",
        ];
        assert_eq!(malformed.map(read), [const { None }; 7]);
    }
}

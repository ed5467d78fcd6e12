//! Results of `ffmpeg`: the video itself.

use super::{Shown, files};
use crate::components::{Properties, link};
use forge_api::job::Job;
use forge_api::readable::{span, value};
use maud::html;
use serde_json::Value;

pub fn show(job: &Job, spec: &Value, document: &Value) -> Shown {
    let known = job.metadata.as_ref();
    let of = |field: &str| known.and_then(|known| known.get(field)).filter(|found| !found.is_null());
    let length = of("seconds").and_then(Value::as_f64).map(|seconds| span((seconds * 1000.0) as u64));
    let codec = of("codec").map(value).unwrap_or_default();
    let video = files::address(job, document, "output");
    // Browsers play neither lossless video nor `mkv`, and only some play H.265.
    let is_playable = matches!(document["container"].as_str(), Some("mp4" | "mov")) && codec != "ffv1";
    let copy = link(&format!("/jobs/new?from={}&playable=yes", job.id), "Encode a copy to watch");
    let figures = html! {
        @if let (Some(video), true) = (video, is_playable) {
            figure {
                video controls preload="metadata" src=(video) {}
            }
            @if codec == "libx265" {
                p class="muted" { "No picture? Not every browser plays H.265. " (copy) "." }
            }
        } @else {
            p class="muted" { "Browsers do not play this video. " (copy) ", or save the video." }
        }
    };
    // The metadata describe the source. The last filter that changes something says what became of it.
    let filters = spec["video"]["filters"].as_array().map(Vec::as_slice).unwrap_or_default();
    let filtered =
        |names: &[&str]| filters.iter().rev().find_map(|filter| names.iter().find_map(|name| filter.get(name)));
    let size = filtered(&["scale", "crop"]).or(of("resolution")).map(|size| format!("{} × {}", size[0], size[1]));
    let format = spec["video"]["args"].get("pix_fmt").filter(|format| format.is_string());
    let tracks: Vec<String> =
        document["audio"].as_array().into_iter().flatten().map(|track| value(&track["codec"])).collect();
    let rows = Properties::new()
        .add_if_some("Frames a second", of("fps").map(value))
        .add_if_some("Size", size)
        .add_if_some("Pixel format", format.or(filtered(&["format"])).or(of("pix_fmt")).map(value))
        .add("Audio", if tracks.is_empty() { "none".into() } else { tracks.join(", ") });
    let mut shown = files::show(job, document);
    shown.side.insert(0, ("Video", rows));
    let length = length.map_or_else(String::new, |length| format!("{length} of video, "));
    Shown { meaning: format!("{length}encoded with {codec}"), figures, ..shown }
}

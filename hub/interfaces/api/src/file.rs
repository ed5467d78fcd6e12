//! File names and media types: their safe form, their HTTP headers, and the names of a job's inputs and outputs.
//!
//! Names are not part of a spec or a result document, so they never affect a result.

use crate::text;
use forge_event::limits::NAME_BYTES_MAX;
use forge_spec::results::report::{OutputFile, Report};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The media type of a file whose format is unknown.
pub const OCTET_STREAM: &str = "application/octet-stream";
/// Media types by extension, for the formats that jobs read and write.
const MEDIA_TYPES: [(&str, &str); 13] = [
    ("avi", "video/x-msvideo"),
    ("csv", "text/csv"),
    ("json", "application/json"),
    ("mkv", "video/x-matroska"),
    ("mov", "video/quicktime"),
    ("mp4", "video/mp4"),
    ("mpg", "video/mpeg"),
    ("nc", "application/x-netcdf"),
    ("nc4", "application/x-netcdf"),
    ("npy", "application/x-npy"),
    ("ts", "video/mp2t"),
    ("txt", "text/plain"),
    ("webm", "video/webm"),
];
/// Maximum length of a file name's extension. If the part from the last dot on is longer, the name counts as having no
/// extension.
const EXTENSION_BYTES_MAX: usize = 16;
/// The characters that are escaped in a `filename*` parameter (RFC 8187).
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// A file that a job reads.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct InputFile {
    /// The field of the spec that refers to the file.
    #[schema(example = "members.0")]
    pub field: String,
    pub digest: String,
    /// The file's size. Null if the file has been deleted.
    pub bytes: Option<u64>,
    /// The file's name when the job was submitted; `null` if it was uploaded without one.
    #[schema(example = "sst_1998.nc")]
    pub name: Option<String>,
    #[schema(example = "application/x-netcdf")]
    pub media_type: String,
}

impl InputFile {
    /// Returns the file's name or, if it has none, its abbreviated digest.
    pub fn display_name(&self) -> String {
        self.name.clone().or_else(|| crate::readable::digest(&self.digest)).unwrap_or_default()
    }
}

/// Returns the name under which one of a report's files is saved, such as `eofs.npy` or `holiday.mp4`.
pub fn output_name(report: &Report, output: &OutputFile, inputs: &[InputFile]) -> String {
    let source_digest = report.named_after.map(|digest| digest.to_string());
    let source = inputs.iter().find(|input| Some(&input.digest) == source_digest.as_ref());
    let source_name = source.and_then(|input| sanitize(input.name.as_deref()?));
    let stem = source_name.as_deref().map_or(&*output.name, |name| split_extension(name).0);
    sanitize(&format!("{stem}.{}", output.extension)).unwrap_or_else(|| "output".into())
}

/// Splits a file name into its stem and its extension, including the dot. The extension is empty if there is none.
fn split_extension(name: &str) -> (&str, &str) {
    let dot = name.rfind('.').filter(|dot| *dot > 0 && name.len() - dot <= EXTENSION_BYTES_MAX);
    name.split_at(dot.unwrap_or(name.len()))
}

/// Makes a name safe to create on any file system and to print, or returns `None` if nothing is left of it.
///
/// The result is a single path component that is not hidden, not a device and not a command-line option.
///
/// # Examples
/// ```
/// use forge_api::file::sanitize;
///
/// assert_eq!(sanitize("../../.ssh/Föhn: day 1.nc").as_deref(), Some("Föhn_ day 1.nc"));
/// assert_eq!(sanitize(".."), None);
/// ```
pub fn sanitize(name: &str) -> Option<String> {
    let is_unsafe = |c: char| c.is_control() || text::is_control(c) || "<>:\"|?*".contains(c);
    let name = name.rsplit(['/', '\\']).next()?.replace(is_unsafe, "_");
    let name = name.trim_start_matches(['.', '-', ' ']).trim_end_matches(['.', ' ']);
    if name.is_empty() {
        return None;
    }

    let prefix = if is_windows_device(name) { "_" } else { "" };
    let (stem, extension) = split_extension(name);
    let stem_bytes_max = NAME_BYTES_MAX - prefix.len() - extension.len();
    let stem = &stem[..stem.floor_char_boundary(stem_bytes_max)];
    Some(format!("{prefix}{stem}{extension}"))
}

/// Returns whether Windows reserves the name for a device, which it does regardless of the extension.
fn is_windows_device(name: &str) -> bool {
    let base = name.split('.').next().unwrap_or_default().trim_end().to_ascii_lowercase();
    matches!(
        base.as_bytes(),
        b"con" | b"prn" | b"aux" | b"nul" | [b'c', b'o', b'm', b'0'..=b'9'] | [b'l', b'p', b't', b'0'..=b'9']
    )
}

/// Returns the media type to store with a file: the declared `Content-Type` or, failing that, that of its extension.
pub fn media_type(declared: Option<&str>, name: Option<&str>) -> Option<String> {
    // Declared types that are ignored. The first two are defaults of HTTP clients, which say nothing about the file.
    // The others are scripts and style sheets: blobs are served from the dashboard's origin, so its content security
    // policy would trust them.
    const IGNORED: [&str; 7] =
        [OCTET_STREAM, "x-www-form-urlencoded", "javascript", "ecmascript", "jscript", "livescript", "text/css"];
    if let Some(declared) = declared {
        let lower = declared.to_ascii_lowercase();
        if declared.len() <= NAME_BYTES_MAX
            && declared.contains('/')
            && declared.bytes().all(|byte| (b' '..=b'~').contains(&byte))
            && !IGNORED.iter().any(|ignored| lower.contains(ignored))
        {
            return Some(declared.into());
        }
    }

    let (_, extension) = split_extension(name?);
    let extension = extension.strip_prefix('.')?;
    let (_, media_type) = MEDIA_TYPES.iter().find(|(known, _)| known.eq_ignore_ascii_case(extension))?;
    Some(media_type.to_string())
}

/// Returns the `Content-Disposition` header (RFC 6266) of a file, in ASCII.
pub fn content_disposition(name: Option<&str>) -> String {
    let Some(name) = name.and_then(sanitize) else { return "attachment".into() };
    // `filename` gets an ASCII fallback, without `%`, which some browsers would decode. If that alters the name,
    // `filename*` carries the exact one.
    let plain = name.replace(|c: char| !c.is_ascii() || c == '%' || c == ';', "_");
    if plain == name {
        return format!("attachment; filename=\"{name}\"");
    }
    format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{}", utf8_percent_encode(&name, ESCAPED))
}

/// Returns the sanitized file name in a `Content-Disposition` header.
pub fn name_in(content_disposition: &str) -> Option<String> {
    // Split at the semicolons that are outside quotes.
    let mut is_quoted = false;
    let parameters = content_disposition.split(|c: char| {
        is_quoted ^= c == '"';
        c == ';' && !is_quoted
    });
    let parameters: Vec<(&str, &str)> = parameters.filter_map(|parameter| parameter.split_once('=')).collect();
    let parameter = |wanted: &str| {
        let found = parameters.iter().find(|(name, _)| name.trim().eq_ignore_ascii_case(wanted));
        found.map(|(_, value)| value.trim().trim_matches('"'))
    };
    // The extended form takes precedence. Its value is `CHARSET'LANGUAGE'NAME`, with a percent-encoded name.
    if let Some(extended) = parameter("filename*")
        && let Some(encoded) = extended.splitn(3, '\'').nth(2)
    {
        return sanitize(&percent_decode_str(encoded).decode_utf8_lossy());
    }
    sanitize(parameter("filename")?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::Digest;

    #[test]
    fn names_are_reduced_to_one_harmless_path_component() {
        for (name, safe) in [
            ("holiday.mp4", Some("holiday.mp4")),
            ("/etc/passwd", Some("passwd")),
            (r"C:\Users\me\a.npy", Some("a.npy")),
            ("C:a.npy", Some("C_a.npy")),
            (".bashrc", Some("bashrc")),
            ("--help.mov", Some("help.mov")),
            ("NUL.tar.gz", Some("_NUL.tar.gz")),
            ("com1", Some("_com1")),
            ("a\r\nset-cookie\u{1b}[2J\u{202e}\".csv. ", Some("a__set-cookie_[2J__.csv")),
            ("a/..", None),
            ("a/", None),
            ("", None),
        ] {
            assert_eq!(sanitize(name).as_deref(), safe, "{name:?}");
        }
    }

    #[test]
    fn long_name_keeps_its_extension() {
        assert_eq!(sanitize(&format!("{}.mp4", "é".repeat(200))), Some(format!("{}.mp4", "é".repeat(125))));
    }

    #[test]
    fn transcoded_video_is_named_after_its_source() {
        let mut report = Report { named_after: Some(Digest([1; 32])), ..Report::default() };
        let output = report.file("output", "Video", "mp4", (Digest([2; 32]), 9).into());
        for (source, expected) in
            [(Some("holiday.v2.MOV"), "holiday.v2.mp4"), (Some("../x"), "x.mp4"), (None, "output.mp4")]
        {
            let digest = Digest([1; 32]).to_string();
            let name = source.map(String::from);
            let input =
                InputFile { field: "input".into(), digest, bytes: Some(9), name, media_type: OCTET_STREAM.into() };
            assert_eq!(output_name(&report, &output, &[input]), expected);
        }
    }

    #[test]
    fn names_round_trip_through_the_header() {
        for name in ["eofs.npy", "Föhn 100%; it's 休暇.mov", "a=b.csv"] {
            let header = content_disposition(Some(name));
            assert!(header.is_ascii(), "{header}");
            assert_eq!(name_in(&header).as_deref(), Some(name), "{header}");
        }
        assert_eq!(name_in("attachment; FILENAME=plain.csv").as_deref(), Some("plain.csv"));
        assert_eq!(name_in("inline; filename=\"a;b.csv\"; size=3").as_deref(), Some("a;b.csv"));
        assert_eq!(name_in("attachment; filename*=UTF-8''..%2F..%2Fx%0A").as_deref(), Some("x_"));
        assert_eq!(name_in("attachment"), None);
    }

    #[test]
    fn declared_media_type_wins_unless_it_is_generic_or_executable() {
        let of = |declared| media_type(declared, Some("storms.CSV"));
        assert_eq!(of(Some("text/csv; charset=latin1")).as_deref(), Some("text/csv; charset=latin1"));
        for declared in [None, Some(OCTET_STREAM), Some("Text/JavaScript"), Some("csv")] {
            assert_eq!(of(declared).as_deref(), Some("text/csv"), "{declared:?}");
        }
        assert_eq!(media_type(None, Some("README")), None);
    }
}

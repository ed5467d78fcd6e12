//! The paths of inputs and outputs, which must stay inside the folder that they are joined to.

use alloc::string::String;
use alloc::vec::Vec;

/// Maximum length of a path.
pub const PATH_BYTES_MAX: usize = 1024;
/// Maximum length of one component, as on most file systems.
const COMPONENT_BYTES_MAX: usize = 255;

/// Checks that a path is relative and normalized, and can be created inside any folder.
///
/// # Errors
/// What is wrong, as a predicate such as "is absolute".
pub fn check_path(path: &str) -> Result<(), &'static str> {
    let components = || path.split('/');
    if path.is_empty() {
        Err("is empty")
    } else if path.len() > PATH_BYTES_MAX {
        Err("is longer than 1,024 bytes")
    } else if path.starts_with('/') {
        Err("is absolute")
    } else if path.contains(|c: char| c.is_control() || c == '\\') {
        Err("contains a control character or a backslash")
    } else if components().any(|name| name == "..") {
        Err("contains `..`")
    } else if components().any(|name| matches!(name, "" | ".")) {
        Err("has an empty or `.` component")
    } else if components().any(|name| name.len() > COMPONENT_BYTES_MAX) {
        Err("has a component longer than 255 bytes")
    } else {
        Ok(())
    }
}

/// Returns the path that a link at `path` points to, which is empty for the root, or `None` if it may be outside the
/// tree.
///
/// `..` is accepted only at the start of a target. After a name, which may be another link, it could lead anywhere.
///
/// # Examples
/// ```
/// use forge_tasks::command::resolve_link;
///
/// assert_eq!(resolve_link("run/best/model", "../step100/").as_deref(), Some("run/step100"));
/// for target in ["/etc", "../../..", "up/..", ""] {
///     assert_eq!(resolve_link("run/best/model", target), None);
/// }
/// ```
pub fn resolve_link(path: &str, target: &str) -> Option<String> {
    if target.is_empty() || target.starts_with('/') || target.len() > PATH_BYTES_MAX {
        return None;
    }
    let mut resolved: Vec<&str> = path.split('/').collect();
    // The target is relative to the link's folder, so drop the link's own name.
    resolved.pop();
    let mut names = target.split('/').filter(|name| !matches!(*name, "" | ".")).peekable();
    while names.next_if_eq(&"..").is_some() {
        resolved.pop()?;
    }
    resolved.extend(names);
    Some(resolved.join("/")).filter(|path| path.is_empty() || check_path(path).is_ok())
}

/// Returns two files that cannot both exist: they have the same path, or the first is a folder of the second.
///
/// `files` must be sorted by `path`.
pub fn collision<T>(files: &[T], path: impl Fn(&T) -> &str) -> Option<(&T, &T)> {
    for [file, next] in files.array_windows() {
        if path(file) == path(next) {
            return Some((file, next));
        }
    }
    for file in files {
        if let Some(inner) = below(files, path(file), &path).first() {
            return Some((file, inner));
        }
    }
    None
}

/// Returns the files inside a folder, at any depth. `files` must be sorted by `path`.
pub(super) fn below<'f, T>(files: &'f [T], folder: &str, path: impl Fn(&T) -> &str) -> &'f [T] {
    let prefix = alloc::format!("{folder}/");
    let rest = &files[files.partition_point(|file| path(file) < prefix.as_str())..];
    &rest[..rest.partition_point(|file| path(file).starts_with(prefix.as_str()))]
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::String;

    #[test]
    fn only_paths_that_stay_inside_are_accepted() {
        for path in ["a", ".hidden", "a b/..c/d..", "-rf", "Föhn/1.nc"] {
            assert_eq!(check_path(path), Ok(()), "{path}");
        }
        for path in ["", "/a", "..", "a/../b", "./a", "a//b", "a/", "a\0", "a\nb", r"..\a", &"x".repeat(256)] {
            assert!(check_path(path).is_err(), "{path:?}");
        }
    }

    #[test]
    fn file_collides_with_a_folder_that_does_not_follow_it_directly() {
        let paths = ["a", "a.txt", "a/b"].map(String::from);
        assert_eq!(collision(&paths, String::as_str), Some((&paths[0], &paths[2])));
        assert_eq!(collision(&paths[1..], String::as_str), None);
    }
}

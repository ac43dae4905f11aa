//! Glob matching for file paths: `*`, `?`, `[a-c]`, `{a,b}`, and `**` for zero or more directories.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use globset::{GlobBuilder, GlobMatcher};

use super::dir_cache::DirCache;

/// Maximum directory depth that `**` descends to.
const MAX_DEPTH: usize = 100;

/// A compiled glob pattern: one list of path segments per brace alternative.
#[derive(Clone, Debug)]
pub(crate) struct GlobPattern(Vec<Vec<Segment>>);

#[derive(Clone, Debug)]
enum Segment {
    Literal(String),
    Wildcard(GlobMatcher),
    Recursive,
}

impl GlobPattern {
    pub(crate) fn new(pattern: &str) -> Result<Self, String> {
        let parse = |alternative: &String| {
            alternative.split('/').filter(|segment| !segment.is_empty()).map(parse_segment).collect()
        };
        expand_braces(pattern).iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the matching files, sorted. Directories never match.
    pub(crate) fn find_files(&self, is_absolute: bool, dir_cache: &mut DirCache) -> Vec<PathBuf> {
        self.find_along(is_absolute, &[], dir_cache)
    }

    /// Returns the matching files at or below `prefix`, without listing its ancestors.
    pub(crate) fn find_files_under(&self, prefix: &Path, dir_cache: &mut DirCache) -> Vec<PathBuf> {
        self.find_along(prefix.is_absolute(), &names(prefix), dir_cache)
    }

    /// Returns `true` if the pattern matches `path`, whether or not that exists.
    pub(crate) fn matches(&self, path: &Path) -> bool {
        let names = names(path);
        self.0.iter().any(|segments| matches_names(segments, &names))
    }

    /// Returns the matching files whose paths start with the components in `prefix`.
    fn find_along(&self, is_absolute: bool, prefix: &[&OsStr], dir_cache: &mut DirCache) -> Vec<PathBuf> {
        let root = Path::new(if is_absolute { "/" } else { "" });
        let mut found = vec![];
        for segments in &self.0 {
            walk(root, segments, 0, prefix, dir_cache, &mut found);
        }
        found.sort();
        found.dedup();
        found
    }
}

fn names(path: &Path) -> Vec<&OsStr> {
    let is_name = |part: &Component<'_>| !matches!(part, Component::RootDir | Component::CurDir);
    path.components().filter(is_name).map(Component::as_os_str).collect()
}

fn matches_names(segments: &[Segment], names: &[&OsStr]) -> bool {
    let (Some((segment, rest)), Some((name, below))) = (segments.split_first(), names.split_first()) else {
        return segments.is_empty() && names.is_empty();
    };
    match segment {
        Segment::Literal(literal) if literal == "." => matches_names(rest, names),
        Segment::Literal(literal) => *name == literal.as_str() && matches_names(rest, below),
        Segment::Wildcard(glob) => glob.is_match(Path::new(name)) && matches_names(rest, below),
        Segment::Recursive => rest.is_empty() || matches_names(rest, names) || matches_names(segments, below),
    }
}

fn parse_segment(pattern: &str) -> Result<Segment, String> {
    if pattern == "**" {
        return Ok(Segment::Recursive);
    }
    if !pattern.contains(['*', '?', '[', '\\']) {
        return Ok(Segment::Literal(pattern.into()));
    }
    compile_glob(pattern).map(Segment::Wildcard)
}

fn compile_glob(pattern: &str) -> Result<GlobMatcher, String> {
    let glob = GlobBuilder::new(pattern).literal_separator(true).build().map_err(|e| e.to_string())?;
    Ok(glob.compile_matcher())
}

/// Expands braces, including nested ones: `a{b,c}` becomes `ab` and `ac`.
fn expand_braces(pattern: &str) -> Vec<String> {
    let Some(open) = pattern.find('{') else { return vec![pattern.into()] };
    let mut depth = 0;
    let mut delimiters = vec![open];
    for (index, byte) in pattern.bytes().enumerate().skip(open) {
        match byte {
            b'{' => depth += 1,
            b',' if depth == 1 => delimiters.push(index),
            b'}' if depth == 1 => {
                delimiters.push(index);
                let choices = delimiters.windows(2).map(|pair| &pattern[pair[0] + 1..pair[1]]);
                let expanded =
                    choices.map(|choice| format!("{}{choice}{}", &pattern[..open], &pattern[index + 1..]));
                return expanded.flat_map(|pattern| expand_braces(&pattern)).collect();
            }
            b'}' => depth -= 1,
            _ => {}
        }
    }
    vec![pattern.into()]
}

/// Collects the files below `dir` that match `segments`.
///
/// `prefix_names` restricts the search to one subtree: while any remain, only the entry with the first name
/// is visited and `dir` is not listed. `depth` counts the directories that `**` has descended into.
fn walk(
    dir: &Path,
    segments: &[Segment],
    depth: usize,
    prefix_names: &[&OsStr],
    dir_cache: &mut DirCache,
    found: &mut Vec<PathBuf>,
) {
    let Some((segment, rest)) = segments.split_first() else { return };
    let (next, remaining_names) =
        prefix_names.split_first().map_or((None, prefix_names), |(next, below)| (Some(*next), below));
    if let Segment::Literal(name) = segment
        && !rest.is_empty()
    {
        // `prefix_names` contains no `.` components, so `.` consumes none of them.
        let remaining_names = if name == "." { prefix_names } else { remaining_names };
        let path = dir.join(name);
        if name != "." && next.is_some_and(|next| next != name.as_str()) {
            return;
        }
        if fs::symlink_metadata(&path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            // List the parent so that it gets watched and the creation of `path` is detected.
            dir_cache.list(or_current_dir(dir));
            return;
        }
        return walk(&path, rest, depth, remaining_names, dir_cache, found);
    }
    let entries = match next {
        Some(name) => {
            let metadata = fs::symlink_metadata(dir.join(name));
            Arc::new(metadata.iter().map(|metadata| (name.to_owned(), metadata.file_type())).collect())
        }
        // The parent of a literal file name is listed too, so that it gets watched for the file's creation.
        None => dir_cache.list(or_current_dir(dir)),
    };
    let is_match = |name: &OsStr| match segment {
        Segment::Literal(_) => false,
        Segment::Wildcard(glob) => glob.is_match(Path::new(name)),
        Segment::Recursive => true,
    };
    if let Segment::Literal(name) = segment
        && next.is_none_or(|next| next == name.as_str())
    {
        let path = dir.join(name);
        if path.is_file() {
            found.push(path);
        } else if path.is_symlink() {
            dir_cache.add_dangling_link(path);
        }
    }
    // `**` also matches zero directories.
    if matches!(segment, Segment::Recursive) {
        walk(dir, rest, depth, prefix_names, dir_cache, found);
    }
    for (name, file_type) in entries.iter().filter(|(name, _)| is_match(name)) {
        let path = dir.join(name);
        match segment {
            // `**` does not follow symlinks, which could form a cycle.
            Segment::Recursive if file_type.is_dir() && depth < MAX_DEPTH => {
                walk(&path, segments, depth + 1, remaining_names, dir_cache, found);
            }
            Segment::Recursive if !rest.is_empty() => {}
            _ if !rest.is_empty() => walk(&path, rest, depth, remaining_names, dir_cache, found),
            _ if file_type.is_file() || file_type.is_symlink() && path.is_file() => found.push(path),
            _ if file_type.is_symlink() && !path.exists() => dir_cache.add_dangling_link(path),
            _ => {}
        }
    }
}

/// Returns `.` for the empty path, which `read_dir` does not accept.
pub(super) fn or_current_dir(dir: &Path) -> &Path {
    if dir.as_os_str().is_empty() { Path::new(".") } else { dir }
}

/// A glob pattern for paths to exclude.
#[derive(Clone, Debug)]
pub(crate) struct ExcludePattern(Vec<GlobMatcher>);

impl ExcludePattern {
    pub(crate) fn new(pattern: &str) -> Result<Self, String> {
        expand_braces(pattern).iter().map(|glob| compile_glob(glob)).collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn matches(&self, path: &Path) -> bool {
        self.0.iter().any(|glob| glob.is_match(path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_files_at_any_depth() {
        let dir = tempfile::tempdir().unwrap();
        const NAMES: [&str; 5] = ["app1.log", "x/app2.log", "x/y/z/app3.log", "x/app10.log", "other.txt"];
        for name in NAMES {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        fs::create_dir(dir.path().join("app4.log")).unwrap();
        let find = |pattern: &str| -> Vec<String> {
            let glob = GlobPattern::new(&format!("{}/{pattern}", dir.path().display())).unwrap();
            let files = glob.find_files(true, &mut DirCache::default());
            for path in NAMES.map(|name| dir.path().join(name)) {
                assert_eq!(glob.matches(&path), files.contains(&path), "{pattern} {path:?}");
            }
            files.iter().map(|path| path.strip_prefix(dir.path()).unwrap().display().to_string()).collect()
        };
        assert_eq!(find("**/app?.log"), ["app1.log", "x/app2.log", "x/y/z/app3.log"]);
        assert_eq!(find("x/**"), ["x/app10.log", "x/app2.log", "x/y/z/app3.log"]);
        assert_eq!(find("*.log"), ["app1.log"]);
        assert_eq!(find("{other,x/app2}.{txt,log}"), ["other.txt", "x/app2.log"]);
        assert_eq!(find("x/app[0-9][0-9].log"), ["x/app10.log"]);
        let count_under = |prefix: &str| -> usize {
            let glob = GlobPattern::new(&format!("{}/**/app?.log", dir.path().display())).unwrap();
            let mut dir_cache = DirCache::default();
            let found = glob.find_files_under(&dir.path().join(prefix), &mut dir_cache);
            assert!(found.iter().all(|path| path.starts_with(dir.path().join(prefix))));
            assert!(dir_cache.visited_dirs().all(|path| path.starts_with(dir.path().join(prefix))));
            found.len()
        };
        assert_eq!(["", "x", "x/y", "x/app2.log", "other.txt", "none"].map(count_under), [3, 2, 1, 1, 0, 0]);
        assert!(ExcludePattern::new("/a/*-skip.log").unwrap().matches(Path::new("/a/b-skip.log")));
        assert!(!ExcludePattern::new("/a/*.log").unwrap().matches(Path::new("/a/b/c.log")));
    }
}

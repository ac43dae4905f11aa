//! Glob matching for file paths: `*`, `?`, `[a-c]`, `{a,b}`, and `**` for zero or more directories.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use globset::{GlobBuilder, GlobMatcher};

use super::dir_cache::{DirCache, DirEntry};

/// Maximum directory depth that `**` descends to.
const MAX_DEPTH: usize = 100;

/// A compiled glob pattern: one list of parts per brace alternative.
#[derive(Clone, Debug)]
pub(crate) struct GlobPattern(Vec<Vec<Part>>);

#[derive(Clone, Debug)]
enum Part {
    Literal(String),
    Wildcard(GlobMatcher),
    Recursive,
}

/// Returns the files that match a glob pattern, sorted. An invalid pattern matches none.
pub fn find_files(pattern: &str) -> Vec<PathBuf> {
    let Ok(glob) = GlobPattern::new(pattern) else { return vec![] };
    glob.find_files(Path::new(pattern).is_absolute(), &mut DirCache::default())
}

impl GlobPattern {
    pub(crate) fn new(pattern: &str) -> Result<Self, globset::Error> {
        let mut alternatives = vec![];
        for alternative in expand_braces(pattern) {
            let parts = alternative.split('/').filter(|part| !part.is_empty());
            alternatives.push(parts.map(parse_part).collect::<Result<_, _>>()?);
        }
        Ok(Self(alternatives))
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
        self.0.iter().any(|parts| matches_names(parts, &names))
    }

    /// Returns the matching files whose paths start with the components in `prefix`.
    fn find_along(&self, is_absolute: bool, prefix: &[&OsStr], dir_cache: &mut DirCache) -> Vec<PathBuf> {
        let root = Path::new(if is_absolute { "/" } else { "" });
        let mut walker = Walker { dir_cache, found: vec![] };
        for parts in &self.0 {
            walker.walk(root, parts, 0, prefix);
        }

        let mut found = walker.found;
        found.sort();
        found.dedup();
        found
    }
}

fn names(path: &Path) -> Vec<&OsStr> {
    path.components()
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir))
        .map(Component::as_os_str)
        .collect()
}

fn matches_names(parts: &[Part], names: &[&OsStr]) -> bool {
    let Some((part, rest)) = parts.split_first() else { return names.is_empty() };
    let Some((name, below)) = names.split_first() else { return false };

    match part {
        Part::Literal(literal) if literal == "." => matches_names(rest, names),
        Part::Literal(literal) => *name == literal.as_str() && matches_names(rest, below),
        Part::Wildcard(glob) => glob.is_match(Path::new(name)) && matches_names(rest, below),
        Part::Recursive => rest.is_empty() || matches_names(rest, names) || matches_names(parts, below),
    }
}

fn parse_part(pattern: &str) -> Result<Part, globset::Error> {
    if pattern == "**" {
        return Ok(Part::Recursive);
    }
    if !pattern.contains(['*', '?', '[', '\\']) {
        return Ok(Part::Literal(pattern.into()));
    }
    compile_glob(pattern).map(Part::Wildcard)
}

fn compile_glob(pattern: &str) -> Result<GlobMatcher, globset::Error> {
    let glob = GlobBuilder::new(pattern).literal_separator(true).build()?;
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

/// One traversal of the file system.
struct Walker<'a> {
    dir_cache: &'a mut DirCache,
    found: Vec<PathBuf>,
}

impl Walker<'_> {
    /// Collects the files below `dir` that match `parts`.
    ///
    /// `prefix` restricts the search to one subtree: while any of its names remain, only the entry with the
    /// first one is visited and `dir` is not listed. `depth` counts the directories that `**` has descended
    /// into.
    fn walk(&mut self, dir: &Path, parts: &[Part], depth: usize, prefix: &[&OsStr]) {
        let Some((part, rest)) = parts.split_first() else { return };
        let prefix_below = prefix.get(1..).unwrap_or_default();

        match part {
            Part::Literal(name) if rest.is_empty() => self.visit_literal_file(dir, name, prefix),
            // `prefix` contains no `.` components, so `.` consumes none of them.
            Part::Literal(name) if name == "." => self.enter_literal_dir(dir, name, rest, depth, prefix),
            Part::Literal(name) => {
                if prefix.first().is_none_or(|next| *next == name.as_str()) {
                    self.enter_literal_dir(dir, name, rest, depth, prefix_below);
                }
            }
            Part::Wildcard(glob) => {
                let entries = self.list(dir, prefix);
                for entry in entries.iter().filter(|entry| glob.is_match(Path::new(&entry.name))) {
                    if rest.is_empty() {
                        self.visit_entry(dir, entry);
                    } else {
                        self.walk(&dir.join(&entry.name), rest, depth, prefix_below);
                    }
                }
            }
            Part::Recursive => {
                let entries = self.list(dir, prefix);
                // `**` also matches zero directories.
                self.walk(dir, rest, depth, prefix);

                for entry in entries.iter() {
                    // `**` does not follow symlinks, which could form a cycle.
                    if entry.file_type.is_dir() && depth < MAX_DEPTH {
                        self.walk(&dir.join(&entry.name), parts, depth + 1, prefix_below);
                    } else if rest.is_empty() {
                        self.visit_entry(dir, entry);
                    }
                }
            }
        }
    }

    fn enter_literal_dir(&mut self, dir: &Path, name: &str, rest: &[Part], depth: usize, prefix: &[&OsStr]) {
        let path = dir.join(name);
        if fs::symlink_metadata(&path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            // List the parent so that it gets watched and the creation of `path` is detected.
            self.dir_cache.list(or_current_dir(dir));
        } else {
            self.walk(&path, rest, depth, prefix);
        }
    }

    fn visit_literal_file(&mut self, dir: &Path, name: &str, prefix: &[&OsStr]) {
        if prefix.is_empty() {
            // List the parent so that it gets watched for the file's creation.
            self.dir_cache.list(or_current_dir(dir));
        } else if prefix[0] != name {
            return;
        }

        let path = dir.join(name);
        if self.is_file(&path) {
            self.found.push(path);
        } else if path.is_symlink() {
            self.dir_cache.add_dangling_link(path);
        }
    }

    /// Collects an entry that matches the whole pattern, if it leads to a file.
    fn visit_entry(&mut self, dir: &Path, entry: &DirEntry) {
        let path = dir.join(&entry.name);
        let is_symlink = entry.file_type.is_symlink();
        if entry.file_type.is_file() || (is_symlink && self.is_file(&path)) {
            self.found.push(path);
        } else if is_symlink && !path.exists() {
            self.dir_cache.add_dangling_link(path);
        }
    }

    fn is_file(&mut self, path: &Path) -> bool {
        let metadata =
            fs::metadata(path).inspect_err(|error| self.dir_cache.add_unreadable(path, error.kind()));
        metadata.is_ok_and(|metadata| metadata.is_file())
    }

    /// Returns the entries of `dir` that `prefix` allows.
    fn list(&mut self, dir: &Path, prefix: &[&OsStr]) -> Arc<Vec<DirEntry>> {
        let Some(&name) = prefix.first() else { return self.dir_cache.search(or_current_dir(dir)) };
        match fs::symlink_metadata(dir.join(name)) {
            Ok(metadata) => {
                Arc::new(vec![DirEntry { name: name.to_owned(), file_type: metadata.file_type() }])
            }
            Err(_) => Arc::default(),
        }
    }
}

/// Returns `.` for the empty path, which `read_dir` does not accept.
pub(super) fn or_current_dir(dir: &Path) -> &Path {
    if dir.is_empty() { Path::new(".") } else { dir }
}

/// A glob pattern for paths to exclude.
#[derive(Clone, Debug)]
pub(crate) struct ExcludePattern(Vec<GlobMatcher>);

impl ExcludePattern {
    pub(crate) fn new(pattern: &str) -> Result<Self, globset::Error> {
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

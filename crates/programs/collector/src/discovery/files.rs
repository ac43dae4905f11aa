//! File-based service discovery (`file_sd_configs`).

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_config::yaml;
use skald_runtime::blocking;
use skald_scraper::{TargetGroup, find_files};

use super::groups::GroupSink;
use crate::config::FileDiscovery;

const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Upper bound on `refresh_interval`: files are polled at least this often.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Polls YAML or JSON files that contain target groups.
pub(super) struct FileDiscoverer {
    configs: Vec<FileDiscovery>,
    /// The content and the last valid target groups of each file.
    cache: Vec<CachedFile>,
    /// The patterns that matched no readable file at the last refresh.
    unmatched: Vec<String>,
}

#[derive(Clone, PartialEq)]
struct CachedFile {
    name: String,
    content: String,
    groups: Vec<Arc<TargetGroup>>,
}

impl FileDiscoverer {
    pub(super) fn new(configs: Vec<FileDiscovery>) -> Self {
        Self { configs, cache: vec![], unmatched: vec![] }
    }

    /// Polls the files until the future is dropped.
    pub(super) async fn run(mut self, sink: GroupSink) {
        let intervals = self.configs.iter().map(|config| config.refresh_interval.0);
        let interval = intervals.min().unwrap_or(MAX_REFRESH_INTERVAL);
        let interval = interval.clamp(MIN_REFRESH_INTERVAL, MAX_REFRESH_INTERVAL);

        loop {
            let refreshed = blocking(move || {
                let changed = self.refresh();
                (self, changed)
            });
            let Ok((discoverer, changed)) = refreshed.await else { return };
            self = discoverer;

            if changed {
                sink.update(self.groups());
            }
            tokio::time::sleep(interval).await;
        }
    }

    fn groups(&self) -> Vec<Arc<TargetGroup>> {
        self.cache.iter().flat_map(|file| file.groups.clone()).collect()
    }

    /// Rereads the files. Returns `true` if any file was added, changed or removed.
    fn refresh(&mut self) -> bool {
        let mut current = vec![];
        let reported = std::mem::take(&mut self.unmatched);
        for pattern in self.configs.iter().flat_map(|config| &config.files) {
            let files: Vec<_> = find_files(pattern).iter().filter_map(|path| self.load(path)).collect();
            if files.is_empty() {
                if !reported.contains(pattern) {
                    tracing::warn!(pattern, "no readable file matches a pattern of file_sd_configs yet");
                }
                self.unmatched.push(pattern.clone());
            }
            current.extend(files);
        }

        let changed = current != self.cache;
        self.cache = current;
        changed
    }

    /// Reads a file, and parses it if it has changed. Returns `None` if it is unreadable.
    fn load(&self, path: &Path) -> Option<CachedFile> {
        let name = path.to_string_lossy().into_owned();
        let content = fs::read_to_string(path).ok()?;
        let previous = self.cache.iter().find(|cached| cached.name == name);
        if let Some(previous) = previous
            && previous.content == content
        {
            return Some(previous.clone());
        }

        let groups = match parse_groups(&content) {
            Ok(groups) => {
                groups.into_iter().map(|group| Arc::new(with_filepath_label(group, &name))).collect()
            }
            Err(error) => {
                tracing::error!(file = name, %error, "invalid target file, keeping its previous targets");
                previous.map_or_default(|cached| cached.groups.clone())
            }
        };
        Some(CachedFile { name, content, groups })
    }
}

fn parse_groups(content: &str) -> Result<Vec<TargetGroup>> {
    let groups: Option<_> = yaml::from_str(content)?;
    // An empty file is probably being rewritten, which must not remove its targets.
    groups.context("file is empty")
}

fn with_filepath_label(mut group: TargetGroup, file: &str) -> TargetGroup {
    group.labels.insert("__meta_filepath".into(), file.to_owned());
    group
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_file_changes_and_keeps_last_valid_groups() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.json");
        let mut discoverer = FileDiscoverer::new(vec![FileDiscovery {
            files: vec![format!("{}/*.json", dir.path().display())],
            ..FileDiscovery::default()
        }]);
        let mut write_and_refresh = |content: &str| {
            fs::write(&file, content).unwrap();
            (discoverer.refresh(), discoverer.groups().len())
        };
        let one_group = r#"[{"targets": ["x"], "labels": {"__path__": "/a"}}]"#;
        // A new file, an unchanged one, an invalid one and an empty one. Each result is whether the file
        // changed, and the number of groups.
        let results = [one_group, one_group, "[{", "[]"].map(&mut write_and_refresh);
        assert_eq!(results, [(true, 1), (false, 1), (true, 1), (true, 0)]);
    }
}

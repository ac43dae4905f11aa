//! The generation of an ingester, by which other members tell it from its predecessors.

use std::path::Path;

use skald_model::Timestamp;

const FILE_NAME: &str = "generation";

/// Returns a generation above all earlier ones that used the WAL in `directory`, and records it there.
///
/// It is `now` unless the clock was set back, so that it also grows if the directory is lost.
pub(super) fn next(directory: &Path, now: Timestamp) -> u64 {
    let path = directory.join(FILE_NAME);
    let previous = std::fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<u64>().ok());
    let generation = now.unsigned_abs().max(previous.unwrap_or(0).saturating_add(1));

    // A full disk must not keep the ingester from starting, because only its flushes free space.
    if let Err(error) = skald_runtime::replace_file(&path, format!("{generation}\n").as_bytes()) {
        tracing::warn!(path = %path.display(), %error, "failed to record the member generation");
    }
    generation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_when_the_clock_is_set_back() {
        let directory = tempfile::tempdir().unwrap();
        let generations = [500, 100, 100, 900].map(|now| next(directory.path(), now));
        assert_eq!(generations, [500, 501, 502, 900]);
    }
}

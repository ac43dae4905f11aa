//! Day indexes are derived data: a corrupt one changes no result and is rebuilt, and none outlives deleted entries.

use skald_model::time::MINUTE;

use super::*;

/// Keeps the slices of a small day apart, so that it has enough blocks for an index.
const SEPARATE_SLICES: &str = "--set=compactor.min_block_bytes=0";
/// The word in the lines of each block.
const WORDS: [&str; 4] = ["Apricot", "Blueberry", "Cherry", "Durian"];
const LINES_PER_BLOCK: usize = 20;

/// Builds a day of four blocks. Returns the file of the index that covers them.
fn build_indexed_day(data: &Path) -> PathBuf {
    let server = Server::start(data, &[NO_COMPACTION]);
    for (slice, word) in (0..).zip(WORDS) {
        let lines: Vec<_> = (0..LINES_PER_BLOCK).map(|n| format!("{word} {n}")).collect();
        server.push_lines_at(word, start_of_day(3) + slice * 120 * MINUTE, &lines);
    }
    server.flush();
    server.terminate();

    let server = start_compacting(data, &[SEPARATE_SLICES]);
    wait_until("the index", || indexes_serve_counts(&server, WORDS.len() * LINES_PER_BLOCK));
    server.terminate();

    let mut indexes = index_files(data);
    assert_eq!(indexes.len(), 1);
    indexes.remove(0)
}

fn index_files(data: &Path) -> Vec<PathBuf> {
    walk(&data.join("tables/_skald/days"))
}

/// Asserts the number of all lines, and of those with one word. Returns `true` if indexes served both.
fn indexes_serve_counts(server: &Server, lines: usize) -> bool {
    let mut is_served = true;
    for (filter, expected) in [("", lines), (r#"|= "Cherry""#, LINES_PER_BLOCK)] {
        let query = url_encode(&format!("sum(count_over_time({ALL_STREAMS} {filter} [7d]))"));
        let (status, body) = server.get(&format!("/loki/api/v1/query?explain=true&query={query}"));
        assert_eq!(status, 200, "{body}");

        let response: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(response["data"]["result"][0]["value"][1], expected.to_string(), "{filter}");
        is_served &= body.contains("day_index");
    }
    is_served
}

#[test]
fn corrupt_index_changes_no_result_and_is_rebuilt() {
    let original = tempfile::tempdir().unwrap();
    let index = build_indexed_day(original.path());
    let intact = fs::read(&index).unwrap();
    let header_bytes: usize =
        path_str(&index.with_extension("")).rsplit('-').next().unwrap().parse().unwrap();

    let removed = None;
    let truncated = Some(intact[..intact.len() - 1].to_vec());
    let zeroed_header = Some([&vec![0; header_bytes], &intact[header_bytes..]].concat());
    let zeroed_sections = Some([&intact[..header_bytes], &vec![0; intact.len() - header_bytes]].concat());

    for content in [removed, truncated, zeroed_header, zeroed_sections] {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(original.path(), dir.path());
        let victim = dir.path().join(index.strip_prefix(original.path()).unwrap());
        match content {
            Some(content) => write_file(&victim, &content),
            None => fs::remove_file(&victim).unwrap(),
        }
        assert_succeeds(dir.path(), &["table", "check", "--rows"]);

        let server = start_compacting(dir.path(), &[SEPARATE_SLICES]);
        wait_until("a new index", || {
            indexes_serve_counts(&server, WORDS.len() * LINES_PER_BLOCK) && !victim.exists()
        });
    }
}

#[test]
fn index_with_deleted_terms_is_erased_with_their_block() {
    let dir = tempfile::tempdir().unwrap();
    let index = build_indexed_day(dir.path());
    let remaining_lines = (WORDS.len() - 1) * LINES_PER_BLOCK;

    let server = start_compacting(dir.path(), &[SEPARATE_SLICES, FAST_DELETES]);
    server.request_delete(r#"{app="Apricot"}"#);
    assert!(!server.get("/loki/api/v1/label/app/values?since=168h").1.contains("Apricot"));
    indexes_serve_counts(&server, remaining_lines);
    server.wait_for_body("/loki/api/v1/delete", "processed");
    server.terminate();

    backdate(dir.path());
    let server = start_compacting(dir.path(), &[SEPARATE_SLICES]);
    wait_until("an index of the other blocks", || {
        indexes_serve_counts(&server, remaining_lines) && !index.exists()
    });
}

//! Rotations, copies and look-alikes.

use std::os::unix::fs::symlink;

use super::*;

/// Runs a scenario on an active file, on a parked one, without descriptors or events, and across a restart.
fn in_every_state(pattern: &str, text: &str, scenario: impl Fn(&mut Site)) {
    for state in ["active", "parked", "polled", "stopped"] {
        println!("state: {state}");
        let mut site = Site::new(pattern);
        (site.has_events, site.max_descriptors) = if state == "polled" { (false, 0) } else { (true, 100) };
        site.append("a.log", text);
        assert_eq!(site.lines(if state == "parked" { 15 } else { 1 }).len(), text.lines().count());
        if state == "stopped" {
            site.stop();
        }
        scenario(&mut site);
        site.stop();
        site.expect(&[]);
    }
}

#[test]
fn finishes_renamed_file_under_original_name() {
    for (pattern, name) in [("*.log", "a.2024-01-01.log"), ("a.log", "anything"), ("*.log", "a.log.1")] {
        in_every_state(pattern, "1\n", |site| {
            site.append("a.log", "2\n");
            site.rename("a.log", name);
            site.append("a.log", "3\n");
            let entries = site.entries(2);
            assert_eq!(entries.iter().map(|entry| &entry.line).collect::<Vec<_>>(), ["2", "3"]);
            assert!(entries.iter().all(|entry| entry.labels.contains("/a.log\"")));
            site.append(name, "late\n");
            site.expect(&["late"]);
        });
    }
}

#[test]
fn does_not_reread_file_that_is_compressed_slowly() {
    in_every_state("*", &banner(), |site| {
        site.append("a.log", "unread\n");
        site.rename("a.log", "a.1.log");
        let compressed = gzip(&site.read("a.1.log"));
        site.write("a.1.log.gz", &compressed[..compressed.len() - 20]);
        site.expect(&["unread"]);
        site.write("a.1.log.gz", compressed);
        site.remove("a.1.log");
        site.expect(&[]);
    });
}

#[test]
fn finishes_file_that_logback_has_rotated_to_zip() {
    /// The lines `line 0` to `line 4999`.
    const ARCHIVE: &[u8] = include_bytes!("../../../../../core/formats/src/compression/testdata/java.zip");
    let lines: Vec<_> = (0..5000).map(|number| format!("line {number}")).collect();
    let (read, unread) = lines.split_at(4998);

    let mut site = Site::new("*");
    site.append("a.log", &(read.join("\n") + "\n"));
    assert_eq!(site.lines(30).len(), read.len());
    site.stop();

    site.remove("a.log");
    site.write("a.1.log.zip", ARCHIVE);
    site.append("a.log", "new\n");
    assert_eq!(site.lines(30), [&unread[0], &unread[1], "new"]);
}

#[test]
fn waits_for_the_end_of_a_zip_archive() {
    const ARCHIVE: &[u8] = include_bytes!("../../../../../core/formats/src/compression/testdata/java.zip");
    let mut site = Site::new("*");
    site.write("a.zip", &ARCHIVE[..ARCHIVE.len() / 2]);
    site.expect(&[]);
    site.write("a.zip", ARCHIVE);
    assert_eq!(site.lines(30).len(), 5000);
}

#[test]
fn reads_compressed_file_beside_unrelated_namesake() {
    for text in ["new\n", ""] {
        let mut site = Site::new("*");
        site.write("a.log.gz", gzip(b"old\n"));
        site.append("a.log", text);
        site.expect(&text.lines().chain(["old"]).collect::<Vec<_>>());
    }
}

#[test]
fn reads_missed_generations_in_order() {
    for names in [["a.log.3", "a.log.2", "a.log.1"], ["a.log.20240101", "a.log.20240102", "a.log.20240103"]] {
        in_every_state("*.log", "1\n", |site| {
            for (name, line) in names.into_iter().zip(["2\n", "3\n", "4\n"]) {
                site.append("a.log", line);
                site.rename("a.log", name);
                if line != "4\n" {
                    site.compress(name);
                }
            }
            site.append("a.log", "5\n");
            assert_eq!(site.lines(3), ["2", "3", "4", "5"]);
        });
    }
}

#[test]
fn reads_generation_of_file_that_was_empty_until_the_downtime() {
    let rotations: [fn(&Site); 3] = [
        |site| site.rename("a.log", "a.log.1"),
        |site| site.copy_truncate("a.log", "a.log.1"),
        |site| {
            site.rename("a.log", "a.log.1");
            site.append("a.log", "");
            site.compress("a.log.1");
        },
    ];
    for rotate in rotations {
        let mut site = Site::new("*.log");
        site.append("a.log.2", "old\n");
        site.append("a.log", "");
        site.expect(&[]);
        site.stop();

        site.append("a.log", "1\n");
        rotate(&site);
        site.append("a.log", "2\n");
        File::open(site.path("")).unwrap().set_modified(site.mtime.get()).unwrap();
        assert_eq!(site.lines(3), ["1", "2"]);
    }
}

#[test]
fn skips_numbered_sibling_of_file_that_is_filled_while_the_collector_runs() {
    let mut site = Site::new("*.log");
    site.append("a.log", "");
    site.expect(&[]);
    site.append("a.log.1", "rank 1\n");
    site.append("a.log", "rank 0\n");
    File::open(site.path("")).unwrap().set_modified(site.mtime.get()).unwrap();
    site.expect(&["rank 0"]);
}

#[test]
fn reads_open_file_whose_directory_cannot_be_searched() {
    let mut site = Site::new("logs/*.log");
    site.append("logs/a.log", "1\n");
    site.expect(&["1"]);

    // A loop of links is an error for root too, unlike a missing permission.
    site.rename("logs", "moved");
    std::os::unix::fs::symlink("logs", site.path("logs")).unwrap();
    site.expect(&[]);
    site.append("moved/a.log", "2\n");
    site.expect(&["2"]);
}

#[test]
fn skips_old_excluded_and_unrelated_siblings() {
    let mut site = Site::new("a.log");
    site.targets[0].push(("__path_exclude__", "*.1".into()));
    site.append("a.log.9", "old\n");
    site.append("a.log", "1\n");
    site.expect(&["1"]);
    site.rename("a.log", "a.log.2");
    for name in ["a.log.1", "a.log.rank1", "a.log-1"].iter() {
        site.append(name, "1\nnever\n");
    }
    site.append("a.log", "2\n");
    site.expect(&["2"]);
}

/// The process in between saves its state and exits before it scans.
#[test]
fn reads_generation_of_path_that_appeared_during_downtime() {
    let mut site = Site::new("*.log");
    site.start();
    site.kill();
    site.append("0.log.20240101-120000", "1\n");
    site.append("0.log.20230101-120000", "before the first run\n");
    set_modified(&site.path("0.log.20230101-120000"), 1);
    File::open(site.path("")).unwrap().set_modified(site.mtime.get()).unwrap();
    site.append("0.log", "2\n");
    site.start();
    site.stop();
    assert_eq!(site.lines(1), ["1", "2"]);
}

#[test]
fn follows_copytruncate() {
    in_every_state("*.log", "1\n", |site| {
        site.append("a.log", "2\n");
        site.copy_truncate("a.log", "a.log.1");
        site.expect(&["2"]);
        // The file is empty now, so no fingerprint exposes the next rotation.
        site.append("a.log", "3\n");
        site.rename("a.log.1", "a.log.2");
        site.copy_truncate("a.log", "a.log.1");
        site.append("a.log", "4, which is longer than what was there before\n");
        assert_eq!(site.lines(2), ["3", "4, which is longer than what was there before"]);
    });
}

#[test]
fn follows_rotations_in_crowded_directory() {
    let mut site = Site::with_log("*.log", "1\n");
    (0..=crate::files::siblings::MAX_UNCROWDED_ENTRIES).for_each(|name| site.append(&name.to_string(), ""));
    site.stop();
    site.append("a.log", "2\n");
    site.rename("a.log", "unrelated");
    site.append("a.log", "3\n");
    site.expect(&["2", "3"]);
    site.append("a.log", "4\n");
    site.copy_truncate("a.log", "a.log.1");
    site.expect(&["4"]);
}

#[test]
fn holds_selected_copy_until_truncation() {
    for name in ["a.1.log", "archive/saved.log"] {
        in_every_state("**/*.log", "1\n", |site| {
            site.copy("a.log", name);
            assert!(site.lines(3).is_empty());
            site.write("a.log", "2\n");
            site.expect(&["2"]);
        });
    }
}

#[test]
fn recognizes_copy_that_lacks_last_lines() {
    in_every_state("*.log", "1\n", |site| {
        site.copy("a.log", "a.1.log");
        site.append("a.log", "not copied\n");
        assert_eq!(site.lines(2), ["not copied"]);
        site.write("a.log", "2\n");
        site.expect(&["2"]);
    });
}

#[test]
fn continues_in_replaced_file() {
    in_every_state("*.log", "1\n", |site| {
        site.replace("a.log");
        site.append("a.log", "2\n");
        site.expect(&["2"]);
    });
}

#[test]
fn reads_rerun_with_same_banner_from_start() {
    for is_deleted in [false, true] {
        in_every_state("*.log", &(banner() + "run 1\n"), |site| {
            if is_deleted {
                site.remove("a.log");
            }
            let text = banner() + "run 2\n";
            site.write("a.log", &text);
            site.expect(&text.lines().collect::<Vec<_>>());
        });
    }
}

#[test]
fn reads_rerun_that_differs_only_in_the_middle() {
    for (is_deleted, end) in [(false, ""), (false, "more\n"), (true, ""), (true, "more\n")] {
        in_every_state("*.log", &[banner(), banner()].join("seed=1\n"), |site| {
            if is_deleted {
                site.remove("a.log");
            }
            let text = [banner(), banner()].join("seed=2\n") + end;
            site.write("a.log", &text);
            site.expect(&text.lines().collect::<Vec<_>>());
        });
    }
}

#[test]
fn reads_identical_rerun_in_new_inode_unless_it_appears_during_downtime() {
    let mut site = Site::with_log("*.log", "crash\n");
    let rewrite = |site: &Site| {
        site.copy("a.log", "../next");
        site.rename("../next", "a.log");
    };
    for _ in 0..2 {
        rewrite(&site);
        site.expect(&["crash"]);
    }
    site.stop();
    rewrite(&site);
    site.expect(&[]);
}

#[test]
fn reads_identical_rerun_after_observed_truncation() {
    in_every_state("*.log", "crash\n", |site| {
        for _ in 0..2 {
            site.write("a.log", "");
            assert!(site.lines(2).is_empty());
            site.append("a.log", "crash\n");
            site.expect(&["crash"]);
        }
    });
}

#[test]
fn does_not_hold_rerun_that_starts_like_another_file() {
    let mut site = Site::with_log("*.log", "crash\n");
    site.append("b.log", "crash\n");
    assert_eq!(site.lines(7), ["crash"]);
    for _ in 0..2 {
        site.write("a.log", "");
        assert!(site.lines(2).is_empty());
        site.append("a.log", "crash\n");
        assert_eq!(site.lines(2), ["crash"]);
    }
}

#[test]
fn ignores_touch() {
    in_every_state("*.log", &banner(), |site| {
        site.append("a.log", "");
        site.expect(&[]);
    });
}

#[test]
fn sends_identical_files_separately() {
    in_every_state("**/*.log*", "done\n", |site| {
        for name in ["a.log.rank1", "a.log.2", "rerun/a.log"].iter() {
            site.append(name, "done\n");
        }
        site.expect(&["done"; 3]);
        site.remove("a.log");
        site.expect(&[]);
        for name in ["a.log", "next.log"].iter() {
            site.append(name, "done\n");
        }
        site.expect(&["done"; 2]);
    });
}

#[test]
fn reads_linked_file_once() {
    in_every_state("*.log", "1\n", |site| {
        fs::hard_link(site.path("a.log"), site.path("hard.log")).unwrap();
        symlink("a.log", site.path("soft.log")).unwrap();
        site.append("a.log", "2\n");
        site.expect(&["2"]);
        site.remove("a.log");
        site.append("hard.log", "3\n");
        site.expect(&["3"]);
    });
}

#[test]
fn follows_rotation_behind_symlink() {
    let mut site = Site::new("*.log");
    site.append("real/0.log", "1\n");
    symlink(site.path("real/0.log"), site.path("a.log")).unwrap();
    site.expect(&["1"]);
    site.stop();
    for (name, line) in [("real/0.log.2", "2\n"), ("real/0.log.1", "3\n")] {
        site.append("real/0.log", line);
        site.rename("real/0.log", name);
    }
    site.append("real/0.log", "4\n");
    assert_eq!(site.lines(2), ["2", "3", "4"]);
}

#[test]
fn follows_moved_directory_and_finds_its_successor() {
    for (pattern, moved) in [("run/*.log", "run.bak"), ("*/*.log", "done")] {
        for is_restart in [false, true] {
            let mut site = Site::new(pattern);
            site.append("run/a.log", "1\n");
            site.expect(&["1"]);
            if is_restart {
                site.stop();
            }
            site.append("run/a.log", "2\n");
            site.rename("run", moved);
            site.expect(&["2"]);
            site.append("run/a.log", "3\n");
            site.expect(&["3"]);
        }
    }
}

#[test]
fn keeps_deleted_files_open_during_outage() {
    let mut site = Site::with_log("*.log", "1\n");
    site.fill_feed();
    for line in ["2\n", "3\n"] {
        site.append("a.log", line);
        site.run(1, Network::Down);
        site.remove("a.log");
        site.run(30, Network::Down);
    }
    assert!(site.source().files_at_risk.load(Ordering::Relaxed));
    assert_eq!(site.short_lines(), ["2", "3"]);
    assert!(!site.source().files_at_risk.load(Ordering::Relaxed));
    assert_eq!(site.source().registry.snapshot().files.len(), 1);
}

#[test]
fn resends_from_copy_with_same_timestamps() {
    let mut site = Site::new("*.log");
    site.append("a.log", "1\n2\n");
    site.run(1, Network::Unacknowledged);
    site.kill();
    site.append("a.log", "3\n");
    site.copy_truncate("a.log", "a.log.1");
    site.compress("a.log.1");
    site.expect(&["1", "2", "3"]);
}

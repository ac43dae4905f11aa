//! Unterminated lines, long lines, holes and compressed files.

use std::os::unix::fs::FileExt as _;

use super::*;

#[test]
fn waits_for_end_of_line_despite_clock_jump() {
    let mut site = Site::with_log("*.log", "one\n");
    site.append("a.log", "ha");
    assert!(site.lines(30).is_empty());
    site.now += 60 * MINUTE;
    assert!(site.lines(1).is_empty());
    site.append("a.log", "lf\n\n");
    assert_eq!(site.lines(1), ["half", ""]);
}

#[test]
fn removes_byte_order_mark_and_crlf_in_each_encoding() {
    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for encode in encodings {
        let mut site = Site::new("*.log");
        site.write("a.log", encode("\u{feff}one\r\nzwölf\r\n"));
        assert_eq!(site.lines(10), ["one", "zwölf"]);

        site.stop();
        site.write_to(site.open("a.log", OpenOptions::new().append(true)), &encode("a\rb\r\n"));
        assert_eq!(site.lines(10), ["a\rb"]);
    }
}

#[test]
fn sends_quiet_line_and_its_rest_once() {
    for (rest, expected) in [(" lost\n", &["device", " lost"][..]), ("\r\nnext\n", &["device", "next"])] {
        let mut site = Site::new("*.log");
        site.append("a.log", "device");
        site.run(50, Network::Unacknowledged);
        site.kill();
        site.append("a.log", rest);
        assert_eq!(site.lines(1), expected);
    }
}

#[test]
fn sends_unterminated_line_of_finished_file_soon() {
    let endings: [fn(&Site); 3] =
        [|site| site.rename("a.log", "a.1.log"), |site| site.remove("a.log"), |site| site.write("a.log", "")];
    for end in endings {
        let mut site = Site::with_log("*.log", "one\n");
        site.append("a.log", "fatal");
        assert!(site.lines(1).is_empty());
        end(&site);
        assert_eq!(site.lines(5), ["fatal"]);
    }
}

#[test]
fn sends_unterminated_line_of_old_file_soon_unless_it_is_a_record() {
    let mut site = Site::new("*.log");
    for (name, text) in [("a.log", "fatal"), ("b.log", "{\"log\":\"half")] {
        site.append(name, text);
        set_modified(&site.path(name), 1);
    }
    assert_eq!(site.lines(5), ["fatal"]);
}

#[test]
fn shows_running_progress_bar_and_repeats_its_cuts() {
    let mut site = Site::new("*.log");
    for percent in 0..25 {
        site.append("a.log", &format!("\r{percent}%"));
        site.run(1, Network::Unacknowledged);
    }
    assert_eq!(site.stored.len(), 2);
    site.kill();
    site.append("a.log", " failed\n");
    let lines = site.lines(1);
    assert_eq!((lines.len(), lines.concat() + "\n"), (3, String::from_utf8(site.read("a.log")).unwrap()));
}

#[test]
fn cuts_oversized_line_reproducibly() {
    let mut site = Site::new("*.log");
    let line = "é word".repeat(300_000);
    site.append("a.log", &line);
    site.run(1, Network::Unacknowledged);
    site.kill();
    site.append("a.log", "\n");
    assert!(site.lines(1).concat() == line);
}

#[test]
fn timestamps_increase_across_chunks_and_clock_rollback() {
    let mut site = Site::new("*.log");
    let text: String = (0..600).map(|number| format!("{number:01000}\n")).collect();
    site.append("a.log", &text);
    site.run(1, Network::Healthy);
    site.now -= MINUTE;
    site.append("a.log", "last\n");
    assert!(site.lines(1).join("\n") == text + "last");
}

#[test]
fn skips_holes_of_any_size() {
    for offset in [4, 300_000, 1 << 33] {
        let mut site = Site::with_log("*.log", "old\n");
        site.copy_truncate("a.log", "a.log.1");
        site.open("a.log", OpenOptions::new().write(true)).write_all_at(b"new\n", offset).unwrap();
        site.run(10, Network::Unacknowledged);
        site.kill();
        site.append("a.log", &format!("cut{}end\n", "\0".repeat(300_000)));
        assert_eq!(site.lines(10), ["new", "cut", "end"]);
    }
}

#[test]
fn waits_for_hole_to_be_filled() {
    for (rest, wait, expected) in
        [("\nthree\n", 3, &["one", "two", "three"][..]), ("\0\0\0", 100, &["one", "two"])]
    {
        let mut site = Site::new("*.log");
        site.append("a.log", &format!("one\n\0\0\0{rest}"));
        site.run(wait, Network::Healthy);
        site.open("a.log", OpenOptions::new().write(true)).write_all_at(b"two\n", 4).unwrap();
        assert_eq!(site.lines(3), expected);
    }
}

fn decompressing_site() -> Site {
    let mut site = Site::new("*.gz");
    site.config.decompression = Some(serde_json::from_str(r#"{"enabled": true, "format": "gz"}"#).unwrap());
    site
}

#[test]
fn decompression_keeps_equal_lines_and_waits_for_incomplete_file() {
    let mut site = decompressing_site();
    let compressed = gzip(b"same\r\nsame\nsame");
    site.write("a.gz", &compressed[..compressed.len() - 8]);
    site.run(2, Network::Unacknowledged);
    site.kill();
    site.write("a.gz", compressed);
    assert_eq!(site.lines(1), ["same"; 3]);
    site.stop();
    assert!(fs::read_to_string(site.positions_path()).unwrap().ends_with(": \"3\"\n"));
    site.step(Network::Healthy);
    assert!(site.source().tracker.table.files().all(|file| file.descriptor_path().is_none()));
}

#[test]
fn decompression_resumes_at_promtails_line_count() {
    let mut site = decompressing_site();
    site.write("a.gz", gzip(b"one\ntwo\nthree\n"));
    fs::write(site.positions_path(), format!("positions:\n  {}: \"2\"\n", site.path("a.gz").display()))
        .unwrap();
    site.expect(&["three"]);
}

#[test]
fn shutdown_leaves_partial_cri_line_to_next_run() {
    let mut site = Site::new("*.log");
    site.pipeline_stages = skald_config::yaml::from_str("[cri: {}]").unwrap();
    site.append("0.log", "2026-01-01T00:00:00Z stderr P bar-\n2026-01-01T00:00:00Z stdout F other\n");
    assert_eq!(site.lines(2), ["other"]);
    site.collector.as_mut().unwrap().1.finish(site.now);
    assert_eq!(site.lines(1), [""; 0]);
    site.stop();
    site.append("0.log", "2026-01-01T00:00:01Z stderr F done\n");
    site.expect(&["bar-done"]);
}

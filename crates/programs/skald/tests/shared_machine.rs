//! What other users, proxies and other servers must not get to see.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use skald_harness::process::{Process, TIMEOUT};
use skald_harness::server::Client;

use crate::support::{assert_contains, list_files, skald};

const DEAD_PROXY: &str = "http://127.0.0.1:1";

/// Starts `skald view` on a file in `dir`, with its store in `dir/tmp`, and returns it with its link.
fn view(dir: &Path, no_proxy: &str) -> (Process, url::Url) {
    std::fs::write(dir.join("a.log"), "unpublished\n").unwrap();
    let mut command = skald(&["view", "a.log"]);
    command
        .current_dir(dir)
        .env("TMPDIR", dir.join("tmp"))
        .env("http_proxy", DEAD_PROXY)
        .env("no_proxy", no_proxy);

    let mut process = Process::spawn(&mut command, &dir.join(format!("log{}", no_proxy.len()))).unwrap();
    let find = |process: &Process| process.log().split_once("logs at ")?.1.split_once('\n')?.0.parse().ok();
    let link = process.wait_for("the link", TIMEOUT, find).unwrap();
    (process, link)
}

#[test]
fn view_needs_its_token_and_bypasses_the_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, link) = view(dir.path(), "");
    let client = Client::new(link.origin().ascii_serialization());
    let send = |method, path: &str, headers: &[(&str, &str)]| {
        client.request(method, path, headers, None::<&str>).unwrap()
    };

    for (method, path) in
        [("GET", "/"), ("GET", "/metrics?token="), ("GET", "/loki/api/v1/labels"), ("POST", "/flush")]
    {
        assert_eq!(send(method, path, &[("Authorization", "Bearer 0")]).status, 403, "{path}");
    }

    let page = send("GET", &format!("/?{}", link.query().unwrap()), &[]);
    let cookie = page.headers["set-cookie"].to_str().unwrap().split(';').next().unwrap();
    assert_eq!(send("POST", "/flush", &[("Cookie", cookie)]).status, 204);
    let files = list_files(&dir.path().join("tmp"));
    let (block, _) = files.iter().find(|(path, _)| path.ends_with(".parquet")).unwrap();
    assert_eq!(std::fs::metadata(block).unwrap().permissions().mode() & 0o077, 0);
}

#[test]
fn view_removes_the_store_of_a_killed_one_but_not_of_a_running_one() {
    let dir = tempfile::tempdir().unwrap();
    let _running = view(dir.path(), "");
    let (mut killed, _) = view(dir.path(), "*");
    killed.signal(skald_harness::process::Signal::KILL).unwrap();
    killed.wait(TIMEOUT).unwrap();

    let _next = view(dir.path(), "example.com");
    assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 2);
}

#[test]
fn configured_headers_follow_no_redirect_to_another_server() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("--addr=http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            write!(
                stream,
                "HTTP/1.1 307 Moved\r\nlocation: http://localhost:1/\r\ncontent-length: 0\r\n\r\n"
            )
            .unwrap();
        }
    });

    for (flag, expected) in
        [("--header=X-Api-Key: k", "refusing to send"), ("--tenant=a", "failed to connect")]
    {
        let output = skald(&["labels", &address, "--retries=0", flag]).output().unwrap();
        assert_contains(&String::from_utf8_lossy(&output.stderr), &[expected]);
    }
}

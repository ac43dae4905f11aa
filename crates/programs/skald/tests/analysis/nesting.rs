//! Commands that start other commands under `skald push --exec`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::support::{Server, poll_until, skald};

#[test]
fn a_script_and_the_command_inside_it_are_one_incident() {
    let (_dir, server) = Server::start_temp(&["--set=ruler.run_monitor_interval=100ms"]);
    let address = format!("--addr=http://{}", server.address());
    let push = ["push", &address, "--label=job_id=7", "--exec"];
    let words = [&push[..], &[env!("CARGO_BIN_EXE_skald")], &push, &["sh", "-c", "exit 3"]].concat();
    assert_eq!(skald(&words).output().unwrap().status.code(), Some(3));

    // The failure of a later command is recorded after theirs.
    skald(&[&push[..], &["sh", "-c", "sleep 1; exit 4"]].concat()).output().unwrap();
    let failures =
        || server.export_lines(&[("query", r#"{__event__="run"} |= `"incident"`"#), ("since", "1h")]);
    poll_until(|| failures().concat().contains("exited with code 4"), || failures().concat());
    let incident = |line: &String| serde_json::from_str::<Value>(line).unwrap()["incident"].to_string();
    assert_eq!(BTreeSet::from_iter(failures().iter().map(incident)).len(), 2, "{:?}", failures());
}

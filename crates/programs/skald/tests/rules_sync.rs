//! Which namespaces `skald rules sync` touches.

use std::collections::BTreeMap;

use crate::support::{Server, run};

const GROUP: &str = "{name: g, rules: [{record: r, expr: 'vector(1)'}]}";

#[derive(Debug, PartialEq)]
enum Outcome {
    Synced(Vec<String>),
    Refused(Vec<String>),
}

/// Syncs a file to a server with the namespaces `a`, `b` and `notifications`, and returns the namespaces that it has then.
fn sync(content: &str, flags: &[&str]) -> Outcome {
    let (dir, server) = Server::start_temp(&[]);
    for namespace in ["a", "b", "notifications"] {
        let (status, body) =
            server.post(&format!("/loki/api/v1/rules/{namespace}"), "application/yaml", GROUP);
        assert_eq!(status, 202, "{body}");
    }

    let file = dir.path().join("a.yaml");
    std::fs::write(&file, content).unwrap();
    let address = format!("--addr=http://{}", server.address());
    let output = run(&[&["rules", "sync", &address, file.to_str().unwrap()], flags].concat());

    let stored: BTreeMap<String, serde_json::Value> =
        skald_config::yaml::from_str(&server.get("/loki/api/v1/rules").1).unwrap();
    let namespaces = stored.into_keys().collect();
    if output.status.success() { Outcome::Synced(namespaces) } else { Outcome::Refused(namespaces) }
}

fn names(text: &str) -> Vec<String> {
    text.split(' ').map(str::to_owned).collect()
}

#[test]
fn touches_only_the_namespaces_that_the_files_name() {
    let other = format!("{{namespace: c, groups: [{GROUP}]}}");
    assert_eq!(sync(&other, &[]), Outcome::Synced(names("a b c notifications")));
    assert_eq!(sync("", &[]), Outcome::Synced(names("a b notifications")));
    assert_eq!(
        sync("{namespace: b, groups: []}", &["--keep-others"]),
        Outcome::Synced(names("a notifications"))
    );
}

#[test]
fn deletes_the_other_namespaces_on_request_but_never_all() {
    let file = format!("groups: [{GROUP}]");
    assert_eq!(sync(&file, &["--delete-others"]), Outcome::Synced(names("a notifications")));
    assert_eq!(sync("", &["--delete-others"]), Outcome::Refused(names("a b notifications")));
}

//! A read-only stand-in for the Kubernetes API, in which the chart finds an installed release.
//!
//! Without a cluster, Helm's `lookup` returns nothing, so the chart's handling of upgrades could not be tested.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use serde_json::{Value, json};

/// The kinds that Helm must find, by API version. Each one's resource is its lowercase name with an `s`.
const KINDS: [(&str, &[&str]); 5] = [
    ("v1", &["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service", "ServiceAccount"]),
    ("apps/v1", &["DaemonSet", "Deployment", "StatefulSet"]),
    ("batch/v1", &["Job"]),
    ("policy/v1", &["PodDisruptionBudget"]),
    ("rbac.authorization.k8s.io/v1", &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"]),
];

/// Serves `objects` on loopback while `client` runs, which gets the URL.
pub(super) fn serve<T>(objects: &[Value], client: impl FnOnce(&str) -> Result<T>) -> Result<T> {
    let listener = TcpListener::bind("127.0.0.1:0").context("failed to listen for Helm")?;
    let address = listener.local_addr()?;
    let is_done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        scope.spawn(|| {
            for connection in listener.incoming().take_while(|_| !is_done.load(Ordering::SeqCst)) {
                if let Err(error) = connection.and_then(|connection| answer(&connection, objects)) {
                    println!("deploy-check: failed to answer Helm: {error}");
                }
            }
        });

        let result = client(&format!("http://{address}"));
        is_done.store(true, Ordering::SeqCst);
        TcpStream::connect(address).context("failed to stop the stand-in for Kubernetes")?;
        result
    })
}

fn answer(mut connection: &TcpStream, objects: &[Value]) -> std::io::Result<()> {
    let head =
        BufReader::new(connection).lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<Result<Vec<_>, _>>()?;
    let path = head.first().and_then(|request| request.split([' ', '?']).nth(1)).unwrap_or_default();

    let found = get(path, objects);
    let status = if found.is_some() { "200 OK" } else { "404 Not Found" };
    let body = found.unwrap_or_default();
    write!(
        connection,
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}"
    )
}

fn get(path: &str, objects: &[Value]) -> Option<Value> {
    match path {
        "/version" => Some(json!({ "gitVersion": format!("v{}.0", super::kubernetes::OLDEST_VERSION) })),
        "/api" => Some(json!({ "versions": ["v1"] })),
        "/apis" => {
            Some(json!({ "groups": Vec::from_iter(KINDS.iter().filter_map(|(version, _)| group(version))) }))
        }
        _ => resources(path).or_else(|| objects.iter().find(|object| is_at(object, path)).cloned()),
    }
}

fn group(api_version: &str) -> Option<Value> {
    let (name, version) = api_version.split_once('/')?;
    Some(json!({ "name": name, "versions": [{ "groupVersion": api_version, "version": version }] }))
}

/// Returns the discovery document at `path`, if that is the path of an API version.
fn resources(path: &str) -> Option<Value> {
    let wanted = path.splitn(3, '/').last()?;
    let (api_version, kinds) = KINDS.iter().find(|(api_version, _)| *api_version == wanted)?;
    let describe = |kind: &&str| json!({ "kind": kind, "name": resource_name(kind), "namespaced": true });
    Some(json!({ "groupVersion": api_version, "resources": Vec::from_iter(kinds.iter().map(describe)) }))
}

fn is_at(object: &Value, path: &str) -> bool {
    let resource = resource_name(object["kind"].as_str().unwrap_or_default());
    path.ends_with(&format!("/{resource}/{}", object["metadata"]["name"].as_str().unwrap_or_default()))
}

fn resource_name(kind: &str) -> String {
    kind.to_lowercase() + "s"
}

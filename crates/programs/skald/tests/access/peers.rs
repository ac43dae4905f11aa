//! Gossip and gRPC do not bypass authentication.

use skald_cluster::PeerTokens;
use skald_model::{Kind, TenantId};
use skald_rpc::Ingester as _;
use skald_rpc::grpc::{ClientConfig, Connection, IngesterClient};
use skald_runtime::grpc::MessageLimits;

use super::users_yaml;
use crate::support::{Server, assert_contains, run};

const READER: [(&str, &str); 1] = [("reader", "tenants: [a], permissions: [read]")];

#[test]
fn refuses_open_gossip_and_grpc_unless_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let users = dir.path().join("users.yaml");
    std::fs::write(&users, users_yaml(&READER)).unwrap();
    let auth = format!("--set=auth.file={}", users.display());
    let data = format!("--data={}", dir.path().join("data").display());
    let serve = |arguments: &[&str]| {
        let output = run(&[&["serve", "--listen=127.0.0.1:0", &data], arguments].concat());
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let verify = "--verify-config";
    let key = dir.path().join("gossip.key");
    std::fs::write(&key, "the key of this cluster").unwrap();
    let key = format!("--set=memberlist.gossip_key_file={}", key.display());
    for exposure in ["--set=memberlist.join_members=127.0.0.1:1", "--target=write", "--target=querier"] {
        for last in [verify, "--set=server.grpc_listen_port=0"] {
            let (is_success, error) = serve(&[&auth, exposure, last]);
            assert!(!is_success, "{exposure} {last}");
            assert_contains(&error, &["memberlist.gossip_key_file", "auth.cluster_open"]);
        }
        assert!(serve(&[exposure, verify]).0, "{exposure}");
        for fix in ["--set=auth.cluster_open=true", &key] {
            assert!(serve(&[&auth, exposure, fix, verify]).0, "{exposure} {fix}");
        }
    }
    assert!(serve(&[&auth, "--target=compactor", verify]).0);
}

#[test]
fn verify_config_refuses_key_file_without_key() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("gossip.key");
    let setting = format!("--set=memberlist.gossip_key_file={}", file.display());
    for (keys, is_valid) in [("\n", false), ("the key of a stranger", true)] {
        std::fs::write(&file, keys).unwrap();
        let output = run(&["serve", "--verify-config", &setting]);
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!((output.status.success(), error.contains("no key")), (is_valid, !is_valid), "{error}");
    }
}

#[test]
fn single_binary_opens_neither_port() {
    let (_dir, server) = Server::with_accounts(&READER, &[]);
    let log = server.log();
    assert!(!log.contains("protocol=grpc") && !log.contains("started gossip"), "{log}");
}

#[test]
fn grpc_accepts_only_callers_with_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let key_file = |name: &str, keys: &str| {
        std::fs::write(dir.path().join(name), keys).unwrap();
        dir.path().join(name)
    };
    let old = "the key of yesterday";
    let new = "the key of today....";
    let other = "the key of a stranger";
    let keys = key_file("server", &format!("{new}\n{old}"));
    let mut server = Server::start(
        &dir.path().join("data"),
        &[
            "--target=ingester",
            "--set=server.grpc_listen_port=0",
            "--set=memberlist.bind_port=0",
            "--set=memberlist.node_name=one",
            "--set=ingester.lifecycler.join_after=0s",
            &format!("--set=memberlist.gossip_key_file={}", keys.display()),
        ],
    );
    let address = server.wait_for_log("protocol=grpc").split("address=").nth(1).unwrap().to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for (key, is_accepted) in [(None, false), (Some(other), false), (Some(old), true), (Some(new), true)] {
        let tokens = key.map_or_default(|key| PeerTokens::load(&key_file("client", key)).unwrap());
        let result = runtime.block_on(async {
            let connection =
                Connection::new(&address, &ClientConfig::default(), MessageLimits::default(), None).unwrap();
            let client = IngesterClient::new(connection.with_token(tokens.own()), "one", "");
            client.flush(Some(TenantId::new("a").unwrap())).await
        });
        assert_eq!(result.is_ok(), is_accepted, "{key:?}: {result:?}");
        if let Err(error) = result {
            // A client must retry a push that failed because of a misconfigured member.
            assert_eq!(error.kind, Kind::Unavailable);
            assert_contains(&error.message, &["memberlist.gossip_key_file"]);
        }
    }
}

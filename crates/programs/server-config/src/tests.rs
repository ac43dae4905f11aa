//! Tests that real Loki configurations (in `tests/fixtures`) load, and that invalid settings produce helpful
//! errors.

mod loki_files;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use skald_storage::reader::BucketReadConfig;

use super::*;

pub(crate) fn load_yaml(text: &str) -> Result<LoadedConfig> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("skald.yaml");
    std::fs::write(&file, text).unwrap();
    Config::load(&Sources { files: vec![file], ..Sources::default() })
}

fn load_fixture(name: &str) -> LoadedConfig {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name);
    Config::load(&Sources { files: vec![file], ..Sources::default() }).unwrap()
}

fn load_environment(variables: &[(&str, &str)]) -> Result<Config> {
    let environment = variables.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
    Config::load(&Sources { environment, ..Sources::default() }).map(|l| l.config)
}

pub(crate) fn flag(name: &str, value: &str) -> Flag {
    Flag { name: name.into(), key: None, value: value.into() }
}

fn names(ignored: &[IgnoredSetting]) -> Vec<&str> {
    ignored.iter().map(|ignored| ignored.name.as_str()).collect()
}

#[track_caller]
pub(crate) fn check_error(text: &str, fragments: &[&str]) {
    let error = load_yaml(text).unwrap_err().to_string();
    for fragment in fragments {
        assert!(error.contains(fragment), "expected {fragment:?} in {error:?}");
    }
}

#[test]
fn errors_name_the_file_and_the_line() {
    for setting in [
        "server:\n  log_levle: info",
        "server:\n  http_listen_port: many",
        "server:\n  log_level: [",
        "server: {}\nserver: {}",
        "ingester:\n  flush_interval: 0s",
        "limits_config:\n  max_line_size: huge",
        "common:\n  path_prefix: ${DATA:-hunter2}",
        "common:\n  storage: hunter2",
        "common:\n  path_prefix: !hunter2",
    ] {
        let error = load_yaml(&format!("target: all\n{setting}")).unwrap_err().to_string();
        assert!(error.contains("skald.yaml: line 3: ") && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn refuses_store_that_would_not_be_the_intended_bucket() {
    let s3 = |settings: &str| format!("common: {{storage: {{s3: {{{settings}}}}}}}");
    check_error(&s3("endpoint: 'minio:9000'"), &["s3.bucketnames is not set"]);
    check_error(&s3("s3: 'http://key:secret@minio:9000'"), &["s3.bucketnames is not set"]);
    check_error(&s3("s3: 's3://us-east-1/logs/loki'"), &["move the path to common.storage.prefix"]);
    check_error(&s3("bucketnames: b, endpoint: b.s3.eu-west-1.amazonaws.com"), &["must not name the bucket"]);
    load_yaml("common: {storage: {type: filesystem, s3: {endpoint: 'minio:9000'}}}").unwrap();
}

#[test]
fn warns_about_retention_that_is_not_enabled() {
    let overrides = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&overrides, "overrides: {a: {retention_period: 7d}}").unwrap();
    for setting in [
        "limits_config: {retention_period: 30d}",
        "limits_config: {retention_bytes: 1GB}",
        "limits_config: {retention_stream: [{selector: '{a=\"b\"}', period: 2d}]}",
        "audit: {retention_period: 30d}",
        &format!("runtime_config: {{file: {}}}", overrides.path().display()),
    ] {
        let [warning] = &load_yaml(setting).unwrap().warnings[..] else { panic!("{setting}") };
        assert!(warning.contains("set compactor.retention_enabled"), "{warning}");
        assert!(
            load_yaml(&format!("{setting}\ncompactor: {{retention_enabled: true}}"))
                .unwrap()
                .warnings
                .is_empty()
        );
    }
}

#[test]
fn variable_with_single_underscores_applies_or_gets_a_warning() {
    let environment = [
        ("SKALD_SERVER_HTTP_LISTEN_PORT", "3200"),
        ("SKALD_LOG_LEVEL", "debug"),
        ("SKALD_MEMBERLIST_PORT", "udp://10.0.0.1:7946"),
        ("SKALD_MEMBERLIST_SERVICE_PORT", "7946"),
        ("SKALD_ADDR", "http://localhost"),
    ];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let loaded = Config::load(&Sources { environment, ..Sources::default() }).unwrap();
    assert_eq!(loaded.config.server.http_listen_port, 3200);
    assert_eq!(
        loaded.warnings,
        ["environment variable SKALD_LOG_LEVEL has no effect; did you mean SKALD_SERVER__LOG_LEVEL?"]
    );
}

#[test]
fn metrics_open_is_a_boolean_or_auto() {
    use skald_auth::MetricsOpen::{Always, Auto, Never};
    for (text, expected) in [("auto", Auto), ("true", Always), ("false", Never), ("no", Never)] {
        let config = load_yaml(&format!("auth: {{metrics_open: {text}}}")).unwrap().config;
        assert_eq!(config.auth.metrics_open, expected);
    }
}

#[test]
fn rejects_brackets_around_a_list_in_a_flag() {
    let load = |value: &str| {
        let key = "server.http_allowed_hosts";
        let flags = vec![Flag { key: Some(key.into()), ..flag(key, value) }];
        Config::load(&Sources { flags, ..Sources::default() })
    };
    for value in ["[a]", " [a, b]", "[]", "[[::1]]"] {
        assert!(load(value).unwrap_err().to_string().contains("without brackets"), "{value}");
    }
    assert_eq!(load("[::1], a").unwrap().config.server.http_allowed_hosts, ["[::1]", "a"]);
}

#[test]
fn loads_loki_example() {
    let LoadedConfig { config, ignored, .. } = load_fixture("single-binary-filesystem.yaml");
    assert_eq!(config.common.storage.location(), "/tmp/loki/chunks/skald");
    assert_eq!(config.ingester.wal.dir, PathBuf::from("/tmp/loki/wal"));
    assert_eq!(config.server.log_level, "debug");
    assert_eq!(config.querier.clone().into_config(&config.query_range).results_cache_bytes, 100 << 20);
    assert_eq!(config.server.http_listen_address, "0.0.0.0");
    let report = IgnoredSummary::new(&ignored);
    assert_eq!(report.unneeded, "common.ring, pattern_ingester.metric_aggregation");
    assert_eq!(report.tuning, "frontend.encoding");
    assert!(
        report.unsupported.iter().any(|setting| setting.name == "limits_config.metric_aggregation_enabled")
    );
}

#[test]
fn loads_legacy_docker_compose_config() {
    let LoadedConfig { config, ignored, .. } = load_fixture("docker-compose.yaml");
    assert_eq!(config.common.storage.location(), "/loki/chunks/skald");
    assert_eq!(config.ingester.wal.dir, PathBuf::from("/loki/wal"));
    assert!(config.ingester.wal.flush_on_shutdown);
    assert_eq!(config.ingester.max_chunk_age, Duration::from_secs(3600));
    assert_eq!(config.server.grpc_server_max_recv_msg_size, 100 << 20);
    let limits = &config.limits_config.limits;
    assert_eq!(limits.per_stream_rate_limit, 8 << 20);
    assert_eq!(limits.reject_old_samples_max_age.as_nanos(), 168 * 3600 * 1_000_000_000);
    assert_eq!((limits.max_query_length.as_nanos(), limits.ingestion_rate_mb), (0, 16.0));
    assert!(limits.retention_period > 0);
    assert_eq!(config.common.replication_factor, 1);
    assert!(names(&ignored).contains(&"ingester.lifecycler.ring"));
}

#[test]
fn loads_helm_chart_config() {
    let LoadedConfig { config, .. } = load_fixture("s3-simple-scalable.yaml");
    assert!(config.auth_enabled);
    let store = config.common.storage.store_config();
    let s3 = store.s3.unwrap();
    assert!(store.filesystem.is_none());
    assert_eq!((s3.bucketnames.as_str(), s3.endpoint.expose()), ("chunks", "minio.loki.svc:9000"));
    // A number is coerced where a string is expected.
    assert_eq!(s3.access_key_id, "123456");
    assert_eq!(config.limits_config.limits.max_line_size, 512 << 10);
    assert_eq!(config.ingester.wal.dir, PathBuf::from("/var/loki/wal"));
    assert!(!config.to_yaml().contains("supersecret"));
}

#[test]
fn resolves_bucket_in_storage_config() {
    let LoadedConfig { config, ignored, .. } = load_fixture("aws-storage-config.yaml");
    let s3 = config.common.storage.store_config().s3.unwrap();
    assert_eq!((s3.bucketnames.as_str(), s3.region.as_str()), ("my-loki-bucket", "eu-central-1"));
    assert_eq!((s3.access_key_id.as_str(), s3.secret_access_key.expose()), ("AKIA/X", "se+cret"));
    assert!(names(&ignored).contains(&"storage_config.tsdb_shipper"));
    let other = "schema_config: {configs: [{from: 2024-01-01, object_store: swift}]}";
    check_error(other, &["swift", "filesystem, s3, gcs or azure"]);
}

#[test]
fn accepts_loki_cache_and_hedging_keys() {
    let LoadedConfig { config, ignored, .. } = load_yaml(
        "storage_config: {hedging: {at: 250ms, up_to: 3}, max_parallel_get_chunk: 9}
chunk_store_config:
  chunk_cache_config: {embedded_cache: {max_size_mb: 5, ttl: 2h}, disk_cache: {enabled: false}, memcached: {parallelism: 5}}",
    )
    .unwrap();
    let hedging = config.storage_config.hedging;
    assert_eq!((hedging.at, hedging.up_to, hedging.max_per_second), (Duration::from_millis(250), 3, 5));
    let reads = config.chunk_store_config.chunk_cache_config.bucket_read_config(&config.storage_config);
    let max_idle = Duration::from_secs(7200);
    assert_eq!(reads, BucketReadConfig { max_requests: 9, memory_bytes: 5 << 20, max_idle, disk: None });
    assert_eq!(names(&ignored), ["chunk_store_config.chunk_cache_config.memcached"]);
}

#[test]
fn resolves_bucket_in_all_loki_layouts() {
    let schema =
        |store: &str| format!("schema_config: {{configs: [{{from: 2024-01-01, object_store: {store}}}]}}\n");
    for (store, text, location) in [
        ("s3", "storage_config: {use_thanos_objstore: true, object_store: {s3: {bucket_name: b, max_retries: 3}}}", "s3://b"),
        (
            "s3",
            "common: {storage: {filesystem: {chunks_directory: /x}, object_store: {storage_prefix: p/, s3: {bucket_name: b}}}}
storage_config: {use_thanos_objstore: true}",
            "s3://b/p",
        ),
        (
            "azure",
            "storage_config: {use_thanos_objstore: true, aws: {bucketnames: x}, object_store: {azure: {container_name: c, account_name: a}}}",
            "az://c",
        ),
        ("mine", "storage_config: {named_stores: {gcs: {mine: {bucket_name: g}, other: {bucket_name: h}}}}", "gs://g"),
        (
            "mine",
            "storage_config: {use_thanos_objstore: true, object_store: {named_stores: {s3: {mine: {bucket_name: n}}}}}",
            "s3://n",
        ),
        ("s3", "storage_config: {object_store: {s3: {bucket_name: b}}}", "s3://b"),
        ("aws", "common: {storage: {object_store: {s3: {bucket_name: b}}}}", "s3://b"),
        ("mine", "storage_config: {object_store: {named_stores: {gcs: {mine: {bucket_name: n}}}}}", "gs://n"),
        ("s3", "storage_config: {aws: {bucketnames: a}, object_store: {s3: {bucket_name: b}}}", "s3://b"),
        ("s3", "storage_config: {aws: {bucketnames: a}, object_store: {s3: {max_retries: 3}}}", "s3://a"),
        ("s3", "storage_config: {use_thanos_objstore: true, aws: {bucketnames: a}}", "s3://a"),
        (
            "s3",
            "storage_config: {use_thanos_objstore: false, aws: {bucketnames: a}, object_store: {s3: {bucket_name: b}}}",
            "s3://a",
        ),
        ("filesystem", "storage_config: {use_thanos_objstore: true, object_store: {filesystem: {dir: /d}}}", "/d"),
    ] {
        let loaded = load_yaml(&format!("{}{text}", schema(store))).unwrap();
        assert_eq!(loaded.config.common.storage.location(), format!("{location}/skald"), "{text}");
    }
    check_error(&schema("s3"), &["should be s3", "no bucket is configured"]);
    check_error(&schema("mine"), &["mine", "named_stores"]);
    check_error("storage_config: {use_thanos_objstore: true}", &["object_store does not define"]);
    check_error("storage_config: {aws: {bucketnames: a}, gcs: {bucket_name: b}}", &["multiple stores"]);
    check_error("common: {storage: {type: s4}}", &["common.storage.type", "s4"]);
}

#[test]
fn reports_each_setting_that_loses_to_another() {
    let schema = "schema_config: {configs: [{from: 2024-01-01, object_store: s3}]}";
    let cases = include_str!("tests/precedence.txt").split("\n\n").skip(1);
    for (expected, text) in cases.map(|case| case.split_once('\n').unwrap()) {
        let warnings = load_yaml(&text.replace("SCHEMA", schema)).unwrap().warnings;
        assert_eq!(
            warnings.join("; "),
            expected.replace('>', "takes precedence over").replace("none", ""),
            "{text}"
        );
    }
}

#[test]
fn defaults_to_data_directory() {
    let LoadedConfig { config, ignored, file, .. } = Config::load(&Sources::default()).unwrap();
    assert_eq!(config.common.storage.location(), "data/tables");
    assert_eq!(config.ingester.wal.dir, PathBuf::from("data/wal"));
    assert!(!config.auth_enabled && ignored.is_empty() && file.is_none());
}

#[test]
fn suggests_closest_key() {
    check_error(
        "server: {http_listen_prt: 1}",
        &["server.http_listen_prt", "did you mean server.http_listen_port?"],
    );
    check_error("ingster: {wal: {}}", &["unknown key ingster", "did you mean ingester?"]);
    check_error("ingester: {wal: {dri: x}}", &["ingester.wal.dri", "ingester.wal.dir?"]);
    check_error("http_listen_port: 1", &["did you mean server.http_listen_port?"]);
    check_error("limits_config: {retention_perid: 1d}", &["limits_config.retention_period?"]);
    check_error("flubber: 1", &["unknown key flubber", "skald config show"]);
    check_error("server: {a: 1, b: 2}", &["server.a", "server.b"]);
}

#[test]
fn reports_invalid_values() {
    check_error(
        "server: {http_listen_port: abc}",
        &["server.http_listen_port", "an int", "abc", "skald.yaml"],
    );
    check_error("server: {http_listen_port: 70000}", &["server.http_listen_port", "70000"]);
    check_error("server: 7", &["server: expected a map"]);
    check_error("auth_enabled: maybe", &["auth_enabled", "a bool", "maybe"]);
    check_error("ingester: {flush_interval: soon}", &["ingester.flush_interval", "soon", "30s"]);
    check_error("ingester: {memory_budget: 1 XB}", &["ingester.memory_budget", "1 XB", "256KB"]);
    check_error("limits_config: {max_line_size: big}", &["limits_config", "max_line_size", "big"]);
    check_error("limits_config: {max_query_series: big}", &["max_query_series", "big"]);
    check_error("server: {log_format: xml}", &["server.log_format", "xml", "logfmt"]);
    check_error("server: {log_level: loud}", &["server.log_level", "loud", "debug"]);
    check_error("no_auth_tenant: a/b", &["no_auth_tenant", "unsupported character"]);
    check_error("a: [", &["skald.yaml", "YAML", "line"]);
    check_error("- a", &["expected a map"]);
    check_error("server: {http_listen_port: 1, http_listen_port: 2}", &["duplicate", "http_listen_port"]);
    check_error(
        "common: {storage: {s3: {bucketnames: a}, gcs: {bucket_name: b}}}",
        &["multiple backends", "s3, gcs"],
    );
}

#[test]
fn rejects_settings_unsafe_to_ignore() {
    let context = "common: {storage: {s3: {bucketnames: b, sse: {kms_encryption_context: x}}}}";
    check_error(context, &["common.storage.s3.sse.kms_encryption_context", "encryption context"]);
    let moved = "storage_config: {aws: {bucketnames: b, sts_endpoint: x}}";
    check_error(moved, &["storage_config.aws.sts_endpoint", "AWS_ENDPOINT_URL_STS"]);
    check_error("common: {storage: {swift: {container_name: b}}}", &["filesystem, s3, gcs or azure"]);
    check_error(
        "common: {storage: {azure: {container_name: c, connection_string: x}}}",
        &["connection_string"],
    );
    assert!(load_yaml("common: {storage: {s3: {bucketnames: b, sse_encryption: false}}}").is_ok());
    let key = "server: {http_tls_config: {cert_file: a, key_file: b, key: 'secret'}}";
    check_error(key, &["server.http_tls_config.key:", "key_file"]);
}

#[test]
fn accepts_loki_tls_keys() {
    let LoadedConfig { config, ignored, .. } = load_yaml(
        "server:
  tls_min_version: VersionTLS13
  tls_cipher_suites: ''
  http_tls_config: {cert_file: a, key_file: b, cert: '', client_auth_type: ''}
  grpc_tls_config: {cert_file: a, key_file: b, client_auth_type: RequireAndVerifyClientCert, client_ca_file: c}
ingester_client:
  remote_timeout: 5s
  grpc_client_config: {tls_enabled: true, tls_ca_path: c, tls_cert_path: a, tls_key_path: b, grpc_compression: snappy}
frontend_worker:
  grpc_client_config: {tls_enabled: true}",
    )
    .unwrap();
    assert!(
        config.server.http_tls_config.is_enabled() && config.server.grpc_tls_config.requires_client_cert()
    );
    assert!(config.ingester_client.grpc_client_config.tls_enabled);
    assert_eq!(config.ingester_client.rpc.remote_timeout, Duration::from_secs(5));
    assert_eq!(names(&ignored), ["frontend_worker", "ingester_client.grpc_client_config.grpc_compression"]);
    assert!(load_yaml("server: {http_tls_config: {}}").is_ok());
}

#[test]
fn explains_why_no_client_needs_grpc_compression() {
    let reported = |loaded: LoadedConfig| -> Vec<String> {
        let unsupported = IgnoredSummary::new(&loaded.ignored).unsupported;
        unsupported.into_iter().filter(|s| s.explanation.contains("zstd")).map(|s| s.name).collect()
    };
    for client in [
        "ingester_client.grpc_client_config",
        "frontend.grpc_client_config",
        "frontend_worker.query_scheduler_grpc_client",
        "compactor_grpc_client",
        "storage_config.tsdb_shipper.index_gateway_client.grpc_client_config",
        "ruler.ruler_client",
    ] {
        let key = format!("{client}.grpc_compression");
        let file = |value: &str| {
            key.rsplit('.').fold(value.to_owned(), |inner, name| format!("{{{name}: {inner}}}"))
        };
        assert_eq!(reported(load_yaml(&file("snappy")).unwrap()), [key.as_str()]);
        assert!(reported(load_yaml(&file("''")).unwrap()).is_empty());
    }

    let name = "-querier.frontend-client.grpc-compression";
    let loaded = Config::load(&Sources { flags: vec![flag(name, "gzip")], ..Sources::default() });
    assert_eq!(reported(loaded.unwrap()), [name]);
}

#[test]
fn rejects_invalid_tls_config() {
    check_error("server: {http_tls_config: {cert_file: a}}", &["server.http_tls_config.key_file is not set"]);
    check_error(
        "server: {grpc_tls_config: {cert_file: a, key_file: b, client_auth_type: RequestClientCert}}",
        &["server.grpc_tls_config.client_auth_type", "does not verify"],
    );
    check_error(
        "server: {http_tls_config: {cert_file: a, key_file: b, client_auth_type: Maybe}}",
        &["client_auth_type", "Maybe", "RequireAndVerifyClientCert"],
    );
    check_error("server: {tls_min_version: VersionSSL30}", &["server.tls_min_version", "VersionTLS12"]);
    check_error("server: {tls_cipher_suites: TLS_NONE}", &["server.tls_cipher_suites", "TLS_NONE"]);
    check_error(
        "ingester_client: {grpc_client_config: {tls_enabled: true, tls_key_path: b}}",
        &["ingester_client.grpc_client_config.tls_cert_path is not set"],
    );
    check_error("ingester_client: {grpc_client_config: {tls_enable: true}}", &["tls_enabled?"]);
}

#[test]
fn flags_override_environment_and_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("f.yaml");
    std::fs::write(&file, "server: {http_listen_port: 1, log_level: warn, graceful_shutdown_timeout: 5}\n")
        .unwrap();
    // A duration requires a unit.
    let invalid = Sources { files: vec![file.clone()], ..Sources::default() };
    assert!(Config::load(&invalid).unwrap_err().to_string().contains("graceful_shutdown_timeout"));
    std::fs::write(&file, "server: {http_listen_port: 1, log_level: warn}\n").unwrap();
    let sources = Sources {
        files: vec![dir.path().join("no.yaml"), file],
        environment: vec![
            ("SKALD_SERVER__HTTP_LISTEN_PORT".into(), "2".into()),
            ("SKALD_AUTH_ENABLED".into(), "true".into()),
            ("SKALD_LIMITS_CONFIG__DISCOVER_SERVICE_NAME".into(), "app, job".into()),
            ("SKALD_COMMON__STORAGE__S3__ACCESS_KEY_ID".into(), "007".into()),
            ("SKALD_COMMON__STORAGE__S3__BUCKETNAMES".into(), "logs".into()),
            ("SKALD_NO_AUTH_TENANT".into(), "42".into()),
        ],
        flags: vec![flag("-server.http-listen-port", "3"), flag("-server.http-listen-port", "4")],
        ..Sources::default()
    };
    let config = Config::load(&sources).unwrap().config;
    assert_eq!((config.server.http_listen_port, config.server.log_level.as_str()), (4, "warn"));
    assert_eq!(config.limits_config.limits.discover_service_name, ["app", "job"]);
    assert_eq!(config.common.storage.s3.access_key_id, "007");
    assert_eq!(config.no_auth_tenant, "42");
    assert!(config.auth_enabled);
}

#[test]
fn file_overrides_environment_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("f.yaml");
    std::fs::write(&file, "common: {path_prefix: /loki}").unwrap();
    let environment = [
        ("SKALD_DEFAULT_COMMON__PATH_PREFIX", "/var/lib/skald"),
        ("SKALD_DEFAULT_SERVER__HTTP_LISTEN_ADDRESS", "0.0.0.0"),
        ("SKALD_DEFAULT_SERVER__LOG_LEVEL", "warn"),
        ("SKALD_SERVER__LOG_LEVEL", "debug"),
    ];
    let environment: Vec<_> = environment.map(|(n, v)| (n.to_owned(), v.to_owned())).into();
    let load =
        |files| Config::load(&Sources { files, environment: environment.clone(), ..Sources::default() });
    let config = load(vec![file]).unwrap().config;
    assert_eq!(config.common.path_prefix, PathBuf::from("/loki"));
    assert_eq!(config.server.http_listen_address, "0.0.0.0");
    assert_eq!(config.server.log_level, "debug");
    assert_eq!(load(vec![]).unwrap().config.common.path_prefix, PathBuf::from("/var/lib/skald"));
}

#[test]
fn loki_flags_configure_bucket() {
    let load = |flags: Vec<Flag>| Config::load(&Sources { flags, ..Sources::default() });
    let url = "s3://id:hush@minio:9000/logs";
    let flags =
        vec![flag("-s3.url", url), flag("-s3.force-path-style", "true"), flag("-legacy-read-mode", "false")];
    let LoadedConfig { config, ignored, .. } = load(flags).unwrap();
    assert_eq!(config.common.storage.location(), "s3://logs");
    assert_eq!(config.common.storage.s3.endpoint.expose(), "http://minio:9000");
    assert!(config.common.storage.s3.s3forcepathstyle);
    assert_eq!(names(&ignored), ["-legacy-read-mode"]);
    assert!(load(vec![flag("-memberlist.tls-enabled", "false")]).is_ok());
    let error = load(vec![flag("-memberlist.tls-enabled", "true")]).unwrap_err().to_string();
    assert!(error.contains("-memberlist.tls-enabled") && error.contains("not encrypted"), "{error}");
    let error = load(vec![flag("-ingester.wal-dri", "/x")]).unwrap_err().to_string();
    assert!(error.contains("-ingester.wal-dri"), "{error}");
}

#[test]
fn validates_variables_but_skips_kubernetes_ones() {
    let injected = [("SKALD_SERVICE_HOST", "10.0.0.1"), ("SKALD_PORT_3100_TCP", "x"), ("SKALD_URL", "")];
    assert!(load_environment(&injected).is_ok());
    let error = load_environment(&[("SKALD_SERVER__HTTP_LISTEN_PRT", "1")]).unwrap_err().to_string();
    assert!(error.contains("SKALD_SERVER__HTTP_LISTEN_PRT") && error.contains("http_listen_port"), "{error}");
    let error = load_environment(&[("SKALD_STORAGE_CONFIG__AWS__BUCKETNAMES", "b")]).unwrap_err().to_string();
    assert!(error.contains("common.storage.s3.bucketnames"), "{error}");
    let error = load_environment(&[("SKALD_SERVER__HTTP_LISTEN_PORT", "x")]).unwrap_err().to_string();
    assert!(error.contains("environment variable SKALD_SERVER__HTTP_LISTEN_PORT"), "{error}");
}

#[test]
fn yaml_output_round_trips() {
    let mut config = load_fixture("docker-compose.yaml").config;
    // This field is not serialized.
    config.common.loki_storage = None;
    let reloaded = load_yaml(&config.to_yaml()).unwrap();
    assert_eq!(reloaded.config, config);
    assert!(reloaded.ignored.is_empty());
    let diff = config.diff_to_yaml();
    assert!(diff.contains("filesystem:") && !diff.contains("flush_on_shutdown"), "{diff}");
    assert_eq!(Config::load(&Sources::default()).unwrap().config.diff_to_yaml().trim(), "{}");
}

#[test]
fn rejects_missing_file() {
    let error =
        Config::load(&Sources { files: vec!["no/such.yaml".into()], ..Sources::default() }).unwrap_err();
    assert_eq!(error.to_string(), "configuration file no/such.yaml does not exist");
}

#[test]
fn text_settings_keep_their_spelling() {
    for text in ["2024.10", "007", "1e3", "0x1F", "1_000", "no", "True", "42", "12345678901234567890123"] {
        let yaml =
            "no_auth_tenant: TEXT\ncommon: {storage: {prefix: TEXT}}\nserver: {http_allowed_hosts: [TEXT]}
ruler: {external_labels: {a: TEXT}, alert_relabel_configs: [{target_label: a, replacement: TEXT, modulus: 2}]}
limits_config: {ingestion_rules: [{name: TEXT, query: '{}', action: sample, rate: 0.10}]}";
        let config = load_yaml(&yaml.replace("TEXT", text)).unwrap().config;
        let rule = &config.limits_config.limits.ingestion_rules[0];
        let values = [
            &config.no_auth_tenant,
            &config.common.storage.prefix,
            &config.server.http_allowed_hosts[0],
            &config.ruler.external_labels["a"],
            &config.ruler.alertmanager.alert_relabel_configs[0].replacement,
            &rule.name,
        ];
        assert_eq!((values, rule.rate), ([&text.to_owned(); 6], Some(0.1)));
        assert_eq!(load_environment(&[("SKALD_NO_AUTH_TENANT", text)]).unwrap().no_auth_tenant, text);
    }
}

#[test]
fn variable_without_braces_is_text_but_cannot_change_a_retention_rule() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("skald.yaml");
    let load = |text: &str| {
        std::fs::write(&file, text).unwrap();
        let environment = vec![("APP".to_owned(), "api".to_owned())];
        Config::load(&Sources {
            files: vec![file.clone()],
            expand_env: true,
            environment,
            ..Sources::default()
        })
    };

    let LoadedConfig { config, warnings, .. } = load("common: {storage: {prefix: a$APP$other}}").unwrap();
    assert_eq!(config.common.storage.prefix, "a$APP$other");
    assert_eq!(config.common.former.unwrap().common.storage.prefix, "aapi");
    assert!(warnings[0].contains("without braces"), "{warnings:?}");

    let rule = r#"limits_config: {retention_stream: [{selector: '{app="$APP"}', period: 365d}]}"#;
    assert!(load(rule).unwrap_err().to_string().contains("${NAME}"));
}

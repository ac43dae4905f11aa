//! Compatibility with what each release wrote. `docs/internals/formats.md` lists the formats.
//!
//! A *fixture* is a directory `tests/golden/<release>/<name>`. The real writers of that release produced it once, and
//! it never changes. Tests read a copy through the real readers, and compare the result with the writers' input.

mod collector;
mod commits;
mod gossip;
mod grpc;
mod lists;
mod monitor;
mod newer;
mod proxy;
mod ruler;
mod runs;
mod tables;

use parking_lot::Mutex;
use tempfile::TempDir;

use super::*;
use crate::support::{assert_contains, poll_until, run, skald};

const RELEASES: &[&str] = &["0.1.0", "0.2.0", "0.3.0", "0.4.0"];
const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
/// If this variable is set, the tests first write the fixtures that this release lacks.
const WRITE_VARIABLE: &str = "SKALD_WRITE_GOLDEN";

/// 2025-01-15. All entries are in the two days from here, so that no query depends on the clock.
const START: i64 = 1_736_899_200 * SECOND;
const END: i64 = START + 2 * DAY;

const SETTINGS: [&str; 2] =
    ["--set=limits_config.reject_old_samples=false", "--set=ingester.instance_id=golden"];
/// Nothing listens here.
const UNREACHABLE: &str = "127.0.0.1:1";

const FIXTURES: [Fixture; 13] = [
    collector::CLIENT_SPOOL,
    collector::POSITIONS,
    collector::RECEIVER_SPOOL,
    gossip::GOSSIP,
    grpc::GRPC,
    lists::LISTS,
    monitor::MONITOR,
    ruler::RULER,
    runs::RUNS,
    tables::BACKUP,
    tables::COMPACTED,
    tables::FLUSHED,
    tables::WAL,
];

struct Fixture {
    name: &'static str,
    /// The first release whose files must stay readable.
    since: &'static str,
    /// Fills an empty directory.
    write: fn(&Path),
}

impl Fixture {
    /// Returns a temporary copy for each release.
    fn copies(&self) -> impl Iterator<Item = TempDir> {
        self.releases().map(|release| self.copy(release))
    }

    fn releases(&self) -> impl Iterator<Item = &'static str> {
        let first = RELEASES.iter().position(|release| *release == self.since).unwrap();
        RELEASES[first..].iter().copied()
    }

    fn copy(&self, release: &str) -> TempDir {
        // The prefix names the release in the paths of error messages.
        let copy = TempDir::with_prefix(format!("{release}-")).unwrap();
        copy_dir(&self.directory(release), copy.path());
        copy
    }

    fn directory(&self, release: &str) -> PathBuf {
        static WRITING: Mutex<()> = Mutex::new(());

        let directory =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(release).join(self.name);
        let _guard = WRITING.lock();
        if release == THIS_RELEASE && !directory.exists() && std::env::var_os(WRITE_VARIABLE).is_some() {
            let written = tempfile::tempdir().unwrap();
            (self.write)(written.path());
            copy_dir(written.path(), &directory);
            write_file(&directory.with_extension("crc32"), checksums(&directory).as_bytes());
        }

        assert!(directory.exists(), "{} is missing; see docs/internals/formats.md", directory.display());
        directory
    }
}

#[test]
fn every_release_has_its_files_unchanged() {
    assert!(RELEASES.contains(&THIS_RELEASE), "add {THIS_RELEASE}; see docs/internals/formats.md");
    for fixture in FIXTURES {
        for release in fixture.releases() {
            let directory = fixture.directory(release);
            let expected = read_text(&directory.with_extension("crc32"));
            assert_eq!(checksums(&directory), expected, "{}", directory.display());
        }
    }
}

fn checksums(directory: &Path) -> String {
    let lines = walk(directory).into_iter().map(|file| {
        let checksum = crc32fast::hash(&fs::read(&file).unwrap());
        format!("{checksum:08x} {}\n", file.strip_prefix(directory).unwrap().display())
    });
    lines.collect::<Vec<_>>().concat()
}

fn read_text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the first file below `directory` whose name ends with `suffix`.
fn find_file(directory: &Path, suffix: &str) -> PathBuf {
    let found = walk(directory).into_iter().find(|file| path_str(file).ends_with(suffix));
    found.unwrap_or_else(|| panic!("no *{suffix} in {}", directory.display()))
}

fn metadata_action(commit: &Path) -> Value {
    serde_json::from_str(read_text(commit).lines().find(|line| line.contains("schemaString")).unwrap())
        .unwrap()
}

fn start(data: &Path, arguments: &[&str]) -> Server {
    Server::start(data, &[&SETTINGS[..], &[NO_COMPACTION], arguments].concat())
}

/// Starts a cluster member with all roles.
fn start_member(data: &Path, name: &str, seed: &str) -> Server {
    let key_file = data.join("gossip.key");
    write_file(&key_file, b"the key of the golden files");

    let settings = [
        "limits_config.reject_old_samples=false",
        "no_auth_tenant=team",
        "common.replication_factor=1",
        "server.grpc_listen_port=0",
        "ingester.lifecycler.join_after=0s",
        "ingester.lifecycler.availability_zone=north",
        "memberlist.bind_port=0",
        "memberlist.gossip_interval=50ms",
        &format!("memberlist.node_name={name}"),
        &format!("memberlist.join_members={seed}"),
        &format!("memberlist.gossip_key_file={}", key_file.display()),
    ]
    .map(|setting| format!("--set={setting}"));
    Server::start(data, &settings.each_ref().map(String::as_str))
}

impl Server {
    /// Returns all entries in time order, as `<nanoseconds after START> <app> <user or -> <line>`.
    fn golden_entries(&self) -> Vec<String> {
        let query = url_encode(ALL_STREAMS);
        let response = self
            .get_json(&format!("/loki/api/v1/query_range?start={START}&end={END}&limit=5000&query={query}"));

        let mut entries = Vec::new();
        for stream in response["data"]["result"].as_array().unwrap() {
            let app = stream["stream"]["app"].as_str().unwrap();
            let user = stream["stream"]["user"].as_str().unwrap_or("-");
            for value in stream["values"].as_array().unwrap() {
                let offset = value[0].as_str().unwrap().parse::<i64>().unwrap() - START;
                entries.push((offset, format!("{offset} {app} {user} {}", value[1].as_str().unwrap())));
            }
        }
        entries.sort();
        entries.into_iter().map(|(_, entry)| entry).collect()
    }
}

/// Pushes entries in the notation of [`Server::golden_entries`]. `user` is structured metadata.
fn push_entries(address: &str, entries: &[impl AsRef<str>]) {
    use skald_harness::push::{Entry, Stream, encode_protobuf};

    let mut streams = Vec::new();
    for entry in entries {
        let parts: Vec<_> = entry.as_ref().splitn(4, ' ').collect();
        let [offset, app, user, line] = parts.try_into().unwrap();
        let mut entry = Entry::new(START + offset.parse::<i64>().unwrap(), line);
        entry.metadata.push(("user".into(), user.into()));
        streams.push(Stream::new(&[("app", app)], vec![entry]));
    }

    let client = skald_harness::server::Client::new(format!("http://{address}"));
    let response = client.push(&encode_protobuf(&streams).unwrap()).unwrap();
    assert_eq!(response.status, 204, "{}", response.text());
}

/// Serves `router` on a free port for as long as `runtime` exists, and returns the address.
fn serve(runtime: &tokio::runtime::Runtime, router: axum::Router) -> String {
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    runtime.spawn(axum::serve(listener, router).into_future());
    address
}

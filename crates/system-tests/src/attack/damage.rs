//! Damage to the files of one tenant, and to those that help a start, between two starts of a server.
//!
//! The server must start and serve others. The tenant finds all of its entries, or an error that says what is wrong, but never
//! a part of its entries as if that were all.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::clock;
use skald_harness::server::{Client, Setup};

use super::START_MAX;
use super::target::ATTACKER;
use super::tenants::{FORM, expect_204};
use super::watch::Bystander;

/// Damage of one kind.
pub(super) struct Damage {
    /// A name for `--only`, and for the report.
    pub(super) name: &'static str,
    /// The files, by the end of their names below the data directory. Of several the last one is damaged.
    files: &'static str,
    /// The damage to the file.
    harm: Harm,
    /// The answer that the tenant must get after the next start.
    finds: Finds,
}

#[derive(Clone, Copy)]
enum Harm {
    Empty,
    Truncate,
    Garbage,
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finds {
    /// All entries but the deleted ones.
    Everything,
    /// An error with this text.
    Error(&'static str),
}

const COMMIT: &str = "/attacker/_delta_log/*.json";
const CHECKPOINT: &str = "/attacker/_delta_log/*.checkpoint.parquet";
const HINT: &str = "/attacker/_delta_log/_last_checkpoint";
const BLOCK: &str = "/attacker/date=*.parquet";
const DELETES: &str = "/attacker/_skald/deletes/*.json";

pub(super) const DAMAGES: &[Damage] = &[
    damage("damage-commit-emptied", COMMIT, Harm::Empty, Finds::Everything),
    damage("damage-commit-truncated", COMMIT, Harm::Truncate, Finds::Everything),
    damage("damage-commit-garbage", COMMIT, Harm::Garbage, Finds::Everything),
    damage("damage-commit-missing", COMMIT, Harm::Remove, Finds::Everything),
    damage("damage-checkpoint-garbage", CHECKPOINT, Harm::Garbage, Finds::Everything),
    damage("damage-checkpoint-missing", CHECKPOINT, Harm::Remove, Finds::Everything),
    damage("damage-checkpoint-hint", HINT, Harm::Garbage, Finds::Everything),
    damage("damage-block-missing", BLOCK, Harm::Remove, Finds::Error("date=")),
    damage("damage-block-garbage", BLOCK, Harm::Garbage, Finds::Error("date=")),
    damage("damage-block-truncated", BLOCK, Harm::Truncate, Finds::Error("date=")),
    damage("damage-deletes-emptied", DELETES, Harm::Empty, Finds::Everything),
    damage("damage-deletes-missing", DELETES, Harm::Remove, Finds::Everything),
    damage("damage-marks", "/wal/covered", Harm::Garbage, Finds::Everything),
    damage("damage-marks-truncated", "/wal/covered", Harm::Truncate, Finds::Everything),
    damage("damage-patterns", "/wal/patterns", Harm::Garbage, Finds::Everything),
];

const fn damage(name: &'static str, files: &'static str, harm: Harm, finds: Finds) -> Damage {
    Damage { name, files, harm, finds }
}

const CONFIG: &str = "auth_enabled: true\n";

/// Lets the compactor write checkpoints at once. Without them only the commits tell what is in the table.
const CHECKPOINTS: &str = "
table: {checkpoint_interval: 2}
compactor: {compaction_interval: 1s, min_blocks: 100}
";

/// Longest time until the file is there that shall be damaged.
const FILE_MAX: Duration = Duration::from_secs(15);

/// Number of flushes, and of the entries in each.
const FLUSHES: i64 = 3;
const ENTRIES: i64 = 100;

/// Damages the files of a server of its own. Returns what went wrong.
pub(super) fn try_damage(damage: &Damage, binary: &Path, directory: &Path) -> Result<Vec<String>> {
    let further = if damage.files.contains("checkpoint") { CHECKPOINTS } else { "" };
    let setup = Setup::new(binary, directory, &format!("{CONFIG}{further}"))?;
    let (client, mut bystander) = (setup.client(), Bystander::default());
    let server = setup.start()?;
    bystander.work(&client)?;
    push(&client, 0, "secret")?;
    let secrets = [("query", r#"{app="x"} |= "secret""#), ("start", "1000000000")];
    expect_204("a delete request", &client.post_as(ATTACKER, &delete_path(&secrets), FORM, &[])?)?;
    for flush in 0..FLUSHES {
        push(&client, flush * ENTRIES, "line")?;
        expect_204("a flush", &client.post("/flush", FORM, &[])?)?;
    }
    let start = Instant::now();
    while find(&setup.data(), damage.files)?.is_none() && start.elapsed() < FILE_MAX {
        sleep(Duration::from_millis(100));
    }
    server.kill()?;
    let file = find(&setup.data(), damage.files)?;
    harm(&file.with_context(|| format!("there is no file {}", damage.files))?, damage.harm)?;
    let mut findings = Vec::new();
    let mut server = setup.spawn()?;
    setup.wait_ready(&mut server, START_MAX).context("after the damage")?;
    findings.extend(bystander.missing(&client)?);
    if let Err(error) = bystander.work(&client) {
        findings.push(format!("after the damage: {error:#}"));
    }
    let query = r#"sum(count_over_time({app="x"}[1h]))"#;
    let answer = client.get_as(ATTACKER, "/loki/api/v1/query", &[("query", query)])?;
    let found = match answer.status {
        200 => answer.json()?["data"]["result"][0]["value"][1].as_str().unwrap_or("0").to_owned(),
        _ => answer.text(),
    };
    let is_right = match damage.finds {
        Finds::Everything => found == (FLUSHES * ENTRIES).to_string(),
        Finds::Error(reason) => answer.status >= 500 && found.contains(reason),
    };
    if !is_right {
        findings.push(format!(
            "the tenant finds {found} (status {}) instead of {:?}",
            answer.status, damage.finds
        ));
    }
    server.stop_within(Duration::from_secs(35))?;
    Ok(findings)
}

fn delete_path(parameters: &[(&str, &str)]) -> String {
    let encoded = |text: &str| text.bytes().map(|b| format!("%{b:02x}")).collect::<String>();
    let pairs = parameters.iter().map(|(name, value)| format!("{name}={}", encoded(value)));
    format!("/loki/api/v1/delete?{}", pairs.collect::<Vec<_>>().join("&"))
}

fn push(client: &Client, first: i64, text: &str) -> Result<()> {
    let start = clock::now() - 60_000_000_000;
    let values: Vec<_> = (first..first + ENTRIES)
        .map(|n| serde_json::json!([(start + n).to_string(), format!("{text} {n}")]))
        .collect();
    let body = serde_json::json!({"streams": [{"stream": {"app": "x"}, "values": values}]}).to_string();
    expect_204("a push", &client.post_as(ATTACKER, "/loki/api/v1/push", "application/json", body.as_bytes())?)
}

/// Returns the last file whose path matches.
fn find(data: &Path, files: &str) -> Result<Option<PathBuf>> {
    let (folder, end) = files.split_once('*').unwrap_or((files, ""));
    let mut found = Vec::new();
    walk(data, &mut found)?;
    found.retain(|path| {
        let path = path.to_string_lossy();
        path.find(folder).is_some_and(|at| path[at + folder.len()..].ends_with(end))
            && (files.contains('*') || path.ends_with(folder))
    });
    Ok(found.into_iter().max())
}

fn harm(path: &Path, harm: Harm) -> Result<()> {
    let content = std::fs::read(path).context("failed to read the file")?;
    let harmed = match harm {
        Harm::Empty => std::fs::write(path, b""),
        Harm::Truncate => std::fs::write(path, &content[..content.len() / 2]),
        Harm::Garbage => std::fs::write(path, vec![0xa5; content.len()]),
        Harm::Remove => std::fs::remove_file(path),
    };
    harmed.with_context(|| format!("failed to damage {}", path.display()))
}

fn walk(folder: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    // A running server removes folders, too.
    for entry in std::fs::read_dir(folder).into_iter().flatten() {
        let path = entry.context("failed to list a folder")?.path();
        if path.is_dir() { walk(&path, found)? } else { found.push(path) }
    }
    Ok(())
}

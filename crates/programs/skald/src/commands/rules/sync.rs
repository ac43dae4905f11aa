//! `skald rules diff` and `skald rules sync`: reconcile the rules on a server with rule files.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use skald_cli::{Client, Connection, Session};
use skald_http_client::Error;
use skald_rpc::rules::PERSONAL_NAMESPACE;
use skald_ruler::rules::{Pairs, Rule, RuleGroup, to_yaml};

use super::RuleFiles;
use super::files::{NamespacedGroup, read_file};

/// The ruler loads new rules in the background. This is how often and how long the command waits for that.
const LOAD_CHECKS: usize = 30;
const LOAD_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How many groups a warning names.
const MAX_NAMED_GROUPS: usize = 10;

/// Arguments of `skald rules diff` and `skald rules sync`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    files: RuleFiles,
    /// Also delete the namespaces that no file names, except the one of "Notify me"
    #[arg(long)]
    delete_others: bool,
    /// Keep the namespaces that no file names, which is the default
    #[arg(long, conflicts_with = "delete_others")]
    keep_others: bool,
    /// Exit with 1 if there are differences
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    connection: Connection,
}

/// What to do with the differences, besides printing them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Diff,
    Apply,
}

/// Identifies a group on the server.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupId {
    namespace: String,
    name: String,
}

type Groups = BTreeMap<GroupId, RuleGroup>;

/// The alerting rules of a group that the ruler has loaded.
#[derive(Deserialize)]
struct LoadedGroup {
    file: String,
    name: String,
    rules: Vec<LoadedRule>,
    warning: Option<String>,
}

#[derive(Deserialize)]
struct LoadedRule {
    #[serde(default)]
    labels: Pairs,
}

/// A group to create (`before` is `None`), delete (`after` is `None`) or update.
struct Change<'g> {
    id: &'g GroupId,
    before: Option<&'g RuleGroup>,
    after: Option<&'g RuleGroup>,
}

pub(super) async fn run(args: &Args, mode: Mode) -> Result<ExitCode> {
    let mut desired = Groups::new();
    let mut namespaces = BTreeSet::new();
    for path in &args.files.files {
        let file = read_file(path)?;
        namespaces.extend(file.namespaces);
        for NamespacedGroup { namespace, group } in file.groups {
            let id = GroupId { namespace, name: group.name.clone() };
            let is_unique = desired.get(&id).is_none_or(|earlier| *earlier == group);
            ensure!(is_unique, "{}: the group {}/{} is defined twice", path.display(), id.namespace, id.name);
            desired.insert(id, group);
        }
    }
    ensure!(
        !args.delete_others || !desired.is_empty(),
        "the files have no rule group, so --delete-others would delete all rules"
    );

    let client = Session::new(&args.connection)?.client;
    let current = fetch_groups(&client).await?;

    // No file is expected to have the rules that people have made in the web UI.
    let is_managed = |namespace: &String| {
        namespaces.contains(namespace) || (args.delete_others && namespace != PERSONAL_NAMESPACE)
    };
    let changes = diff_groups(&current, &desired, is_managed);
    for change in &changes {
        skald_cli::write_stdout(&change.describe());
    }

    if mode == Mode::Diff {
        outln!("{} groups differ", changes.len());
        let should_fail = args.exit_code && !changes.is_empty();
        return Ok(if should_fail { ExitCode::FAILURE } else { ExitCode::SUCCESS });
    }

    for change in &changes {
        change.apply(&client).await?;
    }
    outln!("{} groups changed", changes.len());

    for (warning, groups) in fetch_warnings(&client, &desired).await {
        let mut names = groups[..groups.len().min(MAX_NAMED_GROUPS)].join(", ");
        if groups.len() > MAX_NAMED_GROUPS {
            names = format!("{names} and {} more", groups.len() - MAX_NAMED_GROUPS);
        }
        skald_cli::write_stderr(&format!("warning: {names}: {warning}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the ruler's warnings about the `desired` groups, each with the names of those that it concerns. They are
/// advice, so an error is only printed.
async fn fetch_warnings(client: &Client, desired: &Groups) -> BTreeMap<String, Vec<String>> {
    let alerting: BTreeMap<_, _> =
        desired.iter().filter(|(_, group)| group.rules.iter().any(Rule::is_alerting)).collect();
    let mut warnings = BTreeMap::<_, Vec<_>>::new();
    if alerting.is_empty() {
        return warnings;
    }

    let mut loaded = Vec::new();
    for _ in 0..LOAD_CHECKS {
        let Some(groups) = fetch_loaded_groups(client).await else {
            skald_cli::write_stderr("warning: failed to ask the ruler for its warnings about the rules");
            break;
        };
        loaded = groups.into_iter().filter(|loaded| loaded.is_among(&alerting)).collect();
        if loaded.len() == alerting.len() {
            break;
        }
        tokio::time::sleep(LOAD_CHECK_INTERVAL).await;
    }

    for LoadedGroup { name, warning, .. } in loaded {
        if let Some(warning) = warning {
            warnings.entry(warning).or_default().push(name);
        }
    }
    warnings
}

async fn fetch_loaded_groups(client: &Client) -> Option<Vec<LoadedGroup>> {
    let parameters = [("type", "alert".to_owned()), ("exclude_alerts", "true".to_owned())];
    let body = client.get("/prometheus/api/v1/rules", &parameters).await.ok()?;
    let mut response: serde_json::Value = serde_json::from_slice(&body).ok()?;
    serde_json::from_value(response.pointer_mut("/data/groups")?.take()).ok()
}

impl LoadedGroup {
    /// Returns `true` if this is one of `groups`, as far as its warning depends on that.
    fn is_among(&self, groups: &BTreeMap<&GroupId, &RuleGroup>) -> bool {
        let id = GroupId { namespace: self.file.clone(), name: self.name.clone() };
        let Some(group) = groups.get(&id) else { return false };

        let labels =
            |rule: &Rule| group.labels.clone().into_iter().chain(rule.labels.clone()).collect::<Pairs>();
        let expected = group.rules.iter().filter(|rule| rule.is_alerting()).map(labels);
        expected.eq(self.rules.iter().map(|rule| rule.labels.clone()))
    }
}

async fn fetch_groups(client: &Client) -> Result<Groups> {
    // A deployment may start this command together with the server.
    let body = match client.get_waiting_for_server("/loki/api/v1/rules", &[]).await {
        Ok(body) => body,
        Err(Error::Status { status: StatusCode::NOT_FOUND, .. }) => return Ok(Groups::new()),
        Err(error) => return Err(error).context("failed to fetch rules from the server"),
    };
    let namespaces: BTreeMap<String, Vec<RuleGroup>> =
        skald_config::yaml::from_str(&String::from_utf8_lossy(&body))
            .context("invalid response from server: expected rule groups")?;

    let mut by_id = Groups::new();
    for (namespace, groups) in namespaces {
        for group in groups {
            by_id.insert(GroupId { namespace: namespace.clone(), name: group.name.clone() }, group);
        }
    }
    Ok(by_id)
}

/// Returns the changes that turn `current` into `desired`, in the namespaces for which `is_managed` is true.
fn diff_groups<'g>(
    current: &'g Groups,
    desired: &'g Groups,
    is_managed: impl Fn(&String) -> bool,
) -> Vec<Change<'g>> {
    let ids: BTreeSet<_> = current.keys().chain(desired.keys()).collect();
    ids.into_iter()
        .filter(|id| is_managed(&id.namespace))
        .map(|id| Change { id, before: current.get(id), after: desired.get(id) })
        .filter(|change| change.before != change.after)
        .collect()
}

impl Change<'_> {
    fn describe(&self) -> String {
        let sign = match (self.before, self.after) {
            (None, _) => '+',
            (_, None) => '-',
            _ => '~',
        };
        let before = self.before.map_or_default(to_yaml);
        let after = self.after.map_or_default(to_yaml);
        format!("{sign} {}/{}\n{}", self.id.namespace, self.id.name, diff_lines(&before, &after))
    }

    async fn apply(&self, client: &Client) -> Result<()> {
        let GroupId { namespace, name } = self.id;
        let path = format!("/loki/api/v1/rules/{}", encode_segment(namespace));

        let result = match self.after {
            Some(group) => {
                let body = to_yaml(group).into_bytes();
                client.request(Method::POST, &path, body).await
            }
            None => {
                let path = format!("{path}/{}", encode_segment(name));
                client.request(Method::DELETE, &path, vec![]).await
            }
        };
        result.with_context(|| format!("failed to sync rule group {namespace}/{name}"))?;
        Ok(())
    }
}

/// Lists the lines between the common prefix and the common suffix of two texts.
fn diff_lines(before: &str, after: &str) -> String {
    let old: Vec<_> = before.lines().collect();
    let new: Vec<_> = after.lines().collect();

    let common_prefix = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let old = &old[common_prefix..];
    let new = &new[common_prefix..];
    let common_suffix = old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count();

    let mut out = String::new();
    for (sign, lines) in [('-', old), ('+', new)] {
        for line in &lines[..lines.len() - common_suffix] {
            out += &format!("    {sign} {line}\n");
        }
    }
    out
}

/// Percent-encodes a name, so that a slash does not start a new path segment.
fn encode_segment(name: &str) -> String {
    utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds groups in the namespace `ns` from pairs of a name and a `limit`.
    fn groups(names: &[(&str, i64)]) -> Groups {
        let group = |(name, limit): &(&str, i64)| {
            let group = RuleGroup { name: (*name).into(), limit: *limit, ..RuleGroup::default() };
            (GroupId { namespace: "ns".to_owned(), name: (*name).to_owned() }, group)
        };
        names.iter().map(group).collect()
    }

    #[test]
    fn diff_contains_only_changed_groups() {
        let current = groups(&[("a", 1), ("b", 1), ("c", 1)]);
        let desired = groups(&[("b", 2), ("c", 1), ("d", 1)]);
        let all = diff_groups(&current, &desired, |_| true);
        let diff: String = all.iter().map(Change::describe).collect();
        assert!(diff.starts_with("- ns/a\n"), "{diff}");
        assert!(diff.contains("~ ns/b\n    - limit: 1\n    + limit: 2\n+ ns/d\n"), "{diff}");
        assert!(diff_groups(&current, &desired, |_| false).is_empty());
    }
}

//! `skald rules diff` and `skald rules sync`: reconcile the rules on a server with rule files.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use http::{HeaderMap, Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use skald_client::{Client, Connection, Session};
use skald_http_client::Error;
use skald_ruler::rules::{RuleGroup, group_to_yaml};

use super::RuleFiles;
use super::files::read_groups;

/// Arguments of `skald rules diff` and `skald rules sync`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    files: RuleFiles,
    /// Keep namespaces that are not in any file, instead of deleting them
    #[arg(long)]
    keep_others: bool,
    /// Exit with 1 if there are differences
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    connection: Connection,
}

/// Groups by namespace and name.
type Groups = BTreeMap<(String, String), RuleGroup>;

/// A group to create (`before` is `None`), delete (`after` is `None`) or update.
struct Change<'g> {
    name: &'g (String, String),
    before: Option<&'g RuleGroup>,
    after: Option<&'g RuleGroup>,
}

/// Prints the differences and, with `apply`, makes the changes. Returns `false` if `--exit-code` is set and
/// differences remain.
pub(super) async fn run(args: &Args, apply: bool) -> Result<bool> {
    let files = read_groups(&args.files.files)?;
    let desired: Groups = files.into_iter().map(|(ns, group)| ((ns, group.name.clone()), group)).collect();
    let client = Session::new(&args.connection)?.client;
    let current = fetch_groups(&client).await?;
    let namespaces: BTreeSet<_> = desired.keys().map(|(namespace, _)| namespace).collect();
    let changes =
        diff_groups(&current, &desired, |namespace| !args.keep_others || namespaces.contains(namespace));
    for change in &changes {
        print!("{}", change.describe());
    }
    if apply {
        for change in &changes {
            change.apply(&client).await?;
        }
    }
    println!("{} groups {}", changes.len(), if apply { "changed" } else { "differ" });
    Ok(apply || changes.is_empty() || !args.exit_code)
}

async fn fetch_groups(client: &Client) -> Result<Groups> {
    let body = match client.get("/loki/api/v1/rules", &[]).await {
        Ok(body) => body,
        Err(Error::Status { status: StatusCode::NOT_FOUND, .. }) => return Ok(Groups::new()),
        Err(error) => return Err(error).context("failed to fetch rules from the server"),
    };
    let groups: BTreeMap<String, Vec<RuleGroup>> =
        skald_config::yaml::from_str(&String::from_utf8_lossy(&body))
            .context("invalid response from server: expected rule groups")?;
    let with_keys = |(namespace, groups): (String, Vec<RuleGroup>)| {
        groups.into_iter().map(move |group| ((namespace.clone(), group.name.clone()), group))
    };
    Ok(groups.into_iter().flat_map(with_keys).collect())
}

/// Returns the changes that turn `current` into `desired`, in the namespaces for which `is_managed` is true.
fn diff_groups<'g>(
    current: &'g Groups,
    desired: &'g Groups,
    is_managed: impl Fn(&String) -> bool,
) -> Vec<Change<'g>> {
    let names: BTreeSet<_> = current.keys().chain(desired.keys()).collect();
    let change = |name| Change { name, before: current.get(name), after: desired.get(name) };
    let changes = names.into_iter().filter(|(namespace, _)| is_managed(namespace)).map(change);
    changes.filter(|change| change.before != change.after).collect()
}

impl Change<'_> {
    fn describe(&self) -> String {
        let sign = match (self.before, self.after) {
            (None, _) => '+',
            (_, None) => '-',
            _ => '~',
        };
        let mut out = format!("{sign} {}/{}\n", self.name.0, self.name.1);
        let lines = |group: Option<&RuleGroup>| group.map(group_to_yaml).unwrap_or_default();
        let before = lines(self.before);
        let after = lines(self.after);
        let (old, new): (Vec<_>, Vec<_>) = (before.lines().collect(), after.lines().collect());
        // Print only the lines between the common prefix and the common suffix.
        let common_prefix = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
        let common_suffix = (old.len().min(new.len()) - common_prefix)
            .min(old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count());
        for (sign, lines) in [('-', &old), ('+', &new)] {
            for line in &lines[common_prefix..lines.len() - common_suffix] {
                out += &format!("    {sign} {line}\n");
            }
        }
        out
    }

    async fn apply(&self, client: &Client) -> Result<()> {
        let (namespace, name) = self.name;
        // Percent-encode names, so that a slash does not start a new path segment.
        let encode = |segment: &str| utf8_percent_encode(segment, NON_ALPHANUMERIC).to_string();
        let path = format!("/loki/api/v1/rules/{}", encode(namespace));
        let result = match self.after {
            Some(group) => {
                let body = group_to_yaml(group).into_bytes();
                client.request(Method::POST, &path, &[], HeaderMap::new(), body).await
            }
            None => {
                let path = format!("{path}/{}", encode(name));
                client.request(Method::DELETE, &path, &[], HeaderMap::new(), vec![]).await
            }
        };
        result.map(drop).with_context(|| format!("failed to sync rule group {namespace}/{name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds groups in the namespace `ns` from pairs of a name and a `limit`.
    fn groups(names: &[(&str, i64)]) -> Groups {
        let group = |(name, limit): &(&str, i64)| {
            let group = RuleGroup { name: (*name).into(), limit: *limit, ..RuleGroup::default() };
            (("ns".to_owned(), (*name).to_owned()), group)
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

//! Decides which accounts work while the users file is invalid.
//!
//! The edit with the mistake may also revoke or narrow access, so the last valid version must not stay in effect. Neither may one
//! typo lock out every agent. Each entry is therefore read by itself, and works only if it says what it said before. An invalid
//! file thus grants nothing new, and nothing that it no longer lists.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;

use serde_json::Value;

use super::Users;

const SECTIONS: [&str; 3] = ["users:", "tokens:", "groups:"];

impl Users {
    /// Returns those of these accounts and groups that the invalid `yaml` has unchanged. Another account is suspended if `yaml`
    /// still has its hash, and otherwise revoked.
    pub(super) fn confirmed_by(&self, yaml: &str) -> Self {
        let entries: Vec<_> =
            split_entries(yaml).iter().filter_map(|entry| Self::parse(entry).ok()).collect();
        let users = unanimous(entries.iter().flat_map(|entry| &entry.users));
        let groups = unanimous(entries.iter().flat_map(|entry| &entry.groups));
        let tokens = || entries.iter().flat_map(|entry| &entry.tokens);
        let tokens_by_hash = unanimous(tokens());
        // A second entry with its name may be meant to replace a token.
        let hashes_by_name = unanimous(tokens().map(|(hash, account)| (account.name(), hash)));

        let is_separator = |c: char| c.is_whitespace() || "'\"{}[]".contains(c);
        let words = significant_lines(yaml).flat_map(|line| line.split(is_separator));
        let words: HashSet<_> = words.map(|word| word.trim_end_matches(',')).collect();

        let mut confirmed = Self::default();
        for (name, user) in &self.users {
            if users.get(name) == Some(&user) {
                confirmed.users.insert(name.clone(), user.clone());
            } else if words.contains(user.password.as_str()) {
                confirmed.suspended_users.insert(name.clone());
            }
        }
        for (hash, account) in &self.tokens {
            if tokens_by_hash.get(hash) == Some(&account) && hashes_by_name.get(account.name()) == Some(&hash)
            {
                confirmed.tokens.insert(*hash, account.clone());
            } else if words.contains(hash.to_hex().as_str()) {
                confirmed.suspended_tokens.insert(*hash);
            }
        }
        for (name, grants) in &self.groups {
            if groups.get(name) == Some(&grants) {
                confirmed.groups.insert(name.clone(), grants.clone());
            }
        }
        confirmed
    }

    /// Returns what applies while nothing is known of the file.
    pub(super) fn all_suspended(&self) -> Self {
        Self {
            suspended_users: self.users.keys().cloned().collect(),
            suspended_tokens: self.tokens.keys().copied().collect(),
            ..Self::default()
        }
    }
}

/// Returns the keys of `pairs` that always have the same value.
fn unanimous<K: Eq + Hash, V: PartialEq>(pairs: impl Iterator<Item = (K, V)>) -> HashMap<K, V> {
    let mut values = HashMap::<K, Option<V>>::new();
    for (key, value) in pairs {
        match values.get_mut(&key) {
            Some(first) => drop(first.take_if(|first| *first != value)),
            None => drop(values.insert(key, Some(value))),
        }
    }
    values.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

/// Returns one users file for each entry of `yaml`.
fn split_entries(yaml: &str) -> Vec<String> {
    let Ok(sections) = skald_config::yaml::from_str::<BTreeMap<String, Value>>(yaml) else {
        return split_by_indentation(yaml);
    };

    let mut files = Vec::new();
    for (section, entries) in &sections {
        match entries {
            Value::Null => {}
            Value::Array(entries) if SECTIONS.contains(&format!("{section}:").as_str()) => {
                files.extend(entries.iter().map(|entry| format!("{section}: [{entry}]")));
            }
            // A key that has slipped out of its entry may be meant to narrow that entry.
            _ => return split_by_indentation(yaml),
        }
    }
    files
}

/// Like [`split_entries`], for a text whose structure is broken. A line that starts no section and no entry belongs to the entry
/// above it, and so spoils that one if it is misplaced.
fn split_by_indentation(yaml: &str) -> Vec<String> {
    let mut files = Vec::<String>::new();
    let mut section = "";
    let mut entry_indent = None;

    let mut lines = significant_lines(yaml).peekable();
    while let Some(line) = lines.next() {
        let key = line.split('#').next().unwrap_or_default().trim_end();
        let indent = line.len() - line.trim_start().len();
        let is_item = line.split_whitespace().next() == Some("-");

        // The entries below an unknown key, such as `revoked:`, belong to no section that counts.
        let is_unknown_section = indent == 0
            && !is_item
            && key.ends_with(':')
            && lines.peek().is_some_and(|next| next.trim_start().starts_with('-') && next.contains("name:"));

        if is_unknown_section || SECTIONS.iter().any(|name| line.starts_with(name)) {
            section = key;
            entry_indent = None;
            files.push(format!("{line}\n"));
        } else if is_item && *entry_indent.get_or_insert(indent) == indent {
            files.push(format!("{section}\n{line}\n"));
        } else if let Some(file) = files.last_mut() {
            file.extend([line, "\n"]);
        }
    }
    files
}

fn significant_lines(yaml: &str) -> impl Iterator<Item = &str> {
    yaml.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::credentials::Credentials;
    use crate::hash_token;

    fn token(name: &str) -> String {
        format!("{name:-<32}")
    }

    fn entry(name: &str) -> String {
        let hash = hash_token(&token(name)).unwrap();
        format!("  - name: {name}\n    sha256: '{hash}'\n    tenants:\n      - a\n    permissions: [read]\n")
    }

    fn file(entries: &[String]) -> String {
        format!("tokens:\n{}", entries.concat())
    }

    /// Returns the state of the tokens `a`, `b` and `c` after their file was replaced by `yaml`.
    fn states(yaml: &str) -> [&'static str; 3] {
        assert!(Users::parse(yaml).is_err(), "{yaml}");
        let users = Users::parse(&file(&["a", "b", "c"].map(entry))).unwrap().confirmed_by(yaml);
        ["a", "b", "c"].map(|name| match users.by_token(&token(name)) {
            Some(_) => "works",
            None if users.is_suspended(&Credentials::Token(token(name))) => "suspended",
            None => "revoked",
        })
    }

    #[test]
    fn mistake_suspends_only_its_own_entry() {
        for mistake in [
            "    selector: []\n",
            "    selectors: ['{a=\n",
            "selectors: ['{a=\"b\"}']\n",
            "\tx\n",
            "   - x\n",
        ] {
            let yaml = file(&[entry("a") + mistake, entry("c")]);
            assert_eq!(states(&yaml), ["suspended", "revoked", "works"], "{yaml}");
        }
    }

    #[test]
    fn changed_entry_waits_for_a_valid_file() {
        let commented: String = entry("b").lines().map(|line| format!("#{line}\n")).collect();
        let yaml =
            file(&[entry("a").replace("read", "admin"), commented, entry("c"), "  - nme: d\n".to_owned()]);
        assert_eq!(states(&yaml), ["suspended", "revoked", "works"]);
    }

    #[test]
    fn entry_in_an_unknown_section_does_not_work() {
        let yaml = file(&[entry("a"), entry("c"), "revoked:\n".to_owned(), entry("b")]);
        assert_eq!(states(&yaml), ["works", "suspended", "works"]);
    }

    #[test]
    fn reads_the_entries_of_json() {
        let hash = hash_token(&token("a")).unwrap();
        let entry =
            serde_json::json!({"name": "a", "sha256": hash, "tenants": ["a"], "permissions": ["read"]});
        let yaml = serde_json::json!({"tokens": [entry, {"nme": "d"}]}).to_string();
        assert_eq!(states(&yaml), ["works", "revoked", "revoked"]);
    }

    proptest! {
        #[test]
        fn no_typo_keeps_a_removed_account(position in 0..400usize, typo in "[ -~\t\n]{1,3}") {
            let before = Users::parse(&file(&["a", "b", "c"].map(entry))).unwrap();
            let mut yaml = file(&["a", "c"].map(entry));
            yaml.insert_str(position % yaml.len(), &typo);

            let after = before.confirmed_by(&yaml);
            prop_assert!(after.by_token(&token("b")).is_none());
            prop_assert!(after.tokens.iter().all(|(hash, account)| before.tokens[hash] == *account));
        }
    }
}

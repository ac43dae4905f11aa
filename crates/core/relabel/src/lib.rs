//! Prometheus-compatible relabeling of targets, alerts and series.

use std::collections::BTreeMap;

use md5::{Digest as _, Md5};
use serde::de::value::StrDeserializer;
use serde::{Deserialize, Serialize};
use skald_model::label_text::is_label_name;
use skald_regex::{Mode, Regex};

/// The mutable label set that rules operate on, including `__`-prefixed labels.
pub type TargetLabels = BTreeMap<String, String>;

/// An invalid rule. The messages follow Prometheus.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RelabelError(String);

skald_config::with_defaults! {
    /// One rule, in the format of Prometheus' `relabel_config`.
    #[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct RelabelConfig {
        /// The labels whose values are joined and matched against `regex`.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub source_labels: Vec<String> = vec![],
        /// The separator between the joined values.
        pub separator: String = ";".into(),
        /// A regular expression, anchored at both ends.
        pub regex: String = "(.*)".into(),
        /// The modulus for the `hashmod` action.
        pub modulus: u64 = 0,
        /// The label that receives the result.
        pub target_label: String = String::new(),
        /// The replacement template, which may reference capture groups.
        pub replacement: String = "$1".into(),
        /// The action name, case-insensitive.
        pub action: String = "replace".into(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Replace,
    Keep,
    Drop,
    KeepEqual,
    DropEqual,
    HashMod,
    LabelMap,
    LabelDrop,
    LabelKeep,
    Lowercase,
    Uppercase,
}

impl Action {
    fn needs_target_label(self) -> bool {
        matches!(
            self,
            Self::Replace
                | Self::HashMod
                | Self::Lowercase
                | Self::Uppercase
                | Self::KeepEqual
                | Self::DropEqual
        )
    }
}

/// A compiled list of relabeling rules, applied in order.
#[derive(Clone, Debug, Default)]
pub struct Relabeling(Vec<Rule>);

#[derive(Clone, Debug)]
struct Rule {
    config: RelabelConfig,
    action: Action,
    regex: Regex,
}

impl Relabeling {
    /// Compiles the rules.
    ///
    /// # Errors
    /// Fails on an unknown action, an invalid regex, or a missing or invalid field that an action requires. Also
    /// fails on a rule that is to select, but lacks its condition.
    pub fn compile(configs: &[RelabelConfig]) -> Result<Self, RelabelError> {
        configs.iter().map(Rule::compile).collect::<Result<_, _>>().map(Self)
    }

    /// Returns `true` if there are no rules.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the rules in place. Returns `false` if a rule drops the label set.
    pub fn apply(&self, labels: &mut TargetLabels) -> bool {
        self.0.iter().all(|rule| rule.apply(labels))
    }
}

impl Rule {
    fn compile(config: &RelabelConfig) -> Result<Self, RelabelError> {
        let name = config.action.to_lowercase();
        let action = Action::deserialize(StrDeserializer::<serde::de::value::Error>::new(&name))
            .map_err(|_| RelabelError(format!("unknown relabel action {:?}", config.action)))?;
        let regex =
            Regex::new(&config.regex, Mode::Anchored).map_err(|error| RelabelError(error.to_string()))?;

        if action.needs_target_label() {
            let target = &config.target_label;
            if target.is_empty() {
                return Err(RelabelError(format!(
                    "relabel configuration for {name} action requires 'target_label' value"
                )));
            }
            // The target of `replace` is a template, which is checked after its expansion.
            if action != Action::Replace && !is_label_name(target) {
                return Err(RelabelError(format!("{target:?} is invalid 'target_label' for {name} action")));
            }
        }
        if action == Action::HashMod && config.modulus == 0 {
            return Err(RelabelError(
                "relabel configuration for hashmod requires non-zero modulus".to_owned(),
            ));
        }

        let rule = Self { config: config.clone(), action, regex };
        match rule.missing_condition() {
            Some(missing) => Err(RelabelError(format!("relabel configuration for {name} action {missing}"))),
            None => Ok(rule),
        }
    }

    /// Says what a rule lacks that would drop everything, or could never drop what it names.
    fn missing_condition(&self) -> Option<&'static str> {
        let has_source = !self.config.source_labels.is_empty();
        let has_regex = self.config.regex != RelabelConfig::default().regex;
        match self.action {
            Action::Drop | Action::KeepEqual | Action::DropEqual if !has_source => {
                Some("requires 'source_labels'")
            }
            Action::Keep if !has_source && !self.matches("") => Some("requires 'source_labels'"),
            Action::Drop | Action::LabelDrop if !has_regex => {
                Some("requires a 'regex'; the default would drop everything")
            }
            Action::LabelDrop | Action::LabelKeep if self.config.regex.is_empty() => {
                Some("has an empty 'regex'")
            }
            Action::LabelDrop | Action::LabelKeep if has_source => {
                Some("takes no 'source_labels'; put the names into 'regex'")
            }
            _ => None,
        }
    }

    fn apply(&self, labels: &mut TargetLabels) -> bool {
        let config = &self.config;
        let target = &config.target_label;
        let values: Vec<_> = config.source_labels.iter().map(|name| get(labels, name)).collect();
        let source = values.join(&config.separator);

        match self.action {
            Action::Keep => return self.matches(&source),
            Action::Drop => return !self.matches(&source),
            Action::KeepEqual => return source == get(labels, target),
            Action::DropEqual => return source != get(labels, target),
            Action::Replace => self.replace(labels, &source),
            Action::HashMod => set(labels, target.clone(), (hash(&source) % config.modulus).to_string()),
            Action::Lowercase => set(labels, target.clone(), source.to_lowercase()),
            Action::Uppercase => set(labels, target.clone(), source.to_uppercase()),
            Action::LabelMap => self.map_names(labels),
            Action::LabelDrop => labels.retain(|name, _| !self.matches(name)),
            Action::LabelKeep => labels.retain(|name, _| self.matches(name)),
        }
        true
    }

    fn replace(&self, labels: &mut TargetLabels, source: &str) {
        let Some(name) = self.expand(&self.config.target_label, source) else { return };
        if is_label_name(&name) {
            let value = self.expand(&self.config.replacement, source).unwrap_or_default();
            set(labels, name, value);
        }
    }

    /// Copies each label whose name matches to the name that the replacement expands to.
    fn map_names(&self, labels: &mut TargetLabels) {
        let mut copies = Vec::new();
        for (name, value) in labels.iter() {
            if let Some(new_name) = self.expand(&self.config.replacement, name) {
                copies.push((new_name, value.clone()));
            }
        }

        for (name, value) in copies {
            set(labels, name, value);
        }
    }

    fn matches(&self, text: &str) -> bool {
        self.regex.is_match(text.as_bytes())
    }

    /// Expands `template` with the groups captured from `text`. Returns `None` if the regex does not match.
    fn expand(&self, template: &str, text: &str) -> Option<String> {
        let engine = self.regex.engine();
        let mut captures = engine.create_captures();
        engine.captures(text.as_bytes(), &mut captures);
        if !captures.is_match() {
            return None;
        }

        let mut out = Vec::new();
        self.regex.expand(template, text.as_bytes(), &captures, &mut out);
        Some(String::from_utf8_lossy(&out).into_owned())
    }
}

/// Returns the last 8 bytes of the MD5 digest, so that `hashmod` shards as in Prometheus.
fn hash(text: &str) -> u64 {
    let digest = Md5::digest(text.as_bytes());
    u64::from_be_bytes(digest[8..].try_into().expect("an MD5 hash has 16 bytes"))
}

/// Returns the value of a label. A missing label is empty.
fn get<'l>(labels: &'l TargetLabels, name: &str) -> &'l str {
    labels.get(name).map_or("", String::as_str)
}

/// Sets a label, or removes it if `value` is empty.
fn set(labels: &mut TargetLabels, name: String, value: String) {
    if value.is_empty() {
        labels.remove(&name);
    } else {
        labels.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(configure: impl FnOnce(&mut RelabelConfig)) -> Relabeling {
        let mut config = RelabelConfig::default();
        configure(&mut config);
        Relabeling::compile(&[config]).unwrap()
    }

    fn labels(pairs: &[(&str, &str)]) -> TargetLabels {
        pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
    }

    #[test]
    fn replace_expands_groups_and_removes_empty_labels() {
        let replace = rule(|c| {
            c.source_labels = vec!["region".into(), "zone".into()];
            c.regex = "(.+);(.).*".into();
            c.replacement = "${2}-$1".into();
            c.target_label = "short".into();
        });
        let mut target = labels(&[("region", "eu"), ("zone", "west")]);
        assert!(replace.apply(&mut target));
        assert_eq!(target["short"], "w-eu");
        rule(|c| (c.source_labels, c.target_label) = (vec!["none".into()], "zone".into())).apply(&mut target);
        assert!(!target.contains_key("zone"));
    }

    #[test]
    fn keeps_and_drops_targets() {
        let rule_with_action = |action: &str| {
            rule(|c| {
                (c.source_labels, c.regex, c.action) = (vec!["env".into()], "prod".into(), action.into());
            })
        };
        for (env, kept) in [("prod", true), ("production", false)] {
            assert_eq!(rule_with_action("keep").apply(&mut labels(&[("env", env)])), kept);
            assert_eq!(rule_with_action("drop").apply(&mut labels(&[("env", env)])), !kept);
        }
    }

    #[test]
    fn hashmod_matches_prometheus() {
        let hash = rule(|c| {
            (c.source_labels, c.modulus, c.target_label, c.action) =
                (vec!["a".into()], 8, "shard".into(), "HashMod".into());
        });
        let mut target = labels(&[("a", "server-17")]);
        hash.apply(&mut target);
        assert_eq!(target["shard"], "0");
    }

    #[test]
    fn refuses_rule_without_its_condition() {
        let compile = |yaml| Relabeling::compile(&[skald_config::yaml::from_str(yaml).unwrap()]);
        for (yaml, missing) in [
            ("{action: drop, regex: kube-system}", "source_labels"),
            ("{action: keep, regex: prod}", "source_labels"),
            ("{action: drop, source_labels: [a]}", "regex"),
            ("{action: labeldrop, source_labels: [a]}", "regex"),
            ("{action: labelkeep, regex: ''}", "regex"),
        ] {
            assert!(compile(yaml).unwrap_err().to_string().contains(missing), "{yaml}");
        }
        compile("{action: drop, source_labels: [a], regex: ''}").unwrap();
    }
}

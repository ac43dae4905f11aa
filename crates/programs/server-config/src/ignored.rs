//! Reporting of Loki settings that Skald accepts but ignores.

use std::collections::BTreeMap;

/// A Loki key, variable or flag that was set but has no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IgnoredSetting {
    /// The name as the user wrote it.
    pub name: String,
    /// Why it has no effect.
    pub reason: IgnoreReason,
}

/// Why a setting is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoreReason {
    /// Skald does not need the setting, or provides the behavior automatically.
    Unneeded,
    /// The setting tunes Loki's performance. Skald has its own tuning settings.
    Tuning,
    /// The feature is missing or configured by another key. Holds an explanation for the user.
    Unsupported(&'static str),
}

/// Ignored settings, grouped by reason.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct IgnoredSummary {
    /// Comma-separated names of the settings that Skald does not need.
    pub unneeded: String,
    /// Comma-separated names of the performance tuning settings.
    pub tuning: String,
    /// The settings whose feature Skald lacks.
    pub unsupported: Vec<UnsupportedSetting>,
}

/// A setting whose feature is missing, or is configured by another key.
#[derive(Debug, PartialEq, Eq)]
pub struct UnsupportedSetting {
    /// The key or flag.
    pub name: String,
    /// What the user loses, or can use instead.
    pub explanation: &'static str,
}

impl IgnoredSummary {
    /// Groups `ignored` by reason.
    pub fn new(ignored: &[IgnoredSetting]) -> Self {
        let mut unneeded = Vec::new();
        let mut tuning = Vec::new();
        let mut unsupported = Vec::new();

        for IgnoredSetting { name, reason } in ignored {
            match reason {
                IgnoreReason::Unneeded => unneeded.push(name.as_str()),
                IgnoreReason::Tuning => tuning.push(name.as_str()),
                IgnoreReason::Unsupported(explanation) => {
                    unsupported.push(UnsupportedSetting { name: name.clone(), explanation });
                }
            }
        }

        Self { unneeded: join_by_section(&unneeded), tuning: join_by_section(&tuning), unsupported }
    }

    /// Formats the summary as human-readable lines.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for UnsupportedSetting { name, explanation } in &self.unsupported {
            lines.push(format!("{name}: {explanation}"));
        }
        if !self.tuning.is_empty() {
            lines.push(format!("ignored (Skald has its own performance settings): {}", self.tuning));
        }
        if !self.unneeded.is_empty() {
            lines.push(format!("ignored (not needed by Skald): {}", self.unneeded));
        }
        lines
    }
}

/// Joins names with commas and groups those in the same section: `a.{b, c}`.
fn join_by_section(names: &[&str]) -> String {
    let mut sections: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for name in names {
        let (section, key) = name.rsplit_once('.').unwrap_or(("", name));
        sections.entry(section).or_default().push(key);
    }

    let groups = sections.into_iter().map(|(section, keys)| match (section, &keys[..]) {
        ("", keys) => keys.join(", "),
        (section, [key]) => format!("{section}.{key}"),
        (section, keys) => format!("{section}.{{{}}}", keys.join(", ")),
    });
    groups.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_settings_by_reason() {
        let ignored = |name: &str, reason| IgnoredSetting { name: name.into(), reason };
        let summary = IgnoredSummary::new(&[
            ignored("analytics", IgnoreReason::Unneeded),
            ignored("frontend.encoding", IgnoreReason::Tuning),
            ignored("common.ring.kvstore", IgnoreReason::Unneeded),
            ignored("frontend.max_body_size", IgnoreReason::Tuning),
            ignored("ruler", IgnoreReason::Unsupported("no rules")),
        ]);
        assert_eq!(
            summary.lines(),
            [
                "ruler: no rules",
                "ignored (Skald has its own performance settings): frontend.{encoding, max_body_size}",
                "ignored (not needed by Skald): analytics, common.ring.kvstore",
            ]
        );
        assert!(IgnoredSummary::new(&[]).lines().is_empty());
    }
}

//! Validates and compiles the rules of a tenant.

use skald_logql::ast::{LineOp, LineOperand, Stage};
use skald_logql::{Dialect, Expr, LogQuery, parse_with_budget};
use skald_model::limits::{IngestionRule, RuleAction};
use skald_regex::{Mode, RegexBudget};
use xxhash_rust::xxh3::xxh3_64;

use crate::regex_mask::RegexMask;
use crate::{credentials, spans};

/// Each rule has counters, and each pushed stream is checked against each rule.
const MAX_RULES: usize = 100;
const MAX_NAME_BYTES: usize = 64;
/// The memory for the regular expressions of all rules of a tenant.
const MAX_REGEX_BYTES: usize = 8 << 20;
/// The name of the rule that stands for the setting `mask_credentials`.
const CREDENTIALS_RULE: &str = "credentials";

/// The compiled rules of a tenant, in the order of their configuration. The built-in masks are the last rule.
#[derive(Debug, Default)]
pub struct RuleSet {
    rules: Vec<Rule>,
}

/// A compiled rule.
#[derive(Debug)]
pub struct Rule {
    /// Unique within its set.
    pub name: String,
    /// The LogQL query that selects the entries.
    pub query: String,
    /// What happens to them.
    pub action: RuleAction,
    pub(crate) compiled: LogQuery,
    pub(crate) effect: Effect,
}

#[derive(Debug)]
pub(crate) enum Effect {
    /// Discards all but the fraction `rate`. The `seed` makes the samples of two rules independent.
    Discard {
        rate: f64,
        seed: u64,
    },
    MaskRegex(RegexMask),
    MaskCredentials,
}

/// A rule that cannot be applied. The message names the rule and the setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("ingestion_rules: rule {name:?}: {reason}")]
pub struct InvalidRule {
    name: String,
    reason: String,
}

impl InvalidRule {
    fn new(name: &str, reason: impl Into<String>) -> Self {
        Self { name: name.to_owned(), reason: reason.into() }
    }
}

impl RuleSet {
    /// Compiles the settings `ingestion_rules` and `mask_credentials`.
    ///
    /// # Errors
    /// Fails on the first rule that is invalid or exceeds a limit.
    pub fn new(settings: &[IngestionRule], mask_credentials: bool) -> Result<Self, InvalidRule> {
        let mut budget = RegexBudget::new(MAX_REGEX_BYTES);
        let mut rules = Vec::new();
        for rule in settings {
            check_name(&rule.name, &rules)?;
            let effect = compile_effect(rule, &mut budget)?;
            rules.push(Rule::new(&rule.name, &rule.query, rule.action, effect, &mut budget)?);
        }

        if mask_credentials {
            rules.push(Rule::new(
                CREDENTIALS_RULE,
                "{}",
                RuleAction::Mask,
                Effect::MaskCredentials,
                &mut budget,
            )?);
        }
        Ok(Self { rules })
    }

    /// Returns the rules in the order in which they are applied.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Returns `text` without credentials, and without what any mask matches. It is for a text that quotes entries whose streams
    /// are unknown, so the queries of the masks do not count.
    pub fn mask_text(&self, text: &str) -> String {
        let mut found = credentials::find_in_text(text.as_bytes());
        for rule in &self.rules {
            if let Effect::MaskRegex(regex) = &rule.effect {
                regex.find(text.as_bytes(), |span| found.push(span));
            }
        }
        spans::replace_in_text(text, &mut found)
    }

    pub(crate) fn masks_credentials(&self) -> bool {
        self.rules.last().is_some_and(|rule| matches!(rule.effect, Effect::MaskCredentials))
    }
}

impl Rule {
    fn new(
        name: &str,
        query: &str,
        action: RuleAction,
        effect: Effect,
        budget: &mut RegexBudget,
    ) -> Result<Self, InvalidRule> {
        let invalid_query =
            |reason: &dyn std::fmt::Display| InvalidRule::new(name, format!("query: {reason}"));
        let parsed = parse_with_budget(query, Dialect::Extended, budget);
        let log = match parsed.map_err(|error| invalid_query(&error))? {
            Expr::Log(log) if log.range.is_none() => log,
            _ => return Err(invalid_query(&"expected a stream selector with optional filters")),
        };
        if action != RuleAction::Mask && log.stages.iter().any(is_empty_filter) {
            return Err(invalid_query(
                &"a line filter is empty, so it would discard every line; set it or remove it",
            ));
        }
        if !log.stages.iter().all(only_selects) {
            return Err(invalid_query(
                &"only filters and the parsers json, logfmt, regexp and pattern are allowed; a rule does not \
                  rewrite entries",
            ));
        }

        let compiled = LogQuery::compile(&log);
        if let Some(error) = &compiled.deferred_error {
            return Err(invalid_query(error));
        }
        Ok(Self { name: name.to_owned(), query: query.to_owned(), action, compiled, effect })
    }
}

/// Returns `true` for a filter that every line passes because it lacks its text, as after the expansion of an unset variable.
fn is_empty_filter(stage: &Stage) -> bool {
    let Stage::LineFilter(filter) = stage else { return false };
    let is_empty = |operand: &LineOperand| match operand {
        LineOperand::Text(text) => text.is_empty(),
        LineOperand::Regex(regex) => regex.pattern().is_empty(),
        LineOperand::Ip(_) | LineOperand::Pattern(_) | LineOperand::Entry(_) => false,
    };
    matches!(filter.op, LineOp::Contains | LineOp::Matches) && filter.alternatives.iter().any(is_empty)
}

fn only_selects(stage: &Stage) -> bool {
    match stage {
        Stage::LineFilter(_) | Stage::LabelFilter(_) => true,
        Stage::Json(_) | Stage::Logfmt { .. } | Stage::Regexp(_) | Stage::Pattern(_) | Stage::Field(_) => {
            true
        }
        Stage::LineFormat(_) | Stage::Unpack | Stage::Decolorize => false,
        Stage::LabelFormat(_) | Stage::Drop(_) | Stage::Keep(_) => false,
    }
}

fn check_name(name: &str, earlier: &[Rule]) -> Result<(), InvalidRule> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    let reason = if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(is_valid) {
        format!("expected a name of 1 to {MAX_NAME_BYTES} letters, digits, '_', '-' and '.'")
    } else if name == CREDENTIALS_RULE {
        "this name is reserved for mask_credentials".to_owned()
    } else if earlier.iter().any(|rule| rule.name == name) {
        "another rule has this name".to_owned()
    } else if earlier.len() == MAX_RULES {
        format!("a tenant can have {MAX_RULES} rules")
    } else {
        return Ok(());
    };
    Err(InvalidRule::new(name, reason))
}

fn compile_effect(rule: &IngestionRule, budget: &mut RegexBudget) -> Result<Effect, InvalidRule> {
    let seed = xxh3_64(rule.name.as_bytes());
    let reason = match (rule.action, &rule.regex, rule.rate) {
        (RuleAction::Drop, None, None) => return Ok(Effect::Discard { rate: 0.0, seed }),
        (RuleAction::Sample, None, Some(rate)) if (0.0..=1.0).contains(&rate) => {
            return Ok(Effect::Discard { rate, seed });
        }
        (RuleAction::Mask, Some(regex), None) if !regex.is_empty() => {
            let regex = budget.compile(regex, Mode::Search);
            return regex
                .map(|regex| Effect::MaskRegex(RegexMask::new(regex)))
                .map_err(|e| InvalidRule::new(&rule.name, format!("regex: {e}")));
        }
        (RuleAction::Drop, ..) => "drop takes no regex and no rate; put filters into the query",
        (RuleAction::Sample, ..) => "sample takes a rate from 0 to 1, the fraction to keep, and no regex",
        (RuleAction::Mask, ..) => "mask takes a regex that matches the text to mask, and no rate",
    };
    Err(InvalidRule::new(&rule.name, reason))
}

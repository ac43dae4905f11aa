//! Label policies: the streams that a request may see.
//!
//! A *multi-tenant ID*, such as `a|b`, names all the tenants that one query reads.

mod containment;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use skald_regex::RegexBudget;

use crate::error::{Error, Result};
use crate::label_text::parse_printed_matchers;
use crate::labels::LabelsRef;
use crate::matcher::{Matcher, Selector};
use crate::tenant::TenantId;

/// The delimiters of [`LabelPolicy::prefix`]. No query, selector or tenant ID starts with `@`, and the text
/// form of a policy has no empty line.
const PREFIX_START: &str = "@policy ";
const PREFIX_END: &str = "\n\n";

/// The streams of each tenant that a request may see. The default is unrestricted, and clones are cheap.
///
/// A policy is a conjunction of clauses, each a union of selectors for one tenant. It applies to stream labels
/// only. It does not grant access to a tenant: a tenant without clauses is not restricted.
///
/// The text form has one line per clause, with the tenant and the selectors separated by tabs. An unrestricted
/// policy is the empty string.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LabelPolicy(Option<Arc<[Clause]>>);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Clause {
    tenant: TenantId,
    any_of: Arc<[Selector]>,
}

impl LabelPolicy {
    /// Returns `true` if the policy allows every stream of every tenant.
    pub fn is_unrestricted(&self) -> bool {
        self.0.is_none()
    }

    /// Narrows the policy to the streams of `tenant` that match at least one of `selectors`. An empty list
    /// therefore hides the whole tenant, and the selector `{}` hides nothing. Any policies on `selectors` are ignored.
    pub fn restrict(&mut self, tenant: &TenantId, selectors: Vec<Selector>) {
        if selectors.iter().any(|selector| selector.matchers.is_empty()) {
            return;
        }

        let any_of: Arc<[Selector]> = selectors.into_iter().map(|s| Selector::new(s.matchers)).collect();
        let mut clauses = self.clauses().to_vec();
        for tenant in tenant.tenants() {
            let clause = Clause { tenant, any_of: Arc::clone(&any_of) };
            if !clauses.contains(&clause) {
                clauses.push(clause);
            }
        }
        self.0 = Some(clauses.into());
    }

    /// Returns `true` if the stream of `tenant` with `labels` is visible. For a multi-tenant ID, it must be
    /// visible in all of the tenants.
    pub fn allows(&self, tenant: &TenantId, labels: LabelsRef<'_>) -> bool {
        self.for_tenant(tenant).evaluate(|matcher| matcher.matches(labels.get(&matcher.name).unwrap_or("")))
    }

    /// Returns the part of the policy that concerns `tenant`, which may be a multi-tenant ID.
    pub fn for_tenant(&self, tenant: &TenantId) -> Self {
        let clauses: Vec<Clause> = self.tenant_clauses(tenant).cloned().collect();
        if clauses.is_empty() { Self::default() } else { Self(Some(clauses.into())) }
    }

    /// Returns selectors for the streams of `tenant` that the policy allows and that match any of `selectors`.
    /// An empty list stands for all streams. The result holds the policy at most once, so that its size is
    /// not multiplied by the number of selectors.
    pub fn apply(&self, tenant: &TenantId, mut selectors: Vec<Selector>) -> Vec<Selector> {
        let mut policy = self.for_tenant(tenant);
        if policy.is_unrestricted() {
            return selectors;
        }

        // Several selectors become one more clause of the policy, which is then attached to the empty selector `{}`.
        if selectors.len() > 1 {
            policy.restrict(tenant, std::mem::take(&mut selectors));
        }
        vec![Selector { policy, ..selectors.pop().unwrap_or_default() }]
    }

    /// Returns the selectors of each clause, regardless of its tenant.
    pub fn unions(&self) -> impl Iterator<Item = &[Selector]> {
        self.clauses().iter().map(|clause| &*clause.any_of)
    }

    /// Evaluates all clauses, regardless of their tenants. See [`Selector::evaluate`].
    pub fn evaluate(&self, test: impl Fn(&Matcher) -> bool) -> bool {
        self.unions().all(|any_of| any_of.iter().any(|selector| selector.matchers.iter().all(&test)))
    }

    /// Returns the text that carries the policy in front of a query, a selector or a tenant ID. It is empty
    /// for an unrestricted policy.
    ///
    /// Unlike a separate field, a prefix cannot be left out of a cache key, and a receiver that does not know
    /// about policies fails to parse it instead of ignoring it.
    pub fn prefix(&self) -> String {
        if self.is_unrestricted() { String::new() } else { format!("{PREFIX_START}{self}{PREFIX_END}") }
    }

    /// Splits `text` into the policy in its [prefix](Self::prefix) and the rest.
    ///
    /// # Errors
    /// Fails if the prefix is malformed, or if its regexes exceed `budget`.
    pub fn split_prefix<'a>(text: &'a str, budget: &mut RegexBudget) -> Result<(Self, &'a str)> {
        let Some(text) = text.strip_prefix(PREFIX_START) else { return Ok((Self::default(), text)) };
        let (policy, rest) = text.split_once(PREFIX_END).ok_or_else(|| invalid("it has no end"))?;
        Ok((Self::parse(policy, budget)?, rest))
    }

    fn parse(text: &str, budget: &mut RegexBudget) -> Result<Self> {
        let mut policy = Self::default();
        for line in text.lines() {
            let mut fields = line.split('\t');
            let tenant = TenantId::new(fields.next().unwrap_or("")).map_err(invalid)?;
            let selectors: Result<Vec<Selector>> =
                fields.map(|field| parse_printed_matchers(field, budget).map_err(invalid)).collect();
            policy.restrict(&tenant, selectors?);
        }
        Ok(policy)
    }

    fn clauses(&self) -> &[Clause] {
        self.0.as_deref().unwrap_or_default()
    }

    fn tenant_clauses<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = &'a Clause> {
        self.clauses().iter().filter(|c| tenant.as_str().split('|').any(|id| id == c.tenant.as_str()))
    }
}

impl fmt::Display for LabelPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, clause) in self.clauses().iter().enumerate() {
            if i > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{}", clause.tenant)?;
            for selector in clause.any_of.iter() {
                write!(f, "\t{selector}")?;
            }
        }
        Ok(())
    }
}

impl FromStr for LabelPolicy {
    type Err = Error;

    /// Parses the output of `Display`.
    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text, &mut RegexBudget::standalone())
    }
}

fn invalid(reason: impl fmt::Display) -> Error {
    Error::invalid(format!("invalid label policy: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Labels;
    use crate::label_text::{parse_printed_selector, parse_selector};

    fn allows(policy: &LabelPolicy, tenant: &str, pairs: &[(&str, &str)]) -> bool {
        let labels = Labels::from_pairs(pairs.iter().copied());
        policy.allows(&TenantId::parse_multi(tenant).unwrap(), labels.as_ref())
    }

    #[test]
    fn is_a_conjunction_of_unions_for_each_tenant() {
        let policy: LabelPolicy = "a\t{ns=\"x\"}\t{ns=\"y\"}\na\t{env!=\"dev\"}\nb".parse().unwrap();
        assert!(allows(&policy, "a", &[("ns", "x")]));
        assert!(allows(&policy, "a", &[("ns", "y"), ("env", "prod")]));
        assert!(!allows(&policy, "a", &[("ns", "y"), ("env", "dev")]));
        assert!(!allows(&policy, "a", &[("env", "prod")]));
        assert!(!allows(&policy, "b", &[("ns", "x")]));
        assert!(!allows(&policy, "a|b", &[("ns", "x")]));
        assert!(allows(&policy, "c", &[]));
        assert!(policy.for_tenant(&TenantId::new("c").unwrap()).is_unrestricted());
    }

    #[test]
    fn empty_selector_hides_nothing() {
        assert!("a\t{ns=\"x\"}\t{}".parse::<LabelPolicy>().unwrap().is_unrestricted());
    }

    #[test]
    fn applied_selectors_match_visible_streams_and_round_trip() {
        let policy = "a\t{ns=\"x\"}\nb".parse::<LabelPolicy>().unwrap();
        let tenant = TenantId::new("a").unwrap();
        let api = r#"{app="api"}"#;
        let web = r#"{app="web"}"#;
        for texts in [&[][..], &[api], &[api, web], &[api, "{}"]] {
            let requested: Vec<_> = texts.iter().map(|text| parse_printed_selector(text).unwrap()).collect();
            let [applied] = &policy.apply(&tenant, requested.clone())[..] else { panic!("{texts:?}") };
            assert_eq!(&parse_printed_selector(&applied.to_string()).unwrap(), applied);
            assert!(parse_selector(&applied.to_string()).is_err());
            for (app, ns) in [("api", "x"), ("web", "x"), ("db", "x"), ("api", "y"), ("api", "")] {
                let labels = Labels::from_pairs([("app", app), ("ns", ns)]);
                let is_requested = texts.is_empty() || requested.iter().any(|s| s.matches(labels.as_ref()));
                assert_eq!(applied.matches(labels.as_ref()), is_requested && ns == "x", "{texts:?} {labels}");
            }
        }
    }

    #[test]
    fn text_form_round_trips() {
        for text in ["", "a", "a\t{ns=~\"x\\t|\\n\", b!=\"\"}\t{c=\"}\"}\nb\t{d=\"e\"}"] {
            assert_eq!(text.parse::<LabelPolicy>().unwrap().to_string(), text);
        }
        for text in ["\n", "a\t", "a\t{ns}", "a/b\t{ns=\"x\"}"] {
            assert!(text.parse::<LabelPolicy>().is_err(), "{text:?}");
        }
    }
}

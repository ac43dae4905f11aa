//! Label policies: the streams that a request may see.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::label_text::parse_printed_selector;
use crate::labels::LabelsRef;
use crate::matcher::Selector;
use crate::tenant::TenantId;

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
    /// therefore hides the whole tenant, and the selector `{}` hides nothing.
    pub fn restrict(&mut self, tenant: &TenantId, selectors: Vec<Selector>) {
        if selectors.iter().any(|selector| selector.matchers.is_empty()) {
            return;
        }
        let any_of: Arc<[Selector]> = selectors.into();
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
        self.clauses_of(tenant).all(|clause| clause.any_of.iter().any(|selector| selector.matches(labels)))
    }

    /// Returns the part of the policy that concerns `tenant`, which may be a multi-tenant ID.
    pub fn for_tenant(&self, tenant: &TenantId) -> Self {
        let clauses: Vec<Clause> = self.clauses_of(tenant).cloned().collect();
        Self((!clauses.is_empty()).then(|| clauses.into()))
    }

    fn clauses(&self) -> &[Clause] {
        self.0.as_deref().unwrap_or_default()
    }

    fn clauses_of<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = &'a Clause> {
        self.clauses().iter().filter(|c| tenant.as_str().split('|').any(|id| id == c.tenant.as_str()))
    }
}

impl fmt::Display for LabelPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, clause) in self.clauses().iter().enumerate() {
            write!(f, "{}{}", if i > 0 { "\n" } else { "" }, clause.tenant)?;
            clause.any_of.iter().try_for_each(|selector| write!(f, "\t{selector}"))?;
        }
        Ok(())
    }
}

impl FromStr for LabelPolicy {
    type Err = Error;

    /// Parses the output of `Display`. Not meant for text from clients, since regexes have no shared budget.
    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: String| Error::invalid(format!("invalid label policy: {reason}"));
        let mut policy = Self::default();
        for line in text.lines() {
            let mut fields = line.split('\t');
            let tenant = TenantId::new(fields.next().unwrap_or("")).map_err(|e| invalid(e.to_string()))?;
            let selectors: Result<Vec<Selector>> =
                fields.map(|field| parse_printed_selector(field).map_err(invalid)).collect();
            policy.restrict(&tenant, selectors?);
        }
        Ok(policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Labels;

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
    fn text_form_round_trips() {
        for text in ["", "a", "a\t{ns=~\"x\\t|\\n\", b!=\"\"}\t{c=\"}\"}\nb\t{d=\"e\"}"] {
            assert_eq!(text.parse::<LabelPolicy>().unwrap().to_string(), text);
        }
        for text in ["\n", "a\t", "a\t{ns}", "a/b\t{ns=\"x\"}"] {
            assert!(text.parse::<LabelPolicy>().is_err(), "{text:?}");
        }
    }
}

//! Query rewriting for multi-tenant queries. The query runs once per tenant, with the tenant ID in the
//! `__tenant_id__` label.

use skald_model::{MatchOp, Matcher, TenantId};

use crate::ast::{LabelFormat, LabelFormatValue, LogExpr, MetricExpr, Stage};

/// The label that identifies the tenant of an entry or series.
pub const TENANT_LABEL: &str = "__tenant_id__";

/// Rewrites a multi-tenant log query for one tenant.
///
/// Matchers on `__tenant_id__` are evaluated against `tenant` and removed, and a `label_format` stage adds
/// the label to every entry. If a matcher rejects the tenant, the rewritten selector matches no stream. The
/// label policy keeps only the tenant's clauses.
#[must_use]
pub fn log_for_tenant(log: &LogExpr, tenant: &TenantId) -> LogExpr {
    let mut out = log.clone();
    out.selector.policy = log.selector.policy.for_tenant(tenant);

    let tenant = tenant.as_str();
    let matchers = &mut out.selector.matchers;
    let is_rejected = matchers.iter().any(|matcher| is_tenant_matcher(matcher) && !matcher.matches(tenant));
    matchers.retain(|matcher| !is_tenant_matcher(matcher));
    if is_rejected {
        // No stored stream has this label, so the selector matches nothing.
        matchers.extend(Matcher::new(TENANT_LABEL, MatchOp::Equal, tenant));
    }

    let label = LabelFormat { name: TENANT_LABEL.into(), value: LabelFormatValue::Template(tenant.into()) };
    out.stages.insert(0, Stage::LabelFormat(vec![label]));
    out
}

/// Like [`log_for_tenant`], for a metric query.
#[must_use]
pub fn metric_for_tenant(metric: &MetricExpr, tenant: &TenantId) -> MetricExpr {
    let mut out = metric.clone();
    for range in out.ranges_mut() {
        range.log = log_for_tenant(&range.log, tenant);
    }
    out
}

fn is_tenant_matcher(matcher: &Matcher) -> bool {
    &*matcher.name == TENANT_LABEL
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Expr, canonical, parse};

    #[track_caller]
    fn assert_rewrites(query: &str, expected: &str) {
        let rewritten = canonical(&match parse(query).unwrap() {
            Expr::Log(log) => Expr::Log(log_for_tenant(&log, &TenantId::new("a").unwrap())),
            Expr::Metric(metric) => Expr::Metric(metric_for_tenant(&metric, &TenantId::new("a").unwrap())),
        });
        assert_eq!(rewritten, expected);
        assert_eq!(canonical(&parse(&rewritten).unwrap()), expected, "rewritten query must round-trip");
    }

    #[test]
    fn injects_tenant_label_and_resolves_matchers() {
        assert_rewrites(r#"{app="x"} |= "y""#, r#"{app="x"} | label_format __tenant_id__="a" |= "y""#);
        assert_rewrites(
            r#"sum by (__tenant_id__) (rate({app="x", __tenant_id__=~"a|b"}[1m]))"#,
            r#"sum by (__tenant_id__)(rate({app="x"} | label_format __tenant_id__="a"[1m]))"#,
        );
        assert_rewrites(
            r#"{app="x", __tenant_id__!="a"}"#,
            r#"{app="x", __tenant_id__="a"} | label_format __tenant_id__="a""#,
        );
    }
}

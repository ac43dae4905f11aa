//! Decides in which tenant a Kubernetes object's rules run.
//!
//! Such rules have no account, and read all streams of their tenant. Whoever can create an object in a namespace must
//! therefore get only the tenants that the configuration names for that namespace.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail};
use skald_model::TenantId;
use skald_regex::{Mode, Regex};

/// The key of the namespaces that may name any tenant.
const ANY_TENANT: &str = "*";

type NamespacesByTenant = BTreeMap<TenantId, Vec<Regex>>;

/// The Kubernetes namespaces whose rules may run in each tenant.
#[derive(Debug)]
pub(crate) struct Tenancy {
    default_tenant: TenantId,
    namespaces: NamespacesByTenant,
    /// The namespaces that may name any tenant.
    trusted: Vec<Regex>,
}

impl Tenancy {
    /// Compiles the setting `ruler.kubernetes.namespaces`. Unless that lists `default_tenant`, this tenant is open to the
    /// namespace `only_namespace`, or to all without one.
    ///
    /// # Errors
    /// Fails on an invalid tenant or regular expression.
    pub(crate) fn new(
        default_tenant: TenantId,
        setting: &BTreeMap<String, Vec<String>>,
        only_namespace: Option<&str>,
    ) -> Result<Self> {
        let fallback = compile(&[only_namespace.unwrap_or(".*").to_owned()])?;
        let (mut namespaces, trusted) = compile_setting(setting)?;
        namespaces.entry(default_tenant.clone()).or_insert(fallback);
        Ok(Self { default_tenant, namespaces, trusted })
    }

    /// Checks the setting `ruler.kubernetes.namespaces`.
    pub(super) fn validate(setting: &BTreeMap<String, Vec<String>>) -> Result<()> {
        compile_setting(setting).map(drop)
    }

    pub(crate) fn default_tenant(&self) -> &TenantId {
        &self.default_tenant
    }

    /// Returns the tenant of an object in `namespace`. One that has `declared` none gets the default tenant if it may, and
    /// otherwise the only tenant of its namespace.
    pub(crate) fn resolve(&self, namespace: &str, declared: Option<&str>) -> Result<TenantId> {
        let tenant = match declared {
            Some(name) => TenantId::new(name)?,
            None => self.implied_tenant(namespace).clone(),
        };

        // Whoever may create an object could otherwise read the audit log through its alerts.
        if tenant.is_audit() {
            bail!("the tenant {tenant} cannot have rules");
        }
        if !self.allows(namespace, &tenant) {
            bail!(
                "rules from the namespace {namespace} may not run in the tenant {tenant}: annotate the resource with \
                 another skald/tenant, or list the namespace for this one in ruler.kubernetes.namespaces"
            );
        }
        Ok(tenant)
    }

    fn implied_tenant(&self, namespace: &str) -> &TenantId {
        let allowed: Vec<_> =
            self.namespaces.keys().filter(|tenant| self.allows(namespace, tenant)).collect();
        if let [only] = allowed[..] { only } else { &self.default_tenant }
    }

    fn allows(&self, namespace: &str, tenant: &TenantId) -> bool {
        let mut patterns = self.namespaces.get(tenant).into_iter().flatten().chain(&self.trusted);
        patterns.any(|pattern| pattern.is_match(namespace.as_bytes()))
    }
}

/// Returns the namespaces of each tenant, and those that may name any tenant.
fn compile_setting(setting: &BTreeMap<String, Vec<String>>) -> Result<(NamespacesByTenant, Vec<Regex>)> {
    let mut namespaces = BTreeMap::new();
    let mut trusted = Vec::new();
    for (tenant, patterns) in setting {
        if tenant == ANY_TENANT {
            trusted = compile(patterns)?;
        } else {
            namespaces.insert(parse_tenant(tenant)?, compile(patterns)?);
        }
    }
    Ok((namespaces, trusted))
}

fn parse_tenant(name: &str) -> Result<TenantId> {
    TenantId::new(name).map_err(|error| anyhow!("ruler.kubernetes.namespaces: {error}"))
}

fn compile(patterns: &[String]) -> Result<Vec<Regex>> {
    let compile_one = |pattern: &String| {
        Regex::new(pattern, Mode::Anchored)
            .map_err(|error| anyhow!("ruler.kubernetes.namespaces: invalid expression {pattern:?}: {error}"))
    };
    patterns.iter().map(compile_one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenancy(setting: &str, only_namespace: Option<&str>) -> Result<Tenancy> {
        let setting = skald_config::yaml::from_str(setting).unwrap();
        let tenancy = Tenancy::new(TenantId::new("shared").unwrap(), &setting, only_namespace);
        assert_eq!(Tenancy::validate(&setting).is_ok(), tenancy.is_ok());
        tenancy
    }

    fn resolve(tenancy: &Tenancy, namespace: &str, declared: Option<&str>) -> String {
        tenancy
            .resolve(namespace, declared)
            .map_or_else(|_| "refused".to_owned(), |tenant| tenant.to_string())
    }

    #[test]
    fn allows_only_the_default_tenant_by_default() {
        let open = tenancy("{}", None).unwrap();
        let tenants = [None, Some("shared"), Some("b")].map(|declared| resolve(&open, "web", declared));
        assert_eq!(tenants, ["shared", "shared", "refused"]);

        let closed = tenancy("{}", Some("logging")).unwrap();
        assert_eq!(
            ["logging", "web"].map(|namespace| resolve(&closed, namespace, None)),
            ["shared", "refused"]
        );
    }

    #[test]
    fn gives_a_namespace_only_its_tenants() {
        let setting = r#"{"*": [logging], shared: [infra], a: [web, "a-.*", both], b: [both]}"#;
        let tenancy = tenancy(setting, None).unwrap();
        for (namespace, declared, expected) in [
            ("logging", None, "shared"),
            ("logging", Some("unlisted"), "unlisted"),
            ("logging", Some("_audit"), "refused"),
            ("infra", None, "shared"),
            ("a-1", None, "a"),
            ("web", Some("b"), "refused"),
            ("web", Some("shared"), "refused"),
            ("web2", Some("a"), "refused"),
            ("both", Some("b"), "b"),
            ("both", None, "refused"),
            ("other", None, "refused"),
        ] {
            assert_eq!(resolve(&tenancy, namespace, declared), expected, "{namespace} {declared:?}");
        }
    }

    #[test]
    fn rejects_invalid_settings() {
        for setting in [r#"{a: ["("]}"#, "{a/b: [web]}"] {
            assert!(tenancy(setting, None).is_err(), "{setting}");
        }
    }
}

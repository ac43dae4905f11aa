//! Decides who may see and cancel a running query. The text of a query is sensitive, because it can reveal stream
//! labels and search terms.

use std::sync::Arc;

use skald_auth::{Account, Permission};
use skald_model::{LabelPolicy, TenantId};

/// The sender of a read request.
#[derive(Clone)]
pub(crate) struct Owner {
    /// May name several tenants (`a|b`).
    pub(super) tenant: TenantId,
    /// `None` if authentication is disabled.
    pub(super) account: Option<Arc<Account>>,
    pub(super) policy: LabelPolicy,
}

impl Owner {
    /// Returns `true` if `viewer` reads all tenants of this owner's queries, and is either unrestricted in them
    /// or the owner. Behind a gateway, many users share one account and differ only in their policies.
    pub(crate) fn is_visible_to(&self, viewer: &Self) -> bool {
        let policy = viewer.policy.for_tenant(&self.tenant);
        let is_owner = self.has_account(viewer.account.as_deref()) && policy == self.policy;
        self.is_within(&viewer.tenant) && (policy.is_unrestricted() || is_owner)
    }

    /// Returns `true` if `scope` names all tenants of this owner's queries.
    pub(crate) fn is_within(&self, scope: &TenantId) -> bool {
        self.tenant.tenants().all(|tenant| scope.tenants().any(|own| own == tenant))
    }

    /// Returns `true` if `account` may cancel this owner's queries. Without authentication, any client may.
    pub(crate) fn is_cancellable_by(&self, account: Option<&Account>) -> bool {
        let Some(account) = account else { return true };
        if account.has_permission(Permission::Operate) {
            return true;
        }

        let is_unrestricted =
            self.tenant.tenants().all(|tenant| account.selectors(&tenant, Permission::Admin).is_none());
        is_unrestricted || (self.has_account(Some(account)) && account.may(&self.tenant, Permission::Admin))
    }

    fn has_account(&self, account: Option<&Account>) -> bool {
        match (self.account.as_deref(), account) {
            (Some(own), Some(other)) => own.kind() == other.kind() && own.name() == other.name(),
            (None, None) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_auth::{AccountKind, Grant};

    /// Returns a reader and administrator of `tenants`, limited to `selector` unless that is empty.
    fn owner(name: &str, kind: AccountKind, tenants: &str, selector: &str) -> Owner {
        let names: Vec<_> = tenants.split('|').map(str::to_owned).collect();
        let selectors: Vec<_> = selector.split_whitespace().map(str::to_owned).collect();
        let grant = Grant::new(&names, vec![Permission::Read, Permission::Admin], &selectors).unwrap();
        let account = Account::new(name.to_owned(), kind, vec![grant]);
        let tenant = TenantId::parse_multi(tenants).unwrap();
        let mut policy = LabelPolicy::default();
        for tenant in tenant.tenants() {
            if let Some(selectors) = account.selectors(&tenant, Permission::Read) {
                policy.restrict(&tenant, selectors);
            }
        }
        Owner { tenant, account: Some(Arc::new(account)), policy }
    }

    #[test]
    fn callers_see_and_cancel_only_what_they_could_have_queried() {
        let user = AccountKind::User;
        let selector = "{ns=\"x\"}";
        let owners = [
            owner("a", user, "a", ""),
            owner("b", user, "b", ""),
            owner("both", user, "a|b", ""),
            owner("ada", user, "a", selector),
            owner("bob", user, "a", selector),
            owner("ada", AccountKind::Oidc, "a", selector),
        ];
        let expected: [&[usize]; 6] = [&[0, 3, 4, 5], &[1], &[0, 1, 2, 3, 4, 5], &[3], &[4], &[5]];
        for (caller, expected) in owners.iter().zip(expected) {
            for (index, owner) in owners.iter().enumerate() {
                let actual =
                    (owner.is_visible_to(caller), owner.is_cancellable_by(caller.account.as_deref()));
                let allowed = expected.contains(&index);
                assert_eq!(actual, (allowed, allowed), "query {index} and {:?}", caller.account);
            }
        }
        let operator = owner("root", user, "*", "");
        assert!(owners.iter().all(|owner| owner.is_cancellable_by(operator.account.as_deref())));
    }

    #[test]
    fn users_of_a_shared_account_are_told_apart_by_their_policies() {
        let gateway = owner("gateway", AccountKind::Token, "a", "");
        let user = |policy: &str| Owner { policy: policy.parse().unwrap(), ..gateway.clone() };
        let x = user("a\t{ns=\"x\"}");
        let y = user("a\t{ns=\"y\"}");
        assert!(x.is_visible_to(&x) && x.is_visible_to(&gateway));
        assert!(!x.is_visible_to(&y) && !gateway.is_visible_to(&x));
    }
}

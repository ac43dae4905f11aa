//! Lets a rule group follow the access of the account that created it.

use serde::{Deserialize, Serialize};
use skald_model::{LabelPolicy, TenantId};
use skald_rpc::rules::{Accounts, Owner};

use crate::account::Membership;
use crate::{Account, AccountKind, Auth, Permission};

/// The JSON in [`Owner::identity`].
#[derive(Serialize, Deserialize)]
struct Identity {
    kind: AccountKind,
    /// The provider cannot be asked, so an account from it keeps the claims that it had.
    #[serde(flatten)]
    membership: Membership,
}

impl Account {
    /// Returns this account as the owner of a rule group.
    pub fn to_owner(&self) -> Owner {
        let identity = Identity { kind: self.kind(), membership: self.membership.clone() };
        let identity = serde_json::to_string(&identity).expect("strings serialize to JSON");
        Owner { name: self.name().to_owned(), identity }
    }
}

impl Accounts for Auth {
    fn read_policy(&self, owner: &Owner, tenant: &TenantId) -> Option<LabelPolicy> {
        let Identity { kind, membership } = serde_json::from_str(&owner.identity).ok()?;
        let account = match kind {
            AccountKind::User => Account::clone(&self.users.current().by_name(&owner.name)?.account),
            AccountKind::Token => Account::clone(self.users.current().token_by_name(&owner.name)?),
            AccountKind::Oidc if self.oidc.is_none() => return None,
            AccountKind::Oidc => Account::new(owner.name.clone(), kind, self.member_grants(&membership)),
        };
        if !account.may(tenant, Permission::Read) {
            return None;
        }

        let mut policy = LabelPolicy::default();
        if let Some(selectors) = account.selectors(tenant, Permission::Read) {
            policy.restrict(tenant, selectors);
        }
        Some(policy)
    }
}

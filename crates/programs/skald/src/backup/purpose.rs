//! Keeps a restore or an export from putting entries that must not expire into a live store.

use anyhow::{Result, ensure};
use clap::Args;
use skald_storage::purpose::Purpose;
use skald_storage::table::Catalog;

#[derive(Debug, Args)]
pub(crate) struct ExpiryArgs {
    /// Add archived or exported entries to a live store, although its retention may remove them at once.
    #[arg(long)]
    allow_expiry: bool,
}

/// Whether entries that no retention has applied to may be added to a live store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    Refused,
    Allowed,
}

impl ExpiryArgs {
    pub(crate) fn expiry(&self) -> Expiry {
        if self.allow_expiry { Expiry::Allowed } else { Expiry::Refused }
    }
}

impl Expiry {
    /// Prepares `target` for entries with the given `purpose`, which it adopts if it is empty. `what` names them.
    ///
    /// # Errors
    /// Fails if they would come under retention without the user's consent, or if the store fails.
    pub(crate) async fn admit(
        self,
        what: &str,
        purpose: Purpose,
        target: &Catalog,
        location: &str,
    ) -> Result<()> {
        let previous = Box::pin(Purpose::read(target)).await?;
        let current = previous.unwrap_or(purpose).record_first(target).await?;
        ensure!(
            current != Purpose::Live || purpose == Purpose::Live || self == Self::Allowed,
            "{location} is a live store, whose retention would apply to {what}; nothing was added. Choose an empty \
             location, or pass --allow-expiry"
        );

        if previous.is_none() && current != Purpose::Live {
            outln!("no server will apply retention to {location}, because it holds {what}");
        }
        Ok(())
    }
}

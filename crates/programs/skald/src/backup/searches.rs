//! Copies the saved searches.

use anyhow::Result;
use skald_query_frontend::SearchStore;
use skald_storage::table::Catalog;

/// Mirrors the searches of the tenants that `is_selected`. Returns the number of errors that it has printed.
pub(super) async fn back_up_searches(
    source: &Catalog,
    target: &Catalog,
    is_selected: &(dyn Fn(&str) -> bool + Sync),
) -> Result<usize> {
    let [source, target] = [source, target].map(|catalog| SearchStore::new(catalog.store().clone()));
    let mut tenants = source.tenants().await?;
    tenants.extend(target.tenants().await?);
    tenants.sort();
    tenants.dedup();

    let mut failures = 0;
    for tenant in tenants.iter().filter(|tenant| is_selected(tenant.as_str())) {
        failures += report(tenant.as_str(), &source.back_up(tenant, &target).await);
    }
    Ok(failures)
}

/// Adds the searches of the `selected` tenants (all if empty) that `target` lacks. Returns the number of errors that it
/// has printed.
pub(super) async fn restore_searches(
    backup: &Catalog,
    target: &Catalog,
    selected: &[String],
) -> Result<usize> {
    let [backup, target] = [backup, target].map(|catalog| SearchStore::new(catalog.store().clone()));

    let mut failures = 0;
    for tenant in backup.tenants().await? {
        if selected.is_empty() || selected.iter().any(|name| name == tenant.as_str()) {
            failures += report(tenant.as_str(), &target.restore(&tenant, &backup).await);
        }
    }
    Ok(failures)
}

/// Prints the outcome for one tenant, and returns the number of errors.
fn report(tenant: &str, copied: &skald_model::Result<usize>) -> usize {
    match copied {
        Ok(count) => outln!("tenant {tenant}: {count} saved searches"),
        Err(error) => outln!("error: tenant {tenant}: {error}"),
    }
    usize::from(copied.is_err())
}

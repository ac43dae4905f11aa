//! What the tables of a store without a recorded purpose prove, once their first commits are deleted.

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use skald_model::time::{SECOND, epoch_day};

use super::*;
use crate::purpose::Purpose;

const HOUR: i64 = 3600;

/// A block, with its times in seconds after the creation of its table.
struct Times {
    logged: i64,
    received: i64,
}

const RECENT: Times = Times { logged: -300, received: -300 };
const IMPORTED: Times = Times { logged: -2 * HOUR, received: -1 };

/// Writes a table with one block, which the application `app_id` has committed.
async fn write_table(catalog: &Catalog, tenant: &str, app_id: &str, times: Times) {
    let tenant = TenantId::new(tenant).unwrap();
    let created = catalog.commit_deletes(&tenant, 0, 1).await.unwrap().table.created_at().unwrap();

    let mut block = block("b");
    block.summary.min_ts = (created + times.logged) * SECOND;
    block.summary.max_ts = block.summary.min_ts;
    block.date = epoch_day(block.summary.min_ts);
    block.path = block_path(block.date, "b");
    block.origin.min_received = created + times.received;
    block.origin.max_received = block.origin.min_received;
    let commit = FlushCommit { blocks: vec![block], app_id: app_id.into(), app_version: 1 };
    let table = catalog.commit_flush(&tenant, &commit).await.unwrap().table;

    catalog.table(&tenant).write_checkpoint(&table).await.unwrap();
    let first = Path::from(format!("tables/{tenant}/_delta_log/00000000000000000000.json"));
    catalog.store().delete(&first).await.unwrap();
}

#[tokio::test]
async fn store_is_live_only_if_every_table_proves_it() {
    let ingester = &*format!("{INGESTER_APP_PREFIX}0");
    for (case, app_id, times, expected) in [
        ("ordinary", ingester, RECENT, Purpose::Live),
        ("later import", ingester, Times { logged: -999 * HOUR, received: 2 * HOUR }, Purpose::Live),
        ("handed over", ARCHIVE_APP_ID, IMPORTED, Purpose::Live),
        ("began with old entries", ingester, IMPORTED, Purpose::Unknown),
        ("no flush", "other", RECENT, Purpose::Unknown),
    ] {
        let catalog = new_catalog(Arc::new(InMemory::new()));
        write_table(&catalog, "a", ingester, RECENT).await;
        write_table(&catalog, "b", app_id, times).await;
        assert_eq!(Purpose::read(&catalog).await.unwrap(), Some(expected), "{case}");
    }
}

#[tokio::test]
async fn later_flush_does_not_end_the_doubt() {
    let catalog = new_catalog(Arc::new(InMemory::new()));
    write_table(&catalog, "fake", "other", RECENT).await;
    assert_eq!(Purpose::settle(&catalog).await.unwrap(), Some(Purpose::Unknown));

    let commit = FlushCommit { blocks: Vec::new(), ..flush(&format!("{INGESTER_APP_PREFIX}0"), 1) };
    catalog.commit_flush(&tenant(), &commit).await.unwrap();
    assert_eq!(Purpose::settle(&catalog).await.unwrap(), Some(Purpose::Unknown));
}

#[tokio::test]
async fn first_flush_makes_only_an_empty_store_live() {
    for (has_foreign_table, expected) in [(false, Purpose::Live), (true, Purpose::Unknown)] {
        let catalog = new_catalog(Arc::new(InMemory::new()));
        catalog.follow_purpose().await.unwrap();
        assert_eq!(Purpose::read(&catalog).await.unwrap(), None);

        if has_foreign_table {
            write_table(&new_catalog(catalog.store().clone()), "copied", "other", RECENT).await;
        }
        catalog.commit_flush(&tenant(), &flush("i", 1)).await.unwrap();
        assert_eq!(Purpose::read(&catalog).await.unwrap(), Some(expected));
        assert_eq!(catalog.allows_retention(), !has_foreign_table);
    }
}

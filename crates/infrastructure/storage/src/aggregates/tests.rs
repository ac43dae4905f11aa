use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use skald_model::TenantId;
use skald_model::time::MINUTE;

use super::*;
use crate::table::{Catalog, CatalogConfig};

const GRID: TimeGrid = TimeGrid { start: 1, cell_nanos: MINUTE, cells: 15 };

fn catalog() -> Catalog {
    Catalog::new(&CatalogConfig::default(), Arc::new(InMemory::new()), "", &prometheus::Registry::new())
        .unwrap()
}

fn record(inputs: u128) -> Record {
    Record::new(inputs, GRID, b"aggregate").unwrap()
}

#[test]
fn rejects_any_damage_and_another_location() {
    let mut day = DayAggregates { written: Some(7), ..DayAggregates::default() };
    day.insert("a", record(1));
    day.insert("b", record(2));
    let object = day.encode("here");

    assert_eq!(DayAggregates::decode("here", &object), Some(day));
    assert_eq!(DayAggregates::decode("there", &object), None);
    for offset in 0..object.len() {
        let mut damaged = object.clone();
        damaged[offset] ^= 1;
        assert_eq!(DayAggregates::decode("here", &damaged), None);
        assert_eq!(DayAggregates::decode("here", &object[..offset]), None);
    }
}

#[test]
fn keeps_the_first_and_the_latest_inputs_of_a_block() {
    let mut day = DayAggregates::default();
    for inputs in [1, 2, 3, 3] {
        assert!(day.insert("a", record(inputs)));
    }
    assert_eq!(day.records("a"), [record(1), record(3)]);
    assert_eq!(day.bytes(), 2 * record(1).bytes());
}

#[test]
fn refuses_records_beyond_the_size_limit() {
    let mut day = DayAggregates::default();
    let large = Record { compressed: vec![0; MAX_DAY_BYTES / 2].into(), ..record(1) };
    assert!(day.insert("a", large.clone()));
    assert!(!day.insert("b", large));
    assert!(day.records("b").is_empty());
}

#[tokio::test]
async fn expires_objects_beyond_the_budget_and_unused_ones() {
    let catalog = catalog();
    let tenant = TenantId::new("t").unwrap();
    let store = AggregateStore::new(&catalog, &tenant);
    let mut now = 0;
    for leaf in 0..10 {
        let path = store.path(AggregateName { leaf, date: 0 });
        catalog.store().put(&path, vec![0; MAX_DAY_BYTES].into()).await.unwrap();
        now = catalog.store().head(&path).await.unwrap().last_modified.timestamp();
    }

    let later = now + MAX_UNUSED.as_secs() as i64 + 1;
    for (table_bytes, now, remaining) in [(1 << 30, now, 10), (0, now, 8), (1 << 30, later, 0)] {
        store.expire(table_bytes, now).await.unwrap();
        assert_eq!(store.list_day(0).await.unwrap().len(), remaining);
    }
}

#[tokio::test]
async fn erases_later_versions_but_no_foreign_files() {
    let catalog = catalog();
    let tenant = TenantId::new("t").unwrap();
    let store = AggregateStore::new(&catalog, &tenant);
    let paths = ["2", ".txt"]
        .map(|suffix| format!("{}{suffix}", store.path(AggregateName { leaf: 1, date: 0 })).into());
    for path in &paths {
        catalog.store().put(path, "x".into()).await.unwrap();
    }

    store.erase_removed_blocks(&catalog.view(&tenant).await.unwrap(), &[0].into()).await.unwrap();
    assert!(catalog.store().head(&paths[0]).await.is_err());
    assert!(catalog.store().head(&paths[1]).await.is_ok());
}

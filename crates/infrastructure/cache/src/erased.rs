//! Keys and values whose types are erased.

use std::any::Any;
use std::borrow::Borrow;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// [`Hash`] and [`Eq`] in a form that trait objects can have.
pub(crate) trait AnyKey: Any + Send + Sync {
    fn dyn_hash(&self, state: &mut dyn Hasher);
    fn dyn_eq(&self, other: &dyn Any) -> bool;
}

impl<K: Hash + Eq + Send + Sync + 'static> AnyKey for K {
    fn dyn_hash(&self, mut state: &mut dyn Hasher) {
        self.hash(&mut state);
    }

    fn dyn_eq(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

impl Hash for dyn AnyKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.dyn_hash(state);
    }
}

impl PartialEq for dyn AnyKey {
    fn eq(&self, other: &Self) -> bool {
        self.dyn_eq(other)
    }
}

impl Eq for dyn AnyKey {}

/// An owned key. Lookups borrow theirs as `&dyn AnyKey`, and do not allocate.
pub(crate) struct Key(Box<dyn AnyKey>);

impl Key {
    pub(crate) fn new(key: impl AnyKey) -> Self {
        Self(Box::new(key))
    }

    // `Key` is an `AnyKey` itself, as is its box. Hashing and comparison must reach the key inside.
    fn inner(&self) -> &dyn AnyKey {
        &*self.0
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.inner().hash(state);
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.inner() == other.inner()
    }
}

impl Eq for Key {}

impl Borrow<dyn AnyKey> for Key {
    fn borrow(&self) -> &dyn AnyKey {
        self.inner()
    }
}

/// Computes the share of a cache's capacity that a value takes.
pub(crate) type Weigher<V> = Arc<dyn Fn(&V) -> usize + Send + Sync>;

/// A value, and its weight at the time of insertion.
#[derive(Clone)]
pub(crate) struct Value {
    value: Arc<dyn Any + Send + Sync>,
    weight: u32,
}

impl Value {
    pub(crate) fn new<V: Send + Sync + 'static>(value: V, weigher: &Weigher<V>) -> Self {
        let weight = u32::try_from(weigher(&value)).unwrap_or(u32::MAX);
        Self { value: Arc::new(value), weight }
    }

    pub(crate) fn weight(&self) -> u32 {
        self.weight
    }

    /// Returns a clone of the value, which must have the type `V`.
    pub(crate) fn to_typed<V: Clone + 'static>(&self) -> V {
        self.value.downcast_ref::<V>().expect("all values of a cache have one type").clone()
    }
}

//! Lightweight Kubernetes objects, and their adapter to [`kube::Resource`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Debug;

use kube::api::{ApiResource, ObjectMeta};
use kube::core::DynamicResourceScope;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

/// A Kubernetes object, reduced to the fields that the caller needs.
pub trait Object: DeserializeOwned + Clone + Debug + Send + 'static {
    /// Returns the object's metadata.
    fn metadata(&self) -> &Metadata;
}

/// The subset of `ObjectMeta` that Skald reads. Missing fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// The namespace. Empty for cluster-scoped objects.
    pub namespace: String,
    /// The name, unique per namespace and kind.
    pub name: String,
    /// Distinguishes the object from earlier ones with the same name.
    pub uid: String,
    /// An opaque version that changes with every update.
    pub resource_version: String,
    /// When the object was created, in RFC 3339 format.
    pub creation_timestamp: Option<String>,
    /// When the grace period of a deleted object ends, in RFC 3339 format.
    pub deletion_timestamp: Option<String>,
    /// The length of that period.
    pub deletion_grace_period_seconds: Option<u64>,
    /// The labels.
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    /// The annotations.
    #[serde(deserialize_with = "or_default")]
    pub annotations: BTreeMap<String, String>,
    /// The objects that own this one.
    #[serde(deserialize_with = "or_default")]
    pub owner_references: Vec<Owner>,
}

impl Metadata {
    /// Returns the owner that manages the object.
    pub fn controller(&self) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.controller)
    }
}

/// The subset of `OwnerReference` that Skald reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Owner {
    /// The owner's kind, such as `ReplicaSet`.
    pub kind: String,
    /// The owner's name.
    pub name: String,
    /// The owner's UID.
    pub uid: String,
    /// Whether the owner is the object's managing controller.
    #[serde(deserialize_with = "or_default")]
    pub controller: bool,
}

/// Deserializes `null` as the default value. Go APIs encode empty maps and lists as `null`.
///
/// # Errors
/// Fails if the value has the wrong type.
pub fn or_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Adapts an [`Object`] to `kube`, whose watcher needs only the resource version.
#[derive(Clone, Debug)]
pub(crate) struct Versioned<T> {
    pub(crate) object: T,
    meta: Box<ObjectMeta>,
}

impl<'de, T: Object> Deserialize<'de> for Versioned<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = T::deserialize(deserializer)?;
        let resource_version = Some(object.metadata().resource_version.clone());
        Ok(Self { object, meta: Box::new(ObjectMeta { resource_version, ..ObjectMeta::default() }) })
    }
}

impl<T> kube::Resource for Versioned<T> {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.meta
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.meta
    }
}

//! Serde helpers for label sets and persisted rule state.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skald_model::Labels;

pub(crate) fn labels_to_pairs(labels: &Labels) -> BTreeMap<String, String> {
    labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(crate) fn pairs_to_labels(pairs: &BTreeMap<String, String>) -> Labels {
    Labels::from_pairs(pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Serializes an `f64` as a string, because JSON cannot represent NaN or infinity.
pub(crate) mod float_as_string {
    use super::{Deserialize as _, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(value: &f64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Serializes a map keyed by [`Labels`] as a list of key-value pairs, because JSON keys must be strings.
pub(crate) mod label_keyed_map {
    use super::{
        BTreeMap, Deserialize, Deserializer, Labels, Serialize, Serializer, labels_to_pairs, pairs_to_labels,
    };

    pub(crate) fn serialize<S: Serializer, T: Serialize>(
        map: &BTreeMap<Labels, T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(map.iter().map(|(labels, value)| (labels_to_pairs(labels), value)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<Labels, T>, D::Error> {
        let list = Vec::<(BTreeMap<String, String>, T)>::deserialize(deserializer)?;
        Ok(list.into_iter().map(|(pairs, value)| (pairs_to_labels(&pairs), value)).collect())
    }
}

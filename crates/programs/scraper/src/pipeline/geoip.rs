//! The `geoip` stage: adds location or autonomous system labels for an IP address from a MaxMind database.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, anyhow, bail};
use maxminddb::PathElement::{self, Index, Key};
use maxminddb::{LookupResult, Mmap, Reader};
use serde::Deserialize;
use serde_json::{Value as Json, Value as Yaml};
use skald_model::label_text::is_label_name;

use super::entry::{Entry, NameId, NameInterner};
use super::json::compile_expression;
use super::stage::{Context, Flow, Stage, parse_config};

/// A label name and the path to its value in a database record.
type LabelPath = (&'static str, &'static [PathElement<'static>]);

const COUNTRY: [LabelPath; 4] = [
    ("geoip_country_name", &[Key("country"), Key("names"), Key("en")]),
    ("geoip_country_code", &[Key("country"), Key("iso_code")]),
    ("geoip_continent_name", &[Key("continent"), Key("names"), Key("en")]),
    ("geoip_continent_code", &[Key("continent"), Key("code")]),
];

/// The labels that city databases provide in addition to [`COUNTRY`].
const CITY: [LabelPath; 7] = [
    ("geoip_city_name", &[Key("city"), Key("names"), Key("en")]),
    ("geoip_location_latitude", &[Key("location"), Key("latitude")]),
    ("geoip_location_longitude", &[Key("location"), Key("longitude")]),
    ("geoip_postal_code", &[Key("postal"), Key("code")]),
    ("geoip_timezone", &[Key("location"), Key("time_zone")]),
    ("geoip_subdivision_name", &[Key("subdivisions"), Index(0), Key("names"), Key("en")]),
    ("geoip_subdivision_code", &[Key("subdivisions"), Index(0), Key("iso_code")]),
];

const ASN: [LabelPath; 2] = [
    ("geoip_autonomous_system_number", &[Key("autonomous_system_number")]),
    ("geoip_autonomous_system_organization", &[Key("autonomous_system_organization")]),
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct GeoipConfig {
    db: String,
    source: String,
    db_type: String,
    custom_lookups: BTreeMap<String, String>,
}

/// Sets labels from the database record of an IP address.
pub(super) struct GeoipStage {
    database: Reader<Mmap>,
    source: NameId,
    label_paths: Vec<(NameId, &'static [PathElement<'static>])>,
    lookups: Vec<(NameId, jmespath::Expression<'static>)>,
}

impl GeoipStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: GeoipConfig = parse_config(value)?;
        if config.db.is_empty() {
            bail!("db path cannot be empty");
        }
        if config.source.is_empty() {
            bail!("source cannot be empty");
        }

        let label_paths = match config.db_type.as_str() {
            "city" => [&CITY[..], &COUNTRY].concat(),
            "country" => COUNTRY.to_vec(),
            "asn" => ASN.to_vec(),
            other => bail!("db_type {other:?} must be one of city, country or asn"),
        };

        let mut lookups = vec![];
        for (name, text) in config.custom_lookups {
            if !is_label_name(&name) {
                bail!("invalid label name: {name}");
            }
            lookups.push((names.intern(&name), compile_expression(&text)?));
        }

        #[expect(
            unsafe_code,
            reason = "mmap avoids loading a database larger than the rest of the collector's memory"
        )]
        // SAFETY: the documentation requires that databases are replaced by new files, never modified in
        // place.
        let database = unsafe { Reader::open_mmap(&config.db) };
        Ok(Self {
            database: database
                .map_err(|error| anyhow!("failed to open GeoIP database {}: {error}", config.db))?,
            source: names.intern(&config.source),
            label_paths: label_paths.into_iter().map(|(label, path)| (names.intern(label), path)).collect(),
            lookups,
        })
    }

    /// Returns the database record for the address in the entry's `source` value.
    fn lookup(&self, entry: &mut Entry<'_>) -> Option<LookupResult<'_, Mmap>> {
        let text = entry.value_span(self.source)?;
        let address: IpAddr = String::from_utf8_lossy(entry.bytes(text)).trim().parse().ok()?;
        self.database.lookup(address).ok()
    }
}

/// Sets a label to a scalar value. Ignores empty strings, nulls, arrays and objects.
fn set_label_from_json(entry: &mut Entry<'_>, label: NameId, value: &Json) {
    let text = match value {
        Json::String(text) => text.clone(),
        Json::Number(number) => number.as_f64().map_or_else(|| number.to_string(), |float| float.to_string()),
        Json::Bool(flag) => flag.to_string(),
        Json::Null | Json::Array(_) | Json::Object(_) => return,
    };
    if !text.is_empty() {
        let text = entry.alloc(text.as_bytes());
        entry.set_label(label, Some(text));
    }
}

fn custom_lookup(record: &LookupResult<'_, Mmap>, expression: &jmespath::Expression<'_>) -> Option<Json> {
    let tree = jmespath::Rcvar::new(record.decode::<jmespath::Variable>().ok()??);
    serde_json::to_value(&*expression.search(&tree).ok()?).ok()
}

impl Stage for GeoipStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let Some(record) = self.lookup(entry) else { return Flow::Next };

        for (label, path) in &self.label_paths {
            if let Ok(Some(value)) = record.decode_path::<Json>(path) {
                set_label_from_json(entry, *label, &value);
            }
        }
        for (label, expression) in &self.lookups {
            if let Some(value) = custom_lookup(&record, expression) {
                set_label_from_json(entry, *label, &value);
            }
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(vec![self.source])
    }
}

#[cfg(test)]
pub(super) mod tests {
    //! Builds a minimal MaxMind database, because the real ones may not be redistributed.
    //!
    //! Each value starts with a control byte: the type in the top three bits and the size in the other five.
    //! The types are string (`0x40`), double (`0x60`), `u16` (`0xa0`), `u32` (`0xc0`) and map (`0xe0`). Type
    //! 0 means that the next byte holds an extended type: `u64` (2) or array (4).

    fn string(string: &str) -> Vec<u8> {
        [&[0x40 | string.len() as u8], string.as_bytes()].concat()
    }

    fn map(pairs: &[(&str, Vec<u8>)]) -> Vec<u8> {
        let content = pairs.iter().flat_map(|(name, value)| [string(name), value.clone()].concat());
        [0xe0 | pairs.len() as u8].into_iter().chain(content).collect()
    }

    /// Returns a database with one record, for 0.0.0.0/1.
    pub(in super::super) fn test_database() -> Vec<u8> {
        let number = |number: u8| vec![0xa1, number];
        let record = map(&[
            ("city", map(&[("names", map(&[("en", string("Uppsala"))]))])),
            ("country", map(&[("iso_code", string("SE"))])),
            ("location", map(&[("latitude", [&[0x68][..], &59.5_f64.to_be_bytes()].concat())])),
        ]);
        let metadata = map(&[
            ("binary_format_major_version", number(2)),
            ("binary_format_minor_version", number(0)),
            ("build_epoch", vec![0x01, 0x02, 1]),
            ("database_type", string("Test")),
            ("description", map(&[("en", string("Test"))])),
            ("ip_version", number(4)),
            ("languages", vec![0x00, 0x04]),
            ("node_count", vec![0xc1, 1]),
            ("record_size", number(24)),
        ]);
        // The search tree has one node, which holds two 24-bit pointers. Addresses whose first bit is 0
        // follow 17 (the node count plus the 16-byte separator) to the record. The others follow 1, the node
        // count, which means that there is no data.
        let tree = [0, 0, 17, 0, 0, 1];
        [&tree[..], &[0; 16], &record, b"\xab\xcd\xefMaxMind.com", &metadata].concat()
    }
}

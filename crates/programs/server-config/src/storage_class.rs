//! The storage classes that a store may give its final blocks.

use anyhow::{Result, ensure};
use skald_model::time::DAY;

use super::{Config, Storage};

/// The classes that can be read at once: the backend, the name, and the days for which an object is billed at least.
const CLASSES: [(&str, &str, i64); 14] = [
    ("s3", "STANDARD", 0),
    ("s3", "STANDARD_IA", 30),
    ("s3", "ONEZONE_IA", 30),
    ("s3", "INTELLIGENT_TIERING", 0),
    ("s3", "GLACIER_IR", 90),
    ("s3", "REDUCED_REDUNDANCY", 0),
    ("s3", "OUTPOSTS", 0),
    ("gcs", "STANDARD", 0),
    ("gcs", "NEARLINE", 30),
    ("gcs", "COLDLINE", 90),
    ("gcs", "ARCHIVE", 365),
    ("azure", "Hot", 0),
    ("azure", "Cool", 30),
    ("azure", "Cold", 90),
];

impl Storage {
    /// Returns the storage class as its cloud spells it; `None` without one, and for a directory.
    pub fn class(&self) -> Option<&'static str> {
        self.find_class().map(|(name, _)| name)
    }

    /// Fails if the bucket's class is unknown or needs a restore. `key` is the path of this section.
    pub(crate) fn validate_class(&self, key: &str) -> Result<()> {
        let allowed: Vec<_> = self.classes().map(|(name, _)| name).collect();
        ensure!(
            self.storage_class.is_empty() || allowed.is_empty() || self.class().is_some(),
            "invalid storage_class {:?} in {key}: expected a class that can be read at once, one of {}",
            self.storage_class,
            allowed.join(", ")
        );
        Ok(())
    }

    fn find_class(&self) -> Option<(&'static str, i64)> {
        self.classes().find(|(name, _)| name.eq_ignore_ascii_case(&self.storage_class))
    }

    fn classes(&self) -> impl Iterator<Item = (&'static str, i64)> {
        let buckets = self.configured_buckets();
        CLASSES
            .into_iter()
            .filter(move |(backend, ..)| buckets.contains(backend))
            .map(|(_, name, days)| (name, days))
    }
}

/// Returns `true` if ignoring `class` deserves a warning. A configuration that Loki has printed has `STANDARD` everywhere.
pub(crate) fn is_chosen(class: &str) -> bool {
    !matches!(class, "" | "STANDARD")
}

/// Returns a message for each class that has no effect, or that is billed for longer than logs are kept.
pub(crate) fn warnings(config: &Config) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, storage) in [
        ("common.storage", &config.common.storage),
        ("compactor.archive", &config.compactor.archive),
        ("ruler_storage", &config.ruler_storage.bucket),
    ] {
        let used = if key == "ruler_storage" { "" } else { storage.class().unwrap_or_default() };
        for (name, class) in
            [("storage_class", &storage.storage_class), ("s3.storage_class", &storage.s3.storage_class)]
        {
            if is_chosen(class) && !class.eq_ignore_ascii_case(used) {
                warnings.push(format!(
                    "{key}.{name} is ignored, because no final blocks go to a bucket with this class"
                ));
            }
        }
    }

    let limits = &config.limits_config.limits;
    let mut periods = limits.retention_stream.iter().map(|rule| rule.period).chain([limits.retention_period]);
    if let Some((name, days)) = config.common.storage.find_class()
        && config.compactor.removal.retention_enabled
        && periods.any(|period| (1..days * DAY).contains(&period))
    {
        warnings.push(format!(
            "the storage_class {name} bills each block for {days} days, but limits_config keeps some logs for less"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use crate::tests::{check_error, flag, load_yaml};
    use crate::{Config, IgnoredSummary, Sources};

    const SCHEMA: &str = "schema_config: {configs: [{from: 2024-01-01, object_store: s3}]}";

    /// Checks the class that a file selects, and the start of each warning.
    #[track_caller]
    fn check(text: &str, class: Option<&str>, warnings: &[&str]) {
        let text = text.replace("SCHEMA", SCHEMA).replace("IA", "storage_class: STANDARD_IA");
        let loaded = load_yaml(&text).unwrap();
        assert_eq!(loaded.config.common.storage.class(), class);
        assert_eq!(loaded.warnings.len(), warnings.len(), "{:?}", loaded.warnings);
        for (warning, start) in loaded.warnings.iter().zip(warnings) {
            assert!(warning.starts_with(start), "{warning}");
        }
    }

    #[test]
    fn reads_the_class_from_every_layout() {
        for text in [
            "common: {storage: {IA, s3: {bucketnames: b}}}",
            "common: {storage: {s3: {bucketnames: b, IA}}}",
            "common: {storage: {object_store: {s3: {bucket_name: b, IA}}}}",
            "storage_config: {aws: {bucketnames: b, IA}}",
            "storage_config: {object_store: {s3: {bucket_name: b, IA}}}",
            "SCHEMA\nstorage_config: {aws: {IA}}\ncommon: {storage: {s3: {bucketnames: b}}}",
            "SCHEMA\nstorage_config: {named_stores: {aws: {s3: {bucketnames: b, IA}}}}",
            "common: {storage: {s3: {bucketnames: b, IA}}}\nruler: {storage: {type: s3, s3: {bucketnames: r}}}",
        ] {
            check(text, Some("STANDARD_IA"), &[]);
        }
        check("common: {storage: {storage_class: nearline, gcs: {bucket_name: b}}}", Some("NEARLINE"), &[]);
    }

    #[test]
    fn uses_or_reports_flags() {
        let load = |name: String| {
            let flags = vec![flag("-s3.buckets", "b"), flag(&name, "GLACIER_IR")];
            Config::load(&Sources { flags, ..Sources::default() }).unwrap()
        };
        for prefix in ["", "common.storage.", "object-store.", "common.storage.object-store."] {
            assert_eq!(
                load(format!("-{prefix}s3.storage-class")).config.common.storage.class(),
                Some("GLACIER_IR")
            );
        }
        for name in ["-ruler.storage.s3.storage-class", "-storage_config.aws.storage_class"] {
            assert_eq!(IgnoredSummary::new(&load(name.into()).ignored).unsupported[0].name, name);
        }
    }

    #[test]
    fn reports_a_class_without_effect() {
        check("common: {storage: {IA}}", None, &["common.storage.storage_class is ignored"]);
        let ignored = ["common.storage.s3.storage_class is ignored"];
        check("common: {storage: {s3: {IA}, gcs: {bucket_name: b}}}", None, &ignored);
        check(
            "common: {storage: {storage_class: STANDARD, s3: {bucketnames: b, IA}}}",
            Some("STANDARD"),
            &ignored,
        );
        check("common: {storage: {s3: {storage_class: STANDARD}}}", None, &[]);
        check(
            "ruler: {storage: {type: s3, s3: {bucketnames: r, IA}}}",
            None,
            &["ruler_storage.storage_class is ignored"],
        );
        check(
            "SCHEMA\nstorage_config: {aws: {IA}, object_store: {s3: {bucket_name: b}}}",
            None,
            &["storage_config.object_store.s3 takes precedence over storage_config.aws.storage_class"],
        );
    }

    #[test]
    fn warns_of_retention_below_the_minimum_duration() {
        let file = |limits| {
            format!(
                "common: {{storage: {{s3: {{bucketnames: b, IA}}}}}}\ncompactor: {{retention_enabled: true}}\nlimits_config: {{{limits}}}"
            )
        };
        for limits in ["retention_period: 29d", "retention_stream: [{selector: '{a=\"b\"}', period: 2d}]"] {
            check(
                &file(limits),
                Some("STANDARD_IA"),
                &["the storage_class STANDARD_IA bills each block for 30 days"],
            );
        }
        for limits in ["retention_period: 30d", ""] {
            check(&file(limits), Some("STANDARD_IA"), &[]);
        }
    }

    #[test]
    fn refuses_a_class_that_cannot_be_read_at_once() {
        for class in ["GLACIER", "DEEP_ARCHIVE", "NEARLINE"] {
            let text = format!("storage_config: {{aws: {{bucketnames: b, storage_class: {class}}}}}");
            check_error(&text, &[class, "one of STANDARD, STANDARD_IA"]);
        }
        check_error(
            "compactor: {archive: {storage_class: Archive, azure: {account_name: a, container_name: c}}}",
            &["compactor.archive", "one of Hot, Cool, Cold"],
        );
    }
}

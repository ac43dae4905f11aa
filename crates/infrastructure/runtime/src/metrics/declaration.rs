//! Declares Prometheus metrics: a struct of them with [`metrics!`](crate::metrics!), or a single one with [`Metric`].

use prometheus::core::{Atomic, Collector, GenericCounter, GenericCounterVec, GenericGauge, GenericGaugeVec};
use prometheus::{Histogram, HistogramOpts, HistogramVec, Opts, Registry, Result};

/// Declares structs of metrics. Each gets a function `new(&Registry)`, which registers all of its fields.
///
/// A field has the type and the name of its metric, and its doc comment is the help text. The name may be followed by
/// `labels`, `buckets` and `component`, which are the methods of [`Metric`]. A field without a name is another such struct.
///
/// # Examples
/// ```
/// use prometheus::{HistogramVec, IntCounter, IntGauge, Registry};
///
/// skald_runtime::metrics! {
///     struct Metrics {
///         /// Requests that failed.
///         failures: IntCounter = "app_failures_total";
///         /// Duration of requests.
///         seconds: HistogramVec = "app_duration_seconds", labels: ["route"], buckets: [0.1, 1.0];
///         queue: QueueMetrics;
///     }
///
///     struct QueueMetrics {
///         /// Requests that wait.
///         length: IntGauge = "app_queue_length";
///     }
/// }
///
/// let registry = Registry::new();
/// Metrics::new(&registry)?.failures.inc();
/// assert_eq!(registry.gather()[0].help(), "Requests that failed.");
/// # Ok::<(), prometheus::Error>(())
/// ```
#[macro_export]
macro_rules! metrics {
    (@field $registry:ident, $type:ty, [$($help:literal)*]) => {
        <$type>::new($registry)?
    };
    (@field $registry:ident, $type:ty, [$($help:literal)+] $name:literal $(, $option:ident: $value:expr)*) => {
        // Each line of a doc comment starts with a space.
        $crate::Metric::new($name, concat!($($help),+).trim_start())$(.$option($value))*.register($registry)?
    };
    ($(
        $(#[$attribute:meta])*
        $visibility:vis struct $group:ident {$(
            $(#[doc = $help:literal])*
            $field_visibility:vis $field:ident: $type:ty $(= $name:literal $(, $option:ident: $value:expr)*)?;
        )+}
    )+) => {$(
        $(#[$attribute])*
        $visibility struct $group {
            $($(#[doc = $help])* $field_visibility $field: $type,)+
        }

        impl $group {
            /// Creates the metrics, and adds them to `registry`.
            ///
            /// # Errors
            /// Fails if `registry` has one of them already.
            $visibility fn new(registry: &::prometheus::Registry) -> ::prometheus::Result<Self> {
                Ok(Self {
                    $($field: $crate::metrics!(@field registry, $type, [$($help)*] $($name $(, $option: $value)*)?),)+
                })
            }
        }
    )+};
}

/// The description of one metric. [`metrics!`](crate::metrics!) is shorter for a struct of them.
#[derive(Clone, Debug)]
#[must_use]
pub struct Metric(HistogramOpts);

impl Metric {
    /// Describes a metric without labels.
    pub fn new(name: &str, help: &str) -> Self {
        Self(HistogramOpts::new(name, help))
    }

    /// Sets the label names of a vector, such as an `IntCounterVec`.
    pub fn labels(self, names: impl AsRef<[&'static str]>) -> Self {
        Self(self.0.variable_labels(names.as_ref().iter().copied().map(str::to_owned).collect()))
    }

    /// Replaces the upper bounds of a histogram's buckets, which are Prometheus' defaults otherwise.
    pub fn buckets(self, bounds: impl AsRef<[f64]>) -> Self {
        Self(self.0.buckets(bounds.as_ref().to_vec()))
    }

    /// Adds the constant label `component`, so that several components of a process can register the same name. Their help
    /// texts must be equal.
    pub fn component(self, name: &str) -> Self {
        Self(self.0.const_label("component", name))
    }

    /// Creates the metric, and adds it to `registry`.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken.
    pub fn register<T: Instrument>(&self, registry: &Registry) -> Result<T> {
        let instrument = T::create(self)?;
        registry.register(Box::new(instrument.clone()))?;
        Ok(instrument)
    }

    fn options(&self) -> Opts {
        self.0.common_opts.clone()
    }

    fn label_names(&self) -> Vec<&str> {
        self.0.common_opts.variable_labels.iter().map(String::as_str).collect()
    }
}

/// A counter, a gauge or a histogram, or a vector of them.
pub trait Instrument: Collector + Clone + 'static {
    /// Creates the instrument that `metric` describes.
    ///
    /// # Errors
    /// Fails if a name is invalid.
    fn create(metric: &Metric) -> Result<Self>;
}

impl<P: Atomic + 'static> Instrument for GenericCounter<P> {
    fn create(metric: &Metric) -> Result<Self> {
        Self::with_opts(metric.options())
    }
}

impl<P: Atomic + 'static> Instrument for GenericCounterVec<P> {
    fn create(metric: &Metric) -> Result<Self> {
        Self::new(metric.options(), &metric.label_names())
    }
}

impl<P: Atomic + 'static> Instrument for GenericGauge<P> {
    fn create(metric: &Metric) -> Result<Self> {
        Self::with_opts(metric.options())
    }
}

impl<P: Atomic + 'static> Instrument for GenericGaugeVec<P> {
    fn create(metric: &Metric) -> Result<Self> {
        Self::new(metric.options(), &metric.label_names())
    }
}

impl Instrument for Histogram {
    fn create(metric: &Metric) -> Result<Self> {
        Self::with_opts(metric.0.clone())
    }
}

impl Instrument for HistogramVec {
    fn create(metric: &Metric) -> Result<Self> {
        Self::new(metric.0.clone(), &metric.label_names())
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{IntCounterVec, IntGauge, TextEncoder};

    use super::*;

    crate::metrics! {
        struct Outer {
            /// Entries that
            /// were lost.
            lost: IntCounterVec = "lost_total", labels: ["reason"], component: "test";
            /// Duration of calls.
            seconds: Histogram = "seconds", buckets: [0.5];
            inner: Inner;
        }

        struct Inner {
            /// Waiting calls.
            waiting: IntGauge = "waiting";
        }
    }

    #[test]
    fn exports_what_is_declared() {
        let registry = Registry::new();
        let metrics = Outer::new(&registry).unwrap();
        metrics.lost.with_label_values(&["full"]).inc();
        metrics.seconds.observe(1.0);
        metrics.inner.waiting.set(2);

        let text = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        let expected = [
            "# HELP lost_total Entries that were lost.",
            "# TYPE lost_total counter",
            r#"lost_total{component="test",reason="full"} 1"#,
            "# HELP seconds Duration of calls.",
            "# TYPE seconds histogram",
            r#"seconds_bucket{le="0.5"} 0"#,
            r#"seconds_bucket{le="+Inf"} 1"#,
            "seconds_sum 1",
            "seconds_count 1",
            "# HELP waiting Waiting calls.",
            "# TYPE waiting gauge",
            "waiting 2",
        ];
        assert_eq!(Vec::from_iter(text.lines()), expected);
        assert!(Outer::new(&registry).is_err(), "the names are taken");
    }
}

//! Protobuf messages of the Prometheus remote write protocol, version 0.1.0.

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use prost::Message as _;
use skald_model::Labels;
use skald_model::label_text::ascii_name;

/// A batch of series. Concatenating two encoded requests yields a valid request with the series of both.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    pub(crate) series: Vec<TimeSeries>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TimeSeries {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    pub(crate) labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) samples: Vec<Sample>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Label {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Sample {
    #[prost(double, tag = "1")]
    pub(crate) value: f64,
    /// Milliseconds since the Unix epoch.
    #[prost(int64, tag = "2")]
    pub(crate) timestamp: i64,
}

impl TimeSeries {
    /// Creates a series with one sample, whose timestamp is in milliseconds.
    pub(crate) fn new(labels: &Labels, timestamp: i64, value: f64) -> Self {
        let mut labels: Vec<_> = labels
            .iter()
            .map(|(name, value)| Label { name: ascii_name(name), value: value.to_owned() })
            .collect();
        // Escaping may change the order, which the protocol prescribes.
        labels.sort_by(|a, b| a.name.cmp(&b.name));

        Self { labels, samples: vec![Sample { value, timestamp }] }
    }

    pub(crate) fn first_timestamp(&self) -> Option<i64> {
        self.samples.first().map(|sample| sample.timestamp)
    }
}

/// Returns the headers that every request has.
pub(super) fn protocol_headers() -> HeaderMap {
    HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf")),
        (CONTENT_ENCODING, HeaderValue::from_static("snappy")),
        (HeaderName::from_static("x-prometheus-remote-write-version"), HeaderValue::from_static("0.1.0")),
    ])
}

/// Returns the body of a request with `series`.
pub(super) fn compress(series: &[TimeSeries]) -> Result<Bytes, snap::Error> {
    let request = WriteRequest { series: series.to_vec() }.encode_to_vec();
    snap::raw::Encoder::new().compress_vec(&request).map(Bytes::from)
}

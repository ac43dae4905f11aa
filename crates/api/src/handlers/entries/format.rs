//! Output formats of `/api/v1/entries`.

use http::{HeaderMap, header};
use skald_http::error::ApiError;
use skald_http::params::Params;
use skald_model::{EntryLabels, LogEntry, rfc3339};

use crate::response::json;
use crate::response::parquet::PARQUET_MEDIA_TYPE;

/// An output format for log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// JSON Lines, as written by `skald query -o jsonl` and read by `skald push --format jsonl`.
    Json,
    /// Raw log lines, without timestamps or labels.
    Text,
    Csv,
    Parquet,
}

/// Each format with its parameter value, `Content-Type` and `Content-Disposition`.
const FORMATS: [(Format, &str, &str, &str); 4] = [
    (Format::Json, "json", "application/x-ndjson", "attachment; filename=\"logs.jsonl\""),
    (Format::Text, "text", "text/plain; charset=utf-8", "attachment; filename=\"logs.txt\""),
    (Format::Csv, "csv", "text/csv; charset=utf-8", "attachment; filename=\"logs.csv\""),
    (Format::Parquet, "parquet", PARQUET_MEDIA_TYPE, "attachment; filename=\"logs.parquet\""),
];

impl Format {
    /// Selects the format from the `format` parameter, else the first supported `Accept` type, else JSON.
    pub(super) fn negotiate(params: &Params, headers: &HeaderMap) -> Result<Self, ApiError> {
        let requested = params.first("format");
        if !requested.is_empty() {
            let found = FORMATS.iter().find(|(_, name, ..)| *name == requested);
            return found.map(|(format, ..)| *format).ok_or_else(|| {
                ApiError::bad_request(format!(
                    "invalid format {requested:?}: expected json, text, csv or parquet"
                ))
            });
        }
        let accepted = headers.get(header::ACCEPT).map_or("", |value| value.to_str().unwrap_or(""));
        let is_same_type = |candidate: &str, media_type: &str| {
            media_type.split(';').next() == candidate.split(';').next().map(str::trim)
        };
        let find_format = |candidate: &str| {
            FORMATS.iter().find(|(_, _, media_type, _)| is_same_type(candidate, media_type))
        };
        Ok(accepted.split(',').find_map(find_format).map_or(Self::Json, |(format, ..)| *format))
    }

    fn spec(self) -> &'static (Self, &'static str, &'static str, &'static str) {
        FORMATS.iter().find(|(format, ..)| *format == self).unwrap_or(&FORMATS[0])
    }

    pub(super) fn content_type(self) -> &'static str {
        self.spec().2
    }

    pub(super) fn content_disposition(self) -> &'static str {
        self.spec().3
    }

    /// Appends the header row, if the format has one.
    pub(super) fn write_header(self, out: &mut Vec<u8>) {
        if self == Self::Csv {
            out.extend_from_slice(b"timestamp,labels,metadata,line\n");
        }
    }

    /// Appends one entry. Not used for Parquet.
    pub(super) fn write_entry(self, out: &mut Vec<u8>, entry: &LogEntry) {
        let EntryLabels { stream, structured_metadata, parsed } = &*entry.labels;
        match self {
            Self::Text => {
                out.extend_from_slice(&entry.line);
                out.push(b'\n');
            }
            Self::Csv => {
                out.extend_from_slice(rfc3339::format(entry.timestamp).as_bytes());
                for labels in [stream, structured_metadata] {
                    out.push(b',');
                    let mut text = Vec::new();
                    json::write_labels(&mut text, labels.as_ref());
                    write_csv_field(out, &text);
                }
                out.push(b',');
                write_csv_field(out, &entry.line);
                out.push(b'\n');
            }
            Self::Json | Self::Parquet => {
                out.extend_from_slice(b"{\"timestamp\":\"");
                out.extend_from_slice(rfc3339::format(entry.timestamp).as_bytes());
                out.extend_from_slice(b"\",\"labels\":");
                json::write_labels(out, stream.as_ref());
                out.extend_from_slice(b",\"line\":");
                json::write_line(out, &entry.line);
                for (name, labels) in
                    [(&b",\"metadata\":"[..], structured_metadata), (b",\"parsed\":", parsed)]
                {
                    if !labels.is_empty() {
                        out.extend_from_slice(name);
                        json::write_labels(out, labels.as_ref());
                    }
                }
                out.extend_from_slice(b"}\n");
            }
        }
    }
}

/// Appends a CSV field, quoting it if necessary (RFC 4180).
fn write_csv_field(out: &mut Vec<u8>, text: &[u8]) {
    if !text.iter().any(|b| matches!(b, b'"' | b',' | b'\n' | b'\r')) {
        return out.extend_from_slice(text);
    }
    out.push(b'"');
    for b in text {
        if *b == b'"' {
            out.push(b'"');
        }
        out.push(*b);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skald_model::{EntryHash, Labels, StreamId};

    use super::*;

    fn encode(format: Format, line: &str) -> String {
        let labels = EntryLabels {
            stream: Labels::from_pairs([("app", "a")]),
            structured_metadata: Labels::from_pairs([("trace", "1")]),
            parsed: Labels::empty(),
        };
        let entry = LogEntry {
            timestamp: 1_000_000_001,
            line: line.to_owned().into(),
            labels: Arc::new(labels),
            stream: StreamId(1),
            identity: EntryHash(1),
            sequence: 0,
        };
        let mut out = Vec::new();
        format.write_entry(&mut out, &entry);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn writes_text_json_and_csv() {
        assert_eq!(encode(Format::Text, "a \"b\""), "a \"b\"\n");
        assert_eq!(
            encode(Format::Json, "a \"b\""),
            "{\"timestamp\":\"1970-01-01T00:00:01.000000001Z\",\"labels\":{\"app\":\"a\"},\"line\":\"a \\\"b\\\"\",\
             \"metadata\":{\"trace\":\"1\"}}\n"
        );
        assert_eq!(
            encode(Format::Csv, "a \"b\""),
            "1970-01-01T00:00:01.000000001Z,\"{\"\"app\"\":\"\"a\"\"}\",\"{\"\"trace\"\":\"\"1\"\"}\",\"a \"\"b\"\"\"\n"
        );
        assert!(encode(Format::Csv, "plain").ends_with(",plain\n"));
    }

    #[test]
    fn negotiates_format_from_parameter_or_accept_header() {
        let format = |uri: &str, accept: &str| {
            let params = Params::from_uri(&uri.parse().unwrap()).unwrap();
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT, accept.parse().unwrap());
            Format::negotiate(&params, &headers).map_err(|e| e.message)
        };
        assert_eq!(format("/", "*/*"), Ok(Format::Json));
        assert_eq!(format("/", "text/html, text/csv;q=0.9, text/plain"), Ok(Format::Csv));
        assert_eq!(format("/", PARQUET_MEDIA_TYPE), Ok(Format::Parquet));
        assert_eq!(format("/?format=text", PARQUET_MEDIA_TYPE), Ok(Format::Text));
        assert!(format("/?format=xml", "*/*").unwrap_err().contains("xml"));
    }
}

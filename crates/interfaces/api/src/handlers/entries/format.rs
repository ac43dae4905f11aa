//! Output formats of `/api/v1/entries`.

use http::{HeaderMap, header};
use skald_formats::csv;
use skald_http::error::ApiError;
use skald_http::params::Params;
use skald_model::{EntryLabels, Labels, LogEntry, rfc3339};

use crate::headers::header_text;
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

impl Format {
    const ALL: [Self; 4] = [Self::Json, Self::Text, Self::Csv, Self::Parquet];

    /// Selects the format from the `format` parameter, else the first supported `Accept` type, else JSON.
    pub(super) fn negotiate(params: &Params, headers: &HeaderMap) -> Result<Self, ApiError> {
        match params.first("format") {
            "" => {
                let mut accepted = header_text(headers, header::ACCEPT).split(',');
                Ok(accepted.find_map(Self::from_media_type).unwrap_or(Self::Json))
            }
            "json" => Ok(Self::Json),
            "text" => Ok(Self::Text),
            "csv" => Ok(Self::Csv),
            "parquet" => Ok(Self::Parquet),
            other => Err(ApiError::bad_request(format!(
                "invalid format {other:?}: expected json, text, csv or parquet"
            ))),
        }
    }

    fn from_media_type(media_type: &str) -> Option<Self> {
        let wanted = without_parameters(media_type);
        Self::ALL.into_iter().find(|format| without_parameters(format.content_type()) == wanted)
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/x-ndjson",
            Self::Text => "text/plain; charset=utf-8",
            Self::Csv => "text/csv; charset=utf-8",
            Self::Parquet => PARQUET_MEDIA_TYPE,
        }
    }

    pub(super) fn content_disposition(self) -> &'static str {
        match self {
            Self::Json => "attachment; filename=\"logs.jsonl\"",
            Self::Text => "attachment; filename=\"logs.txt\"",
            Self::Csv => "attachment; filename=\"logs.csv\"",
            Self::Parquet => "attachment; filename=\"logs.parquet\"",
        }
    }

    /// Appends the header row, if the format has one.
    pub(super) fn write_header(self, out: &mut Vec<u8>) {
        if self == Self::Csv {
            out.extend_from_slice(b"timestamp,labels,metadata,line\n");
        }
    }

    /// Appends one entry. Not used for Parquet.
    pub(super) fn write_entry(self, out: &mut Vec<u8>, entry: &LogEntry) {
        match self {
            Self::Text => out.extend_from_slice(&entry.line),
            Self::Csv => write_csv_row(out, entry),
            Self::Json | Self::Parquet => write_json_object(out, entry),
        }
        out.push(b'\n');
    }
}

fn without_parameters(media_type: &str) -> &str {
    media_type.split(';').next().unwrap_or(media_type).trim()
}

fn write_csv_row(out: &mut Vec<u8>, entry: &LogEntry) {
    let EntryLabels { stream, structured_metadata, parsed } = &*entry.labels;
    // As in Parquet and in Loki's responses, the fields that the query has extracted count as labels.
    let labels = if parsed.is_empty() {
        stream.clone()
    } else {
        Labels::from_pairs(stream.iter().chain(parsed.iter()))
    };

    out.extend_from_slice(rfc3339::format(entry.timestamp).as_bytes());
    for labels in [&labels, structured_metadata] {
        out.push(b',');
        let mut text = Vec::new();
        json::write_labels(&mut text, labels.as_ref());
        csv::write_field(out, &text);
    }
    out.push(b',');
    csv::write_field(out, &entry.line);
}

fn write_json_object(out: &mut Vec<u8>, entry: &LogEntry) {
    let EntryLabels { stream, structured_metadata, parsed } = &*entry.labels;
    out.extend_from_slice(b"{\"timestamp\":\"");
    out.extend_from_slice(rfc3339::format(entry.timestamp).as_bytes());
    out.extend_from_slice(b"\",\"labels\":");
    json::write_labels(out, stream.as_ref());
    out.extend_from_slice(b",\"line\":");
    json::write_line(out, &entry.line);

    if !structured_metadata.is_empty() {
        out.extend_from_slice(b",\"metadata\":");
        json::write_labels(out, structured_metadata.as_ref());
    }
    if !parsed.is_empty() {
        out.extend_from_slice(b",\"parsed\":");
        json::write_labels(out, parsed.as_ref());
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skald_model::{EntryHash, StreamId};

    use super::*;

    fn encode(format: Format, line: &str) -> String {
        encode_with(format, line, Labels::empty())
    }

    fn encode_with(format: Format, line: &str, parsed: Labels) -> String {
        let labels = EntryLabels {
            stream: Labels::from_pairs([("app", "a")]),
            structured_metadata: Labels::from_pairs([("trace", "1")]),
            parsed,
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
    fn csv_has_the_extracted_fields_among_the_labels() {
        let row = encode_with(Format::Csv, "x", Labels::from_pairs([("customer", "acme"), ("amount", "5")]));
        let labels = r#"Z,"{""amount"":""5"",""app"":""a"",""customer"":""acme""}","#;
        assert!(row.contains(labels), "{row}");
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

//! GELF (Graylog Extended Log Format) server over UDP. Supports chunking, and gzip or zlib compression.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use serde_json::Value;
use skald_formats::budget::SizeLimit;
use skald_formats::compression::{Compression, Decompressor};
use skald_formats::syslog::SEVERITIES;
use skald_formats::utf8;
use skald_model::Timestamp;
use skald_relabel::TargetLabels;
use skald_runtime::{CancellationToken, blocking};
use skald_scraper::{IncomingLine, LineBatch};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::SourceContext;
use crate::config::Gelf;
use crate::listeners::{MAX_DATAGRAM_BYTES, bind_udp};
use crate::meta_labels::MetaLabels;

/// The magic bytes at the start of a chunk.
const CHUNK_MAGIC: [u8; 2] = [0x1e, 0x0f];

/// zlib has no signature, but JSON cannot start with its usual first byte.
const ZLIB_FIRST_BYTE: u8 = 0x78;

/// Maximum number of chunks per message, from the GELF specification.
const MAX_CHUNKS: usize = 128;

/// Maximum number of incomplete messages. Beyond that, the oldest is evicted.
const MAX_PARTIAL_MESSAGES: usize = 256;

/// Time within which all chunks of a message must arrive.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a decompressed message.
const MESSAGE_LIMIT: SizeLimit = SizeLimit::fixed(8 << 20);

/// A decompressed message.
#[derive(Debug)]
struct Message {
    /// The JSON text, which becomes the line.
    text: String,
    fields: Value,
}

/// Receives GELF messages and forwards them to a job.
pub(crate) struct GelfServer {
    pub(crate) config: Gelf,
    pub(crate) context: SourceContext,
}

/// Reassembles chunked messages, keyed by message ID.
#[derive(Default)]
struct Reassembler(HashMap<[u8; 8], PartialMessage>);

struct PartialMessage {
    chunks: Vec<Option<Vec<u8>>>,
    first_seen: Instant,
}

impl GelfServer {
    /// Binds the configured address.
    pub(crate) async fn bind(&self) -> Result<UdpSocket> {
        let address = &self.config.listen_address;
        bind_udp(address).await.with_context(|| format!("error setting up gelf target on {address}"))
    }

    /// Receives messages until `stop` is cancelled.
    pub(crate) async fn serve(self, socket: UdpSocket, stop: CancellationToken) {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut reassembler = Reassembler::default();

        loop {
            let received = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                received = socket.recv_from(&mut buffer) => received,
            };
            let bytes = match received {
                Ok((len, _)) => reassembler.push(&buffer[..len], Instant::now()),
                Err(error) => {
                    tracing::warn!(%error, "failed to receive GELF message");
                    continue;
                }
            };
            let Some(bytes) = bytes else { continue };

            // A small message can be expensive to decompress.
            let message = blocking(move || decode(&bytes)).await;
            match message.unwrap_or_else(|error| Err(error.into())) {
                Ok(message) => {
                    self.context.metrics.sources.gelf_entries.inc();
                    self.context.outbox.send(self.build_batch(message)).await;
                }
                Err(error) => {
                    self.context.metrics.sources.gelf_errors.inc();
                    tracing::warn!(%error, "failed to decode GELF message");
                }
            }
        }
    }

    fn build_batch(&self, Message { text, fields }: Message) -> LineBatch {
        let mut line = IncomingLine { text: text.into_bytes(), ..IncomingLine::default() };
        if self.config.use_incoming_timestamp
            && let Some(seconds) = fields["timestamp"].as_f64()
        {
            // Senders use millisecond precision. Further digits are floating-point error.
            let millis = (seconds * 1000.0).round() as Timestamp;
            line.timestamp = millis.checked_mul(1_000_000);
        }

        LineBatch { labels: self.labels(&fields), lines: vec![line], ..LineBatch::default() }
    }

    fn labels(&self, fields: &Value) -> Vec<(String, String)> {
        let mut labels: TargetLabels = self.config.labels.clone();
        let mut meta = MetaLabels::new(&mut labels, "__gelf_message_");
        let level = fields["level"].as_u64().and_then(|level| SEVERITIES.get(level as usize));
        meta.set("level", level.copied().unwrap_or_default());
        for name in ["host", "version", "facility"] {
            meta.set(name, fields[name].as_str().unwrap_or_default());
        }

        // As in Promtail, an entry dropped by relabeling is still sent, without labels.
        if !self.context.relabeling.apply(&mut labels) {
            return vec![];
        }
        labels.into_iter().filter(|(name, value)| !name.starts_with("__") && !value.is_empty()).collect()
    }
}

impl Reassembler {
    /// Adds a datagram. Returns the message if it is unchunked or now complete.
    fn push(&mut self, datagram: &[u8], now: Instant) -> Option<Vec<u8>> {
        let Some(chunk) = datagram.strip_prefix(&CHUNK_MAGIC) else { return Some(datagram.to_vec()) };

        // The magic is followed by an 8-byte message ID, the chunk index and the chunk count.
        let (id, rest) = chunk.split_first_chunk::<8>()?;
        let ([index, count], payload) = rest.split_first_chunk::<2>()?;
        let index = usize::from(*index);
        let count = usize::from(*count);
        if count == 0 || count > MAX_CHUNKS || index >= count {
            return None;
        }

        self.0.retain(|_, message| now - message.first_seen < REASSEMBLY_TIMEOUT);
        if self.0.len() >= MAX_PARTIAL_MESSAGES && !self.0.contains_key(id) {
            self.evict_oldest();
        }

        let message = self
            .0
            .entry(*id)
            .or_insert_with(|| PartialMessage { chunks: vec![None; count], first_seen: now });
        *message.chunks.get_mut(index)? = Some(payload.to_vec());
        if message.chunks.iter().any(Option::is_none) {
            return None;
        }
        self.0.remove(id).map(|message| message.chunks.into_iter().flatten().flatten().collect())
    }

    fn evict_oldest(&mut self) {
        if let Some((&id, _)) = self.0.iter().min_by_key(|(_, message)| message.first_seen) {
            self.0.remove(&id);
        }
    }
}

fn decode(bytes: &[u8]) -> Result<Message> {
    let compression = if bytes.starts_with(&[ZLIB_FIRST_BYTE]) {
        Some(Compression::Zlib)
    } else {
        Compression::detect(bytes).unwrap_or(None)
    };

    let mut bytes = Bytes::copy_from_slice(bytes);
    if let Some(compression) = compression {
        let decompressed =
            Decompressor::new(bytes, compression, MESSAGE_LIMIT).and_then(Decompressor::finish);
        bytes = decompressed.map_err(|error| anyhow!(error.message))?;
    }

    let text = utf8::repair(utf8::strip_bom(&bytes)).trim_end_matches('\0').trim().to_owned();
    let fields: Value = serde_json::from_str(&text)?;
    if !fields.is_object() {
        bail!("expected a JSON object");
    }
    Ok(Message { text, fields })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn reassembles_chunked_compressed_message() {
        let mut encoder = flate2::write::ZlibEncoder::new(vec![], flate2::Compression::fast());
        encoder.write_all(br#"{"host": "a", "short_message": "b"}"#).unwrap();
        let message = encoder.finish().unwrap();
        let (first, second) = message.split_at(9);
        let chunk = |index: u8, payload: &[u8]| [&CHUNK_MAGIC[..], &[7; 8], &[index, 2], payload].concat();
        let mut reassembler = Reassembler::default();
        let now = Instant::now();
        assert_eq!(reassembler.push(&chunk(1, second), now), None);
        let reassembled = reassembler.push(&chunk(0, first), now).unwrap();
        assert_eq!(decode(&reassembled).unwrap().fields["host"], "a");
        assert!(reassembler.0.is_empty());
    }

    #[test]
    fn rejects_garbage_and_evicts_partial_messages() {
        assert!(decode(b"[1]").is_err());
        assert!(decode(b"\x1f\x8bxx").is_err());
        let mut reassembler = Reassembler::default();
        let now = Instant::now();
        // Send only the first of two chunks (index 0, count 2) for each of 1,000 messages.
        for id in 0..1000u16 {
            let id = [id.to_le_bytes(), [0; 2], [0; 2], [0; 2]].concat();
            assert_eq!(reassembler.push(&[&CHUNK_MAGIC[..], &id, &[0, 2], b"x"].concat(), now), None);
        }
        assert_eq!(reassembler.0.len(), MAX_PARTIAL_MESSAGES);
        // A chunk of another message arrives after the timeout, by which time all the others have expired.
        let chunk = [&CHUNK_MAGIC[..], &[9; 8], &[0, 2]].concat();
        assert_eq!(reassembler.push(&chunk, now + REASSEMBLY_TIMEOUT), None);
        assert_eq!(reassembler.0.len(), 1);
    }
}

//! On-disk format of the pattern miner's state, stored in the WAL directory so that patterns survive a
//! restart.
//!
//! A *template* is a log line with placeholders for its variable tokens. A *series* has the line counts over
//! time for one stream, template and log level. It keeps them in three *layers* of decreasing resolution, and
//! measures time in *ticks* of 10 s. The LSN is that of the last WAL record that was mined.
//!
//! ```text
//! file      "SKPT" · u8 version (2) · u64 body length · body · u32 CRC-32 of the body
//! body      varint LSN · list of tenant
//! tenant    bytes ID · list of (u64 stream ID · bytes packed labels) · list of service
//! service   bytes name · list of template · list of series
//! template  bytes text · list of (varint token end · u8 token kind)
//! series    u64 stream ID · varint template index · u8 level · varint first received second · 3 × layer
//! layer     list of (varint tick delta · varint count)
//! ```
//!
//! Fixed-width integers are little-endian. `bytes` and lists are prefixed with their length as a varint.
//!
//! A malformed file is ignored entirely. This is safe because patterns are derived data.

use std::path::{Path, PathBuf};

use rustc_hash::FxHashMap;
use skald_model::varint::{get_varint, put_varint};
use skald_model::{Labels, StreamId, TenantId};

use super::Config;
use super::counts::Series;
use super::drain::{Template, TemplateId};
use super::miner::{LEVELS, Miner, SeriesKey, ServicePatterns, TenantPatterns};
use super::tokenizer::{MAX_TOKENS, TokenKind};

const MAGIC: &[u8; 4] = b"SKPT";
const VERSION: u8 = 2;
/// Size of the magic, the version and the body length.
const HEADER_BYTES: usize = 13;

/// Returns the path of the patterns file in the WAL directory `dir`.
pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("patterns")
}

/// Encodes the miner's counts and the templates that they reference.
pub(super) fn encode(miner: &Miner) -> Vec<u8> {
    let mut body = Vec::new();
    put_varint(&mut body, miner.lsn);
    put_varint(&mut body, miner.tenants.len() as u64);
    for (id, tenant) in &miner.tenants {
        put_bytes(&mut body, id.as_str().as_bytes());
        put_varint(&mut body, tenant.streams.len() as u64);
        for (id, labels) in &tenant.streams {
            body.extend_from_slice(&id.0.to_le_bytes());
            put_bytes(&mut body, labels.packed());
        }
        put_varint(&mut body, tenant.services.len() as u64);
        for (name, service) in &tenant.services {
            put_bytes(&mut body, name.as_bytes());
            put_service(&mut body, service);
        }
    }
    let mut out = Vec::with_capacity(HEADER_BYTES + body.len() + 4);
    out.extend_from_slice(MAGIC);
    out.push(VERSION);
    out.extend_from_slice(&(body.len() as u64).to_le_bytes());
    out.extend_from_slice(&body);
    out.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    out
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_service(out: &mut Vec<u8>, service: &ServicePatterns) {
    let mut indexes: FxHashMap<TemplateId, u64> = FxHashMap::default();
    let mut templates = Vec::new();
    let live_template = |key: &SeriesKey| service.tree.get(key.template);
    for key in service.series.keys() {
        if let Some(template) = live_template(key) {
            let next = indexes.len() as u64;
            indexes.entry(key.template).or_insert_with(|| {
                templates.push(template);
                next
            });
        }
    }
    put_varint(out, templates.len() as u64);
    for template in templates {
        let (text, tokens) = template.parts();
        put_bytes(out, text);
        put_varint(out, tokens.len() as u64);
        for (end, kind) in tokens {
            put_varint(out, u64::from(*end));
            out.push(match kind {
                TokenKind::Word => 0,
                TokenKind::Separator => 1,
                TokenKind::Variable => 2,
            });
        }
    }
    let series = || service.series.iter().filter_map(|(key, s)| Some((key, indexes.get(&key.template)?, s)));
    put_varint(out, series().count() as u64);
    for (key, index, series) in series() {
        out.extend_from_slice(&key.stream.0.to_le_bytes());
        put_varint(out, *index);
        out.push(key.level);
        put_varint(out, series.first_received.max(0) as u64);
        for buckets in series.layers() {
            put_varint(out, buckets.len() as u64);
            let mut previous = 0;
            for (tick, count) in buckets {
                put_varint(out, u64::from(tick - previous));
                put_varint(out, u64::from(*count));
                previous = *tick;
            }
        }
    }
}

/// Decodes the output of [`encode`]. Returns `None` if `bytes` is malformed.
pub(super) fn decode(bytes: &[u8], config: &Config) -> Option<Miner> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let length = u64::from_le_bytes(header.get(5..)?.try_into().ok()?);
    if &header[..4] != MAGIC || header[4] != VERSION || rest.len() as u64 != length.checked_add(4)? {
        return None;
    }
    let (body, crc) = rest.split_at(rest.len() - 4);
    if crc32fast::hash(body).to_le_bytes() != crc {
        return None;
    }
    let mut miner = Miner::new(config.clone());
    let mut reader = Reader(body);
    miner.lsn = reader.varint()?;
    for _ in 0..reader.varint()? {
        let id = TenantId::new(std::str::from_utf8(reader.bytes()?).ok()?).ok()?;
        let mut tenant = TenantPatterns::default();
        for _ in 0..reader.varint()? {
            let id = StreamId(reader.u64_le()?);
            tenant.streams.insert(id, Labels::from_packed(reader.bytes()?)?);
        }
        for _ in 0..reader.varint()? {
            let name = std::str::from_utf8(reader.bytes()?).ok()?;
            let service = reader.service(config)?;
            tenant.services.insert(name.into(), service);
        }
        miner.tenants.insert(id, tenant);
    }
    reader.0.is_empty().then_some(miner)
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn varint(&mut self) -> Option<u64> {
        let (value, rest) = get_varint(self.0)?;
        self.0 = rest;
        Some(value)
    }

    fn varint_u32(&mut self) -> Option<u32> {
        u32::try_from(self.varint()?).ok()
    }

    fn byte(&mut self) -> Option<u8> {
        let (byte, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*byte)
    }

    fn u64_le(&mut self) -> Option<u64> {
        let (bytes, rest) = self.0.split_first_chunk::<8>()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*bytes))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.varint()?).ok()?;
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    fn service(&mut self, config: &Config) -> Option<ServicePatterns> {
        let mut service = ServicePatterns::default();
        let mut ids = Vec::new();
        for _ in 0..self.varint()? {
            let text = self.bytes()?.to_vec();
            let mut tokens = Vec::new();
            for _ in 0..self.varint()?.min(2 * MAX_TOKENS as u64) {
                let end = self.varint_u32()?;
                let kind = match self.byte()? {
                    0 => TokenKind::Word,
                    1 => TokenKind::Separator,
                    _ => TokenKind::Variable,
                };
                tokens.push((end, kind));
            }
            ids.push(service.tree.restore(Template::from_parts(text, tokens)?, config.max_clusters));
        }
        for _ in 0..self.varint()? {
            let stream = StreamId(self.u64_le()?);
            let template = *ids.get(usize::try_from(self.varint()?).ok()?)?;
            let level = self.byte()?.min(LEVELS.len() as u8 - 1);
            let first_received = i64::try_from(self.varint()?).ok()?;
            let mut layers: [Vec<(u32, u32)>; 3] = Default::default();
            for buckets in &mut layers {
                let mut tick = 0u32;
                for _ in 0..self.varint()? {
                    tick = tick.checked_add(self.varint_u32()?)?;
                    buckets.push((tick, self.varint_u32()?));
                }
            }
            let mut series = Series::from_layers(layers);
            series.first_received = first_received;
            service.series.insert(SeriesKey { stream, template, level }, series);
        }
        Some(service)
    }
}

//! Benchmark harness for the pattern miner. Not part of the public API.

use skald_model::batch::Entries;
use skald_model::{Batch, BatchStream, EntryRef, Labels, StreamId, TenantId};

use super::{Config, Miner};

/// Mines the same batch repeatedly.
#[derive(Debug)]
pub struct Bench {
    miner: Miner,
    tenant: TenantId,
    batch: Batch,
    now: i64,
}

impl Bench {
    /// Builds a single-stream batch from `lines`, and a miner with sampling disabled.
    #[allow(clippy::missing_panics_doc, reason = "the tenant ID is a valid constant")]
    pub fn new(config: &Config, lines: &[String]) -> Self {
        let tenant = TenantId::new("bench").expect("valid tenant ID");
        let mut body = Vec::new();
        let mut refs = Vec::with_capacity(lines.len());
        for line in lines {
            let (line_start, line_len) = (body.len() as u32, line.len() as u32);
            refs.push(EntryRef { timestamp: 1, line_start, line_len, metadata_start: 0, metadata_len: 0 });
            body.extend_from_slice(line.as_bytes());
        }
        let labels = Labels::from_pairs([("service_name", "bench")]);
        let id = StreamId::new(&tenant, labels.as_ref());
        let streams = vec![BatchStream { id, labels, entries: 0..lines.len() as u32 }];
        let batch = Batch { streams, entries: Entries { body: body.into(), refs, ..Entries::default() } };
        let mut miner = Miner::new(config.clone());
        miner.disable_sampling();
        Self { miner, tenant, batch, now: 1 }
    }

    /// Mines the batch once and returns the number of mined lines.
    pub fn run(&mut self) -> u64 {
        self.miner.mine(&self.tenant, &self.batch, &self.batch.streams[0], 0, self.now, 1).lines
    }
}

//! Verifies one block against its entry in the Delta log.
//!
//! Each section of a block has its own checksum. The tail holds the Parquet footer and the sections that are
//! needed to open the block.

use skald_model::{Digest, EntryHash, FieldReaderFactory, TenantId};

use super::catalog::Catalog;
use super::entry::BlockEntry;
use super::error::{Error, Result};
use crate::block::{
    self, BlockDecoder, BlockMeta, BlockSummary, ColumnVerifier, DerivedVerifier, Row, ScanBuffers,
    SectionEntry, select_all,
};

/// Compressed bytes read per request.
pub(super) const READ_CHUNK_BYTES: u64 = 8 << 20;

/// How thoroughly a block is verified. Each level includes the previous ones.
#[derive(Clone, Copy, Debug)]
pub enum VerifyDepth {
    /// The file size, and the footer with its indexes.
    Footer,
    /// Every byte, using the file's CRC-32. A block without one is decoded instead.
    Checksum,
    /// Every row. The number of rows and the sum of their hashes must equal the digest in the footer. The
    /// columns that hold copies of extracted fields and of structured metadata must agree with the rows.
    Rows(FieldReaderFactory),
}

/// A block file that is missing or corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableFile {
    /// The path relative to the table root.
    pub path: String,
    /// A description of the corruption.
    pub reason: String,
}

/// The outcome of reading a block, for callers that carry on if it is corrupt.
pub(super) enum Checked<T> {
    Intact(T),
    /// The block is missing or corrupt, for this reason.
    Corrupt(String),
}

/// Turns an [`Error::Unreadable`] into an outcome, and propagates all other errors.
pub(super) fn split_corruption<T>(result: Result<T>) -> Result<Checked<T>> {
    match result {
        Ok(value) => Ok(Checked::Intact(value)),
        Err(Error::Unreadable { reason, .. }) => Ok(Checked::Corrupt(reason)),
        Err(error) => Err(error),
    }
}

impl Catalog {
    /// Reads the footer and indexes of a block, bypassing caches. The inner error indicates a corrupt block.
    ///
    /// # Errors
    /// Fails if the store fails, or the file is missing or truncated.
    pub async fn open_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
    ) -> Result<block::Result<BlockMeta>> {
        let reader = self.reader().without_caches();
        self.read_block_meta_with(&reader, tenant, &block.path, block.size(), block.summary.tail_offset).await
    }

    /// Verifies a block, bypassing caches, and returns its footer.
    ///
    /// # Errors
    /// [`Error::Unreadable`] if the block is missing or corrupt; [`Error::Outdated`] or [`Error::UnsupportedFormat`] if it
    /// is intact, but has an earlier or a later format; [`Error::Store`] if the store fails.
    pub async fn verify_block(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        depth: VerifyDepth,
    ) -> Result<BlockMeta> {
        self.verify_size(tenant, block).await?;
        let meta = self.verify_footer(tenant, block).await?;
        // A block may list the pushes that its entries came from. Reading that list verifies it.
        self.read_push_list(tenant, block).await?;

        let readers = match depth {
            VerifyDepth::Footer => return Ok(meta),
            VerifyDepth::Checksum => None,
            VerifyDepth::Rows(readers) => Some(readers),
        };
        if let Some(expected) = block.summary.crc32 {
            if self.checksum(tenant, block).await? != expected {
                return Err(Error::unreadable(tenant, &block.path, "checksum mismatch"));
            }
        } else {
            Box::pin(self.verify_sections(tenant, block, &meta)).await?;
        }

        // Without a checksum of the entire file, decoding the rows is what verifies the pages.
        if readers.is_some() || block.summary.crc32.is_none() {
            Box::pin(self.scan_rows(tenant, &block.path, &meta, readers, |_, _| {})).await?;
        }
        Ok(meta)
    }

    async fn verify_size(&self, tenant: &TenantId, block: &BlockEntry) -> Result<()> {
        let Some(size) = self.file_size(tenant, &block.path).await? else {
            return Err(Error::unreadable(tenant, &block.path, "the file is missing"));
        };
        if size != block.size() {
            let reason = format!("invalid file size: expected {} bytes, got {size}", block.size());
            return Err(Error::unreadable(tenant, &block.path, reason));
        }
        Ok(())
    }

    /// Reads the footer, and compares it with the block's entry in the Delta log.
    async fn verify_footer(&self, tenant: &TenantId, block: &BlockEntry) -> Result<BlockMeta> {
        let meta = match self.open_block(tenant, block).await? {
            Ok(meta) => meta,
            Err(error) => return Err(self.classify_open_error(tenant, block, &error).await?),
        };

        let found =
            BlockSummary::from_footer(&meta).map_err(|e| Error::unreadable(tenant, &block.path, e))?;
        if let Some(property) = first_mismatch(&found, &block.summary) {
            let reason = format!("the file and the Delta log disagree on {property}");
            return Err(Error::unreadable(tenant, &block.path, reason));
        }
        Ok(meta)
    }

    pub(super) async fn checksum(&self, tenant: &TenantId, block: &BlockEntry) -> Result<u32> {
        let mut crc = crc32fast::Hasher::new();
        for start in (0..block.size()).step_by(READ_CHUNK_BYTES as usize) {
            let end = block.size().min(start + READ_CHUNK_BYTES);
            crc.update(&self.read_range(tenant, &block.path, start..end).await?);
        }
        Ok(crc.finalize())
    }

    /// Tells an intact block in an unsupported format from a corrupt one, which a repair would discard.
    async fn classify_open_error(
        &self,
        tenant: &TenantId,
        block: &BlockEntry,
        error: &block::Error,
    ) -> Result<Error> {
        if matches!(error, block::Error::Outdated { .. }) {
            Box::pin(self.verify_outdated(tenant, block)).await?;
            return Ok(Error::Outdated { tenant: tenant.clone() });
        }
        if matches!(error, block::Error::UnsupportedVersion { .. }) {
            let checksum = self.checksum(tenant, block).await?;
            if block.summary.crc32.is_none_or(|expected| expected == checksum) {
                return Ok(Error::UnsupportedFormat {
                    table: tenant.to_string(),
                    reason: format!("{}: {error}", block.path),
                });
            }
        }
        Ok(Error::unreadable(tenant, &block.path, error))
    }

    /// Verifies the checksums of the sections that [`Self::open_block`] does not read.
    async fn verify_sections(&self, tenant: &TenantId, block: &BlockEntry, meta: &BlockMeta) -> Result<()> {
        let entries: Vec<_> = meta.sections().iter().collect();
        for SectionEntry { name, section, .. } in entries {
            if section.length == 0 || section.offset >= meta.tail_offset() {
                continue;
            }

            let bytes = self.read_range(tenant, &block.path, section.byte_range()).await?;
            if crc32fast::hash(&bytes) != section.crc {
                let reason = format!("checksum mismatch in section {name}");
                return Err(Error::unreadable(tenant, &block.path, reason));
            }
        }
        Ok(())
    }

    /// Visits every row, and verifies that the rows match the digest in the footer. With `readers`, also
    /// extracts the fields from each line again, and verifies the columns that hold copies of fields and of
    /// structured metadata.
    pub(super) async fn scan_rows(
        &self,
        tenant: &TenantId,
        path: &str,
        meta: &BlockMeta,
        readers: Option<FieldReaderFactory>,
        mut visit: impl FnMut(&Row<'_>, EntryHash),
    ) -> Result<()> {
        let corrupt = |e: block::Error| Error::unreadable(tenant, path, e);
        let mut buffers = Box::<ScanBuffers>::default();
        let mut digest = Digest::default();

        for (group, selection) in select_all(meta).map_err(corrupt)?.split_by_row_group(meta) {
            let columns = meta.row_group_columns(group).map_err(corrupt)?;
            let mut ranges = selection.entry_ranges(meta);
            ranges.extend(meta.derived_columns(group).pages());
            if readers.is_some() {
                ranges.extend(columns.stored().map(|entry| entry.range.clone()));
            }
            let max_gap = 0;
            let requests = block::coalesce(&block::sort_and_dedup(ranges), max_gap, READ_CHUNK_BYTES);
            let fetched = self.fetch(tenant, path, &requests).await?;

            let rows = meta.row_group_rows(group).len();
            let first_row = meta.row_group_rows(group).start;
            let derived =
                DerivedVerifier::new(meta.derived_columns(group), rows, &fetched).map_err(corrupt)?;
            let mut verifier = match readers {
                Some(readers) => {
                    Some(ColumnVerifier::new(columns, rows, &fetched, readers).map_err(corrupt)?)
                }
                None => None,
            };
            let scanned = BlockDecoder::new(meta, &fetched, &mut buffers).for_each_row(&selection, |row| {
                let hash = EntryHash::new(row.timestamp, row.line, row.metadata);
                digest.add(hash);
                visit(&row, hash);
                if let Some(verifier) = &mut verifier {
                    verifier.verify_row(row.line, row.metadata)?;
                    derived.verify_row(row.row - first_row, row.timestamp, row.line)?;
                }
                Ok(())
            });
            scanned.map_err(corrupt)?;
        }

        if digest != meta.streams().totals().digest {
            return Err(Error::unreadable(tenant, path, "the rows do not match the digest in the footer"));
        }
        Ok(())
    }
}

/// Compares the properties that queries rely on between a file and its Delta log entry. Returns the name of
/// the first that differs.
fn first_mismatch(file: &BlockSummary, log: &BlockSummary) -> Option<&'static str> {
    let properties = [
        ("the number of rows", file.rows == log.rows),
        ("the uncompressed size", file.raw_bytes == log.raw_bytes),
        ("the number of streams", file.streams == log.streams),
        ("the time range", (file.min_ts, file.max_ts) == (log.min_ts, log.max_ts)),
        ("the digest", file.digest == log.digest),
        ("the labels", file.label_values.is_consistent_with(&log.label_values)),
        ("the index offsets", (file.tail_offset, &file.sections) == (log.tail_offset, &log.sections)),
    ];
    properties.into_iter().find(|(_, is_equal)| !is_equal).map(|(name, _)| name)
}

//! The source of entries: a block or an ingester's memory.

use skald_storage::table::BlockOrigin;

/// Where entries are stored, with the metadata that determines which delete requests apply. A request applies
/// only to entries received before it, and only once to each block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntrySource {
    /// A block. Receive time is checked for the block as a whole.
    Block {
        /// The generation up to which all delete requests have been applied to the block.
        delete_generation: u64,
        /// The Unix second at which the first entry was received; 0 if unknown.
        min_received: i64,
    },
    /// An ingester's memory, where each entry has its own receive time.
    Memory {
        /// The Unix second at which the first entry was received.
        min_received: i64,
        /// The Unix second at which the last entry was received.
        max_received: i64,
    },
}

impl From<&BlockOrigin> for EntrySource {
    fn from(origin: &BlockOrigin) -> Self {
        Self::Block { delete_generation: origin.delete_generation, min_received: origin.min_received }
    }
}

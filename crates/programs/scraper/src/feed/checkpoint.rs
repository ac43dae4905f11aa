//! Checkpoints: how far a source has been acknowledged, and the state needed to resume exactly there.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::timestamps::LoggedTimestamps;
use crate::dirty::DirtyFlag;
use crate::pipeline::Offsets;

/// The position up to which a file or other source has been acknowledged.
#[derive(Debug, Default)]
pub struct Checkpoint {
    /// Written only while `state` is locked.
    position: AtomicU64,
    state: Mutex<FeedState>,
    /// Set whenever the checkpoint changes. `None` for sources other than files.
    flag: Option<DirtyFlag>,
}

/// The value of a [`Checkpoint`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub(crate) position: u64,
    pub(crate) state: FeedState,
}

/// What the feed needs, apart from the position, to produce the same entries after a restart.
///
/// Opaque to sources, which persist it together with the position and pass both to [`Checkpoint::restore`].
/// It is valid only for the same content. Without it, no line is lost, but some may be stored twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct FeedState(Option<Arc<SavedState>>);

/// The content of a [`FeedState`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedState {
    /// The position that the state belongs to.
    pub(super) position: u64,
    /// The sorted ranges beyond the position whose lines are acknowledged.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) acknowledged: Vec<Range<u64>>,
    /// Lines that a stage has split into several entries, of which only the first ones are acknowledged. Each
    /// element is the position of such a line and where its unacknowledged text starts. Sorted by position.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) divided: Vec<(u64, Offsets)>,
    /// Hashes of the streams in which a `multiline` stage has seen a first line.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) started_streams: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) timestamps: Option<LoggedTimestamps>,
}

impl FeedState {
    pub(super) fn new(state: SavedState) -> Self {
        let is_empty = state == SavedState { position: state.position, ..SavedState::default() };
        Self((!is_empty).then(|| Arc::new(state)))
    }

    pub(super) fn saved(&self) -> Option<&SavedState> {
        self.0.as_deref()
    }

    /// Returns `true` if there is nothing to persist, which is the usual case for plain files.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl Checkpoint {
    /// Creates the checkpoint of a source that starts at `position`.
    pub fn new(position: u64) -> Arc<Self> {
        Self::restore(position, FeedState::default(), None)
    }

    /// Recreates a checkpoint from a [`Checkpoint::snapshot`]. Ignores the state of a different position.
    pub(crate) fn restore(position: u64, state: FeedState, flag: Option<DirtyFlag>) -> Arc<Self> {
        let state = FeedState(state.0.filter(|state| state.position == position));
        Arc::new(Self { position: AtomicU64::new(position), state: Mutex::new(state), flag })
    }

    /// Returns the position before which all lines are acknowledged.
    pub fn position(&self) -> u64 {
        self.position.load(Ordering::Acquire)
    }

    /// Returns the position and the state of the same acknowledgment.
    pub(crate) fn snapshot(&self) -> Snapshot {
        let state = self.state.lock();
        Snapshot { position: self.position(), state: state.clone() }
    }

    pub(crate) fn flag(&self) -> Option<&DirtyFlag> {
        self.flag.as_ref()
    }
}

/// The value that a checkpoint takes when a delivery is acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct CheckpointUpdate {
    pub(super) checkpoint: Arc<Checkpoint>,
    pub(super) position: u64,
    pub(super) state: FeedState,
}

impl CheckpointUpdate {
    /// Sets the position and the state atomically. The updates of a checkpoint must be applied in order.
    pub(crate) fn apply(&self) {
        let Checkpoint { position, state, flag } = &*self.checkpoint;
        let mut state = state.lock();
        *state = self.state.clone();
        position.store(self.position, Ordering::Release);
        drop(state);

        if let Some(flag) = flag {
            flag.set();
        }
    }
}

//! The memory budget for decoding a push, and the errors that decoders return.

use skald_model::{EntryRef, Error, Kind, Limits, PushStream};

/// The maximum size of a body.
#[derive(Clone, Copy, Debug)]
pub struct SizeLimit {
    /// The maximum, in bytes.
    pub bytes: usize,
    /// The name of the setting for the maximum, unless it is fixed.
    pub setting: Option<&'static str>,
}

impl SizeLimit {
    /// Entries locate their lines by 32-bit offsets.
    pub const ENTRY_OFFSETS: Self = Self::fixed(u32::MAX as usize);

    /// Creates a limit that no setting changes.
    pub const fn fixed(bytes: usize) -> Self {
        Self { bytes, setting: None }
    }

    /// Returns Loki's `TooLarge` error for a body of `size` bytes, extended by the remedy.
    pub fn error(self, size: u64) -> Error {
        let remedy = match self.setting {
            Some(setting) => format!("see the setting {setting}"),
            None => "send smaller requests".to_owned(),
        };
        Error::new(
            Kind::TooLarge,
            format!("received message larger than max ({size} vs {}), {remedy}", self.bytes),
        )
    }
}

/// Resource limits for decoding one push. The default is unlimited.
#[derive(Clone, Copy, Debug)]
pub struct DecodeBudget {
    /// Memory that the decoder may still allocate, in bytes.
    pub remaining_bytes: usize,
    /// Maximum number of label names per stream.
    pub max_label_names: usize,
}

/// The decoder needs more memory than its [`DecodeBudget`] allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BudgetExceeded;

/// An error from decoding a push.
#[derive(Clone, Debug)]
pub enum DecodeError {
    /// The memory budget was too small. Decoding can be retried with a larger one.
    BudgetExceeded,
    /// The push is invalid.
    Invalid(Box<Error>),
}

impl Default for DecodeBudget {
    fn default() -> Self {
        Self { remaining_bytes: usize::MAX, max_label_names: usize::MAX }
    }
}

impl DecodeBudget {
    /// Reserves a copy of a body, which entries must be able to address.
    pub(crate) fn reserve_body(&mut self, len: usize) -> Result<(), DecodeError> {
        if len > SizeLimit::ENTRY_OFFSETS.bytes {
            return Err(SizeLimit::ENTRY_OFFSETS.error(len as u64).into());
        }
        Ok(self.try_reserve(len)?)
    }

    /// Creates a budget from a tenant's limits. The caller must set `remaining_bytes`, which starts at zero.
    pub fn from_limits(limits: &Limits) -> Self {
        Self { remaining_bytes: 0, max_label_names: limits.max_parsed_label_names() }
    }

    /// Deducts `bytes` from the budget. Call this before allocating them.
    #[inline]
    pub(crate) fn try_reserve(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.remaining_bytes = self.remaining_bytes.checked_sub(bytes).ok_or(BudgetExceeded)?;
        Ok(())
    }

    /// Makes room for `additional` elements in `vec`, and deducts any new allocation from the budget.
    #[inline]
    pub(crate) fn reserve_capacity<T>(
        &mut self,
        vec: &mut Vec<T>,
        additional: usize,
    ) -> Result<(), BudgetExceeded> {
        if additional > vec.capacity() - vec.len() {
            let capacity = (vec.len() + additional).max(2 * vec.capacity());
            self.try_reserve(capacity * size_of::<T>())?;
            vec.reserve_exact(capacity - vec.len());
        }
        Ok(())
    }

    /// Rejects a stream with too many label names early, before all of them are parsed.
    #[inline]
    pub(crate) fn check_label_names(&self, count: usize) -> Result<(), Error> {
        if count <= self.max_label_names {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "stream has more than {} label names (see limits_config.max_label_names_per_series)",
            self.max_label_names
        )))
    }
}

impl From<BudgetExceeded> for DecodeError {
    fn from(_: BudgetExceeded) -> Self {
        DecodeError::BudgetExceeded
    }
}

impl From<Error> for DecodeError {
    fn from(error: Error) -> Self {
        DecodeError::Invalid(Box::new(error))
    }
}

impl From<DecodeError> for Error {
    /// For callers that do not retry with a larger budget.
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::BudgetExceeded => {
                Error::new(Kind::TooLarge, "push needs too much memory to decode, send smaller requests")
            }
            DecodeError::Invalid(error) => *error,
        }
    }
}

/// Returns the memory that a decoded push uses in addition to its body, in bytes. Each entry needs an
/// `EntryRef`, which locates its line in the body, and each stream needs a `PushStream`.
pub(crate) fn overhead_bytes(entries: usize, streams: usize) -> usize {
    entries * size_of::<EntryRef>() + streams * size_of::<PushStream>()
}

/// Returns the maximum [`overhead_bytes`] allowed for a body of `body_bytes`.
///
/// An empty protobuf entry takes two bytes in the body but needs a whole `EntryRef`, so without this limit a
/// body of empty entries would expand to 12 times its size. Real pushes stay far below the limit, because the
/// timestamp of each entry alone takes about 12 bytes of the body.
pub(crate) fn max_overhead_bytes(body_bytes: usize) -> usize {
    body_bytes * 4 + (1 << 20)
}

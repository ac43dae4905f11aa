//! Resource limits for template execution: steps, nesting depth and bytes.

use std::cell::Cell;

use crate::value::Value;

/// Resource limits set by the caller. A [`Meter`] enforces them across one or more executions.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Maximum number of steps. Each node, each call and every 64 bytes of function input cost one step.
    pub steps: u64,
    /// Maximum nesting depth of blocks, parentheses and template calls. Capped at [`Budget::MAX_DEPTH`].
    pub depth: u32,
    /// Maximum number of bytes produced, counting both the output and intermediate function results.
    pub bytes: usize,
}

impl Budget {
    /// Upper bound on the nesting depth. Tests verify that it fits in 1 MiB of stack in a debug build; worker
    /// threads have 2 MiB.
    pub const MAX_DEPTH: u32 = 100;
}

/// The limit that a template exceeded, with its configured value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BudgetExceeded {
    /// See [`Budget::steps`].
    #[error("template exceeds the limit of {0} steps")]
    Steps(u64),
    /// See [`Budget::depth`].
    #[error("exceeded maximum template depth ({0})")]
    Depth(u32),
    /// See [`Budget::bytes`].
    #[error("template exceeds the limit of {0} bytes")]
    Bytes(usize),
}

/// Bytes of function input that cost one step.
const BYTES_PER_STEP: usize = 64;

/// Tracks usage against a [`Budget`]. Executions that share a meter share the budget.
#[derive(Debug)]
pub struct Meter {
    budget: Budget,
    remaining_steps: u64,
    depth: u32,
    remaining_bytes: usize,
    exceeded: Cell<Option<BudgetExceeded>>,
}

impl Meter {
    /// Creates a meter with the full budget available.
    pub fn new(budget: Budget) -> Self {
        let depth = budget.depth.min(Budget::MAX_DEPTH);
        Self {
            budget: Budget { depth, ..budget },
            remaining_steps: budget.steps,
            depth: 0,
            remaining_bytes: budget.bytes,
            exceeded: Cell::new(None),
        }
    }

    /// Returns the exceeded limit, if any. Distinguishes budget failures from other execution errors.
    pub fn exceeded(&self) -> Option<BudgetExceeded> {
        self.exceeded.get()
    }

    fn record_exceeded(&self, error: BudgetExceeded) -> BudgetExceeded {
        self.exceeded.set(Some(error));
        error
    }

    /// Called at the start of each execution, because a failed one does not unwind the depth.
    pub(crate) fn reset_depth(&mut self) {
        self.depth = 0;
    }

    /// Deducts `steps` from the budget. Fails if too few remain.
    pub fn charge_steps(&mut self, steps: u64) -> Result<(), BudgetExceeded> {
        match self.remaining_steps.checked_sub(steps) {
            Some(remaining) => self.remaining_steps = remaining,
            None => return Err(self.record_exceeded(BudgetExceeded::Steps(self.budget.steps))),
        }
        Ok(())
    }

    /// Deducts one step per 64 bytes processed. Fails if too few steps remain.
    pub fn charge_work(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.charge_steps((bytes / BYTES_PER_STEP) as u64)
    }

    /// Deducts `bytes` from the budget. Fails if too few remain. Call this before writing or allocating.
    pub fn charge_bytes(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        match self.remaining_bytes.checked_sub(bytes) {
            Some(remaining) => self.remaining_bytes = remaining,
            None => return Err(self.record_exceeded(BudgetExceeded::Bytes(self.budget.bytes))),
        }
        Ok(())
    }

    /// Returns an empty buffer limited to the remaining byte budget. Its contents are charged only when a
    /// function returns them as its result.
    pub fn buffer(&self) -> BoundedBuffer<'_> {
        BoundedBuffer { bytes: vec![], remaining: self.remaining_bytes, meter: self }
    }

    /// Enters a nesting level. Pair with [`Meter::leave`].
    pub(crate) fn enter(&mut self) -> Result<(), BudgetExceeded> {
        self.check_depth()?;
        self.depth += 1;
        Ok(())
    }

    /// Checks that another nesting level is allowed.
    pub(crate) fn check_depth(&self) -> Result<(), BudgetExceeded> {
        if self.depth >= self.budget.depth {
            return Err(self.record_exceeded(BudgetExceeded::Depth(self.budget.depth)));
        }
        Ok(())
    }

    pub(crate) fn leave(&mut self) {
        self.depth -= 1;
    }
}

/// A byte buffer whose writes fail once it would exceed the byte budget. Used by functions whose result can
/// be much larger than their arguments.
#[derive(Debug)]
pub struct BoundedBuffer<'m> {
    bytes: Vec<u8>,
    remaining: usize,
    meter: &'m Meter,
}

impl<'m> BoundedBuffer<'m> {
    /// Appends bytes.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), BudgetExceeded> {
        self.reserve(bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Appends a byte `count` times.
    pub fn fill(&mut self, byte: u8, count: usize) -> Result<(), BudgetExceeded> {
        self.reserve(count)?;
        self.bytes.resize(self.bytes.len() + count, byte);
        Ok(())
    }

    /// Appends bytes `count` times.
    pub fn repeat(&mut self, bytes: &[u8], count: usize) -> Result<(), BudgetExceeded> {
        let len = bytes.len().saturating_mul(count);
        self.reserve(len)?;
        if len == 0 {
            return Ok(());
        }

        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        // Double the output with each copy.
        while self.bytes.len() - start < len {
            let written = self.bytes.len() - start;
            self.bytes.extend_from_within(start..start + written.min(len - written));
        }
        Ok(())
    }

    /// Returns an empty temporary buffer limited to this buffer's remaining capacity.
    pub(crate) fn scratch(&self) -> BoundedBuffer<'m> {
        BoundedBuffer { bytes: vec![], remaining: self.remaining, meter: self.meter }
    }

    /// Returns the bytes written so far.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Consumes the buffer and returns its contents.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }

    /// Checks that `bytes` more bytes would fit, so that callers can fail before computing them.
    pub fn check_capacity(&self, bytes: usize) -> Result<(), BudgetExceeded> {
        if bytes > self.remaining {
            return Err(self.meter.record_exceeded(BudgetExceeded::Bytes(self.meter.budget.bytes)));
        }
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        self.check_capacity(bytes)?;
        self.remaining -= bytes;
        Ok(())
    }
}

impl From<BoundedBuffer<'_>> for Value<'_> {
    fn from(buffer: BoundedBuffer<'_>) -> Self {
        Value::bytes(buffer.finish())
    }
}

//! A bounded pool of freed large buffers.
//!
//! Memory that was returned to the OS costs a page fault for every 4 KiB when it is used again, and the faults
//! take longer than writing the data. Push bodies, Parquet pages and columns recur in similar sizes, so keeping a
//! few buffers avoids most faults.
//!
//! Sizes are rounded up to a *size class*. Each doubling of the size is divided into four equal steps:
//!
//! ```text
//! class    0    1    2    3  |  4    5    6    7  |  8  …
//! KiB     80   96  112  128  | 160  192  224  256 | 320 …
//! ```

use std::ptr::NonNull;

/// mimalloc reuses allocations of up to this size well by itself.
const MIN_BYTES: usize = 64 << 10;
const MAX_BYTES: usize = 16 << 20;
/// The number of size classes between two powers of two.
const STEPS: usize = 4;
const CLASSES: usize = STEPS * (MAX_BYTES / MIN_BYTES).ilog2() as usize;
const MAX_BUFFERS_PER_CLASS: usize = 64;

/// The sizes that are rounded up to the same number of bytes, and can therefore share buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeClass(usize);

/// A free buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Buffer(pub(crate) NonNull<u8>);

#[expect(unsafe_code, reason = "pointers are not Send")]
// SAFETY: the pool never dereferences the pointer, and hands it to one thread only.
unsafe impl Send for Buffer {}

/// The free buffers by size class. It never allocates.
pub(crate) struct Pool {
    stacks: [Stack; CLASSES],
    bytes: usize,
    pub(crate) max_bytes: usize,
}

struct Stack {
    buffers: [Option<Buffer>; MAX_BUFFERS_PER_CLASS],
    len: usize,
    /// The smallest `len` since the last [`Pool::end_interval`], which is the number of buffers that were never
    /// taken in that time.
    idle: usize,
}

impl SizeClass {
    /// Returns `None` if allocations of `size` bytes are not pooled.
    #[inline]
    pub(crate) fn for_size(size: usize) -> Option<Self> {
        if size <= MIN_BYTES || size > MAX_BYTES {
            return None;
        }

        // Subtract 1 because a class includes its upper bound: exactly 128 KiB is in class 3.
        let doublings = ((size - 1) / MIN_BYTES).ilog2() as usize;
        let floor = MIN_BYTES << doublings;
        let step = (size - 1 - floor) / (floor / STEPS);
        Some(Self(doublings * STEPS + step))
    }

    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..CLASSES).map(Self)
    }

    /// Returns the largest size in the class.
    pub(crate) fn bytes(self) -> usize {
        let doublings = self.0 / STEPS;
        let step = self.0 % STEPS;

        let floor = MIN_BYTES << doublings;
        floor + (step + 1) * (floor / STEPS)
    }
}

impl Pool {
    pub(crate) const fn new(max_bytes: usize) -> Self {
        let stacks = [const { Stack { buffers: [None; MAX_BUFFERS_PER_CLASS], len: 0, idle: 0 } }; CLASSES];
        Self { stacks, bytes: 0, max_bytes }
    }

    /// Removes the most recently freed buffer of `class`.
    pub(crate) fn take(&mut self, class: SizeClass) -> Option<Buffer> {
        let stack = &mut self.stacks[class.0];
        stack.len = stack.len.checked_sub(1)?;
        stack.idle = stack.idle.min(stack.len);
        self.bytes -= class.bytes();
        stack.buffers[stack.len].take()
    }

    /// Keeps `buffer`, or returns it if the pool is full.
    pub(crate) fn put(&mut self, class: SizeClass, buffer: Buffer) -> Option<Buffer> {
        let stack = &mut self.stacks[class.0];
        if stack.len == MAX_BUFFERS_PER_CLASS || self.bytes + class.bytes() > self.max_bytes {
            return Some(buffer);
        }

        stack.buffers[stack.len] = Some(buffer);
        stack.len += 1;
        self.bytes += class.bytes();
        None
    }

    /// Returns how many buffers of `class` were not needed since the previous call.
    pub(crate) fn end_interval(&mut self, class: SizeClass) -> usize {
        let stack = &mut self.stacks[class.0];
        std::mem::replace(&mut stack.idle, stack.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUFFER: Buffer = Buffer(NonNull::dangling());

    #[test]
    fn classes_tile_the_pooled_sizes() {
        let mut smallest = MIN_BYTES + 1;
        for class in SizeClass::all() {
            assert_eq!(SizeClass::for_size(smallest), Some(class));
            assert_eq!(SizeClass::for_size(class.bytes()), Some(class));
            assert!(class.bytes() < smallest + smallest / 4);
            smallest = class.bytes() + 1;
        }
        assert_eq!([MIN_BYTES, smallest].map(SizeClass::for_size), [None, None]);
    }

    #[test]
    fn keeps_buffers_up_to_its_limit() {
        let class = SizeClass(3);
        let mut pool = Pool::new(2 * class.bytes());

        assert_eq!([(); 3].map(|()| pool.put(class, BUFFER)), [None, None, Some(BUFFER)]);
        assert_eq!(pool.take(SizeClass(2)), None);
        assert_eq!(pool.take(class), Some(BUFFER));
        assert_eq!(pool.put(class, BUFFER), None);
    }

    #[test]
    fn counts_buffers_that_were_idle_for_a_whole_interval() {
        let class = SizeClass(0);
        let mut pool = Pool::new(usize::MAX);
        for _ in 0..3 {
            pool.put(class, BUFFER);
        }
        assert_eq!(pool.end_interval(class), 0);

        pool.take(class);
        pool.put(class, BUFFER);
        assert_eq!(pool.end_interval(class), 2);
        assert_eq!(pool.end_interval(class), 3);
    }
}

//! Buffer pool for file reads.
//!
//! A scan reads megabytes, uses them once and drops them. Allocating fresh memory for each read costs more
//! than the read itself, because the kernel must zero every page first.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

/// Free buffers are retained only while the total size, including buffers in use, is within this limit.
const MAX_POOL_BYTES: usize = 24 << 20;
/// Smaller buffers are cheap to allocate, and pooling them would displace larger ones.
const MIN_POOLED_BYTES: usize = 64 << 10;

/// A pool of reusable read buffers.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    state: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    buffers: Vec<Vec<u8>>,
    free_bytes: usize,
    bytes_in_use: usize,
}

/// A buffer in use. It returns to the pool when the last `Bytes` view of it is dropped.
struct PooledBuffer {
    buffer: Vec<u8>,
    length: usize,
    pool: Arc<BufferPool>,
}

impl BufferPool {
    /// Calls `fill` on a buffer of `length` bytes and returns the buffer.
    pub(crate) fn read<E>(
        self: &Arc<Self>,
        length: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Bytes, E> {
        if length < MIN_POOLED_BYTES {
            let mut buffer = vec![0; length];
            fill(&mut buffer)?;
            return Ok(buffer.into());
        }
        let mut pooled = PooledBuffer { buffer: self.acquire(length), length, pool: self.clone() };
        fill(&mut pooled.buffer[..length])?;
        Ok(Bytes::from_owner(pooled))
    }

    /// Returns the smallest free buffer of at least `length` bytes, or allocates one. Content is arbitrary.
    fn acquire(&self, length: usize) -> Vec<u8> {
        let mut state = self.state.lock();
        let fitting = state.buffers.iter().enumerate().filter(|(_, b)| b.len() >= length);
        if let Some((index, _)) = fitting.min_by_key(|(_, b)| b.len()) {
            let buffer = state.buffers.swap_remove(index);
            state.free_bytes -= buffer.len();
            state.bytes_in_use += buffer.len();
            return buffer;
        }
        // Round up to an eighth of a power of two, so that reads of a similar size can reuse the buffer.
        let step = length.next_power_of_two() / 8;
        let length = length.next_multiple_of(step);
        state.bytes_in_use += length;
        let evicted = state.evict_excess();
        drop(state);
        drop(evicted);
        vec![0; length]
    }

    fn release(&self, buffer: Vec<u8>) {
        let mut state = self.state.lock();
        state.bytes_in_use -= buffer.len();
        if state.bytes_in_use + state.free_bytes + buffer.len() <= MAX_POOL_BYTES {
            state.free_bytes += buffer.len();
            state.buffers.push(buffer);
        }
    }
}

impl PoolState {
    /// Removes free buffers until the pool is within its limit. The caller drops them outside the lock.
    fn evict_excess(&mut self) -> Vec<Vec<u8>> {
        let mut evicted = Vec::new();
        while self.bytes_in_use + self.free_bytes > MAX_POOL_BYTES
            && let Some(buffer) = self.buffers.pop()
        {
            self.free_bytes -= buffer.len();
            evicted.push(buffer);
        }
        evicted
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.release(std::mem::take(&mut self.buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_buffer_after_last_view_drops() {
        let pool = Arc::new(BufferPool::default());
        let read = |length: usize, byte: u8| {
            let fill = |b: &mut [u8]| -> Result<(), ()> {
                b.fill(byte);
                Ok(())
            };
            pool.read(length, fill).unwrap()
        };
        let first = read(100_000, 1);
        let view = first.slice(10..20);
        let address = first.as_ptr();
        drop(first);
        let second = read(90_000, 2);
        assert_ne!(second.as_ptr(), address, "buffer is still referenced");
        assert_eq!((second.len(), &view[..]), (90_000, &[1; 10][..]));
        drop(view);
        assert_eq!(read(80_000, 3).as_ptr(), address);
        assert!(pool.state.lock().free_bytes <= 1 << 18);
        let large: Vec<Bytes> = (0..8).map(|_| read(8 << 20, 4)).collect();
        drop(large);
        assert!(pool.state.lock().free_bytes <= MAX_POOL_BYTES);
    }

    #[test]
    fn buffers_in_use_count_toward_limit() {
        let pool = Arc::new(BufferPool::default());
        let read = || pool.read(8 << 20, |_| Ok::<(), ()>(())).unwrap();
        drop(read());
        assert_eq!(pool.state.lock().free_bytes, 8 << 20);
        let used: Vec<Bytes> = (0..4).map(|_| read()).collect();
        assert_eq!(pool.state.lock().free_bytes, 0);
        drop(used);
        let state = pool.state.lock();
        assert_eq!((state.free_bytes, state.bytes_in_use), (MAX_POOL_BYTES, 0));
    }

    #[test]
    fn failed_read_releases_buffer() {
        let pool = Arc::new(BufferPool::default());
        assert!(pool.read(100_000, |_| Err("no")).is_err());
        assert_eq!(pool.state.lock().buffers.len(), 1);
    }
}

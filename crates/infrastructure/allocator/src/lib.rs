//! Global allocator for Skald's binaries: mimalloc, tuned to return freed memory to the OS promptly.
//!
//! Install [`Allocator`], call [`configure`] before spawning threads, and call [`purge`] every
//! [`PURGE_INTERVAL`]. This crate does no memory accounting.
//!
//! # Fragmentation
//! Push bodies and Parquet pages are a few hundred kilobytes each, are allocated on many threads, and live
//! from milliseconds to minutes. mimalloc packs eight or more allocations of 64 to 512 KiB into one 4 MiB
//! page per thread and size class, and returns a page to the OS only when it is entirely free. In a
//! simulation with 20 pushing threads, 52 MiB of live data kept 195 MiB resident.
//!
//! [`Allocator`] pads these allocations to just over 512 KiB, so that each gets a dedicated page. The padding
//! is never touched and uses no physical memory. This reduces resident memory to 90 MiB, at the cost of two
//! thirds more time in the allocator and the kernel (0.5 s instead of 0.3 s per 500 MB).
//!
//! # Reuse
//! Freed allocations of 64 KiB to 16 MiB go to a pool, whose capacity [`set_pool_bytes`] sets. Reusing a pooled
//! buffer avoids page faults. Buffers that stay unused are returned to the OS within ten seconds.
//!
//! # Example
//! ```
//! #[global_allocator]
//! static ALLOCATOR: skald_allocator::Allocator = skald_allocator::Allocator;
//!
//! fn main() {
//!     skald_allocator::configure();
//! }
//! ```

mod pool;

use std::alloc::{GlobalAlloc, Layout};
use std::ops::RangeInclusive;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mimalloc::MiMalloc;

use crate::pool::{Buffer, Pool, SizeClass};

static POOL: Mutex<Pool> = Mutex::new(Pool::new(0));
/// The alignment of pooled buffers.
const POOL_ALIGN: usize = 64;
/// The number of purges for which a buffer must be unused to leave the pool. This is longer than the time between
/// the flushes of a busy ingester, so that each flush can reuse the buffers of the previous one.
const PURGES_PER_EVICTION: usize = 5;

/// mimalloc option ID: delay in milliseconds before freed memory is returned to the OS.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// How long freed memory is retained. The ingester's in-memory buffers of tens of megabytes are allocated and
/// freed constantly, so mimalloc's default of 10 ms costs 25% more resident memory at full ingest rate. With
/// 0, every query has to fault its buffers in again.
const PURGE_DELAY_MS: std::ffi::c_long = 3;

/// mimalloc option ID: commit an entire arena when it is reserved. If enabled, freed parts of the arena stay
/// resident for a long time, which doubles resident memory under concurrent pushes and queries.
const ARENA_EAGER_COMMIT: libmimalloc_sys::mi_option_t = 4;

/// mimalloc option ID: allow transparent huge pages.
const ALLOW_THP: libmimalloc_sys::mi_option_t = 43;

/// Allocation sizes that share 4 MiB pages in mimalloc, in bytes.
const SHARED_PAGE_SIZES: RangeInclusive<usize> = ((64 << 10) + 1)..=(512 << 10);

/// Configures mimalloc to return freed memory promptly, and disables transparent huge pages.
///
/// Must be called before any other thread is spawned.
pub fn configure() {
    #[expect(unsafe_code, reason = "mimalloc has no safe way to set an option")]
    // SAFETY: setting options is not thread safe, and this runs before any other thread does.
    unsafe {
        libmimalloc_sys::mi_option_set(PURGE_DELAY, PURGE_DELAY_MS);
        libmimalloc_sys::mi_option_set(ARENA_EAGER_COMMIT, 0);
        libmimalloc_sys::mi_option_set(ALLOW_THP, 0);
    }
    disable_transparent_huge_pages();
}

/// Sets the total size of the freed buffers that are kept for reuse. It is 0 initially.
pub fn set_pool_bytes(bytes: usize) {
    pool().max_bytes = bytes;
}

fn pool() -> MutexGuard<'static, Pool> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How often to call [`purge`].
pub const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// Evicts idle buffers from the pool, and forces mimalloc to return free memory to the OS.
///
/// Works around a race in mimalloc 3.3, which stores the next purge deadline both per arena and globally. A
/// purge that finds nothing clears the global deadline. If another thread frees memory at that moment, only
/// the arena's deadline stays set, and no purge ever runs again. With 20 pushing clients this happens within
/// about 30 s, and resident memory grows from 60 MiB to over 200 MiB. A forced purge ignores and resets both
/// deadlines.
///
/// The calling thread must have allocated before, so that it has a thread-local heap.
pub fn purge() {
    static PURGES: AtomicUsize = AtomicUsize::new(0);
    if PURGES.fetch_add(1, Ordering::Relaxed).is_multiple_of(PURGES_PER_EVICTION) {
        evict_idle_buffers();
    }

    #[expect(unsafe_code, reason = "mimalloc has no safe way to collect")]
    // SAFETY: may be called at any time from any thread.
    unsafe {
        let force = true;
        libmimalloc_sys::mi_collect(force);
    }
}

fn evict_idle_buffers() {
    for class in SizeClass::all() {
        let idle = pool().end_interval(class);
        for _ in 0..idle {
            let Some(buffer) = pool().take(class) else { break };
            #[expect(unsafe_code, reason = "frees memory")]
            // SAFETY: mimalloc allocated the buffer, and the pool was its only owner.
            unsafe {
                libmimalloc_sys::mi_free(buffer.0.as_ptr().cast());
            }
        }
    }
}

/// Disables transparent huge pages for this process.
///
/// mimalloc requests them for its entire heap, and has already done so for the first arena before `main` can
/// set an option. The kernel then faults in 2 MiB when a few bytes are touched, and collapses small pages
/// again after their neighbors were released. With 20 pushing clients, resident memory grows from 70 to 350
/// MiB in 100 s. Without huge pages it levels off at 90 MiB, and ingestion uses 10% less CPU because far less
/// memory is zeroed.
fn disable_transparent_huge_pages() {
    #[cfg(target_os = "linux")]
    {
        #[expect(unsafe_code, reason = "the standard library has no wrapper for prctl")]
        // SAFETY: sets a process flag and passes no pointers. A kernel without the flag ignores the call.
        unsafe {
            libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0);
        }
    }
}

/// mimalloc, with a dedicated page for each allocation of 64 to 512 KiB, and a pool of large buffers.
#[derive(Debug)]
pub struct Allocator;

/// Pads `size` past [`SHARED_PAGE_SIZES`] if it falls in that range.
fn padded_size(size: usize) -> usize {
    if SHARED_PAGE_SIZES.contains(&size) { SHARED_PAGE_SIZES.end() + 1 } else { size }
}

/// Returns `None` if allocations with this size and alignment are not pooled.
#[inline]
fn size_class(size: usize, align: usize) -> Option<SizeClass> {
    if align <= POOL_ALIGN { SizeClass::for_size(size) } else { None }
}

/// Returns a buffer of at least `class.bytes()`, or null.
#[inline(never)]
fn allocate_buffer(class: SizeClass) -> *mut u8 {
    if let Some(buffer) = pool().take(class) {
        return buffer.0.as_ptr();
    }

    #[expect(unsafe_code, reason = "allocates memory")]
    // SAFETY: the alignment is a power of two.
    unsafe {
        libmimalloc_sys::mi_malloc_aligned(padded_size(class.bytes()), POOL_ALIGN).cast()
    }
}

#[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
// SAFETY: mimalloc upholds the `GlobalAlloc` contract, and ignores the layout passed to `dealloc`. Every allocation
// whose layout has a size class comes from `allocate_buffer`, so it fits any other layout of that class.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match size_class(layout.size(), layout.align()) {
            Some(class) => allocate_buffer(class),
            // SAFETY: the caller upholds the contract.
            None => unsafe { MiMalloc.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(class) = size_class(layout.size(), layout.align()) else {
            // SAFETY: the caller upholds the contract.
            return unsafe { MiMalloc.alloc_zeroed(layout) };
        };

        let ptr = allocate_buffer(class);
        if !ptr.is_null() {
            // SAFETY: `ptr` is valid for `layout.size()` bytes. The padding is not zeroed, so it stays non-resident.
            unsafe { ptr.write_bytes(0, layout.size()) };
        }
        ptr
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        if let Some(class) = size_class(layout.size(), layout.align())
            && let Some(ptr) = NonNull::new(ptr)
            && pool().put(class, Buffer(ptr)).is_none()
        {
            // The pool has kept the buffer. A full pool would have handed it back.
            return;
        }

        // SAFETY: the caller upholds the contract.
        unsafe { MiMalloc.dealloc(ptr, layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let old_class = size_class(layout.size(), layout.align());
        let new_class = size_class(new_size, layout.align());

        match (old_class, new_class) {
            // SAFETY: the caller upholds the contract.
            (None, None) => unsafe { MiMalloc.realloc(ptr, layout, new_size) },
            // A pooled buffer has room for every size of its class.
            _ if old_class == new_class => ptr,
            // SAFETY: the caller guarantees that the new layout is valid. The two allocations are distinct, and both
            // have the copied length.
            _ => unsafe {
                let new_ptr = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                if !new_ptr.is_null() {
                    new_ptr.copy_from_nonoverlapping(ptr, layout.size().min(new_size));
                    self.dealloc(ptr, layout);
                }
                new_ptr
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[test]
    fn pads_only_medium_allocations() {
        for (size, expected) in
            [(0, 0), (65_536, 65_536), (65_537, 524_289), (524_288, 524_289), (600_000, 600_000)]
        {
            assert_eq!(padded_size(size), expected);
        }
    }

    #[test]
    fn zeroes_and_preserves_content_on_resize() {
        set_pool_bytes(8 << 20);
        // Fresh memory is zero anyway, so leave a dirty allocation to be reused.
        drop(black_box(vec![7_u8; 100_000]));
        let mut bytes = black_box(vec![0_u8; 100_000]);
        assert!(bytes.iter().all(|b| *b == 0));
        bytes.fill(7);
        bytes.resize(700_000, 8);
        bytes.truncate(90_000);
        bytes.shrink_to_fit();
        assert!(bytes.iter().all(|b| *b == 7) && bytes.len() == 90_000);
    }
}

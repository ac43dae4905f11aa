//! Global allocator for Skald's binaries: mimalloc, tuned to return freed memory to the OS promptly.
//!
//! Install [`Allocator`], call [`configure`] before spawning threads, and call [`purge`] every
//! [`PURGE_INTERVAL`]. This crate does no memory accounting.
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
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use libmimalloc_sys as sys;
use mimalloc::MiMalloc;

use crate::pool::{Buffer, Pool, SizeClass};

static POOL: Mutex<Pool> = Mutex::new(Pool::new(0));
/// The alignment of pooled buffers.
const POOL_ALIGN: usize = 64;
/// The number of purges for which a buffer must be unused to leave the pool. This is longer than the time between
/// the flushes of a busy ingester, so that each flush can reuse the buffers of the previous one.
const PURGES_PER_EVICTION: usize = 5;

/// How long freed memory is retained. The ingester's in-memory buffers of tens of megabytes are allocated and
/// freed constantly, so a delay of 10 ms costs 25% more resident memory at full ingest rate. With
/// 0, every query has to fault its buffers in again.
const PURGE_DELAY_MS: std::ffi::c_long = 3;

/// After how many allocations on its slow path a thread gives up its free pages. With the default of 10,000, an overloaded server
/// exceeds its budgets.
const COLLECT_PERIOD: std::ffi::c_long = 1000;

/// Configures mimalloc to return freed memory promptly, and disables transparent huge pages.
///
/// Must be called before any other thread is spawned.
pub fn configure() {
    #[expect(unsafe_code, reason = "mimalloc has no safe way to set an option")]
    // SAFETY: setting options is not thread safe, and this runs before any other thread does.
    unsafe {
        sys::mi_option_set(sys::mi_option_purge_delay, PURGE_DELAY_MS);
        // The freed parts of an arena that was committed at once stay resident, which doubles resident memory under load.
        sys::mi_option_set(sys::mi_option_arena_eager_commit, 0);
        sys::mi_option_set(sys::mi_option_allow_thp, 0);
        sys::mi_option_set(sys::mi_option_generic_collect, COLLECT_PERIOD);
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
/// mimalloc returns memory only while a thread frees or allocates, so an idle process would keep what it last freed.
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
        sys::mi_collect(force);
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
                sys::mi_free(buffer.0.as_ptr().cast());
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

/// mimalloc, with a pool of large buffers.
#[derive(Debug)]
pub struct Allocator;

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
        sys::mi_malloc_aligned(class.bytes(), POOL_ALIGN).cast()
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
            // SAFETY: `ptr` is valid for `layout.size()` bytes. The rest of the buffer is not zeroed, so it stays non-resident.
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

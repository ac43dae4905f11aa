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
//! # Example
//! ```
//! #[global_allocator]
//! static ALLOCATOR: skald_allocator::Allocator = skald_allocator::Allocator;
//!
//! fn main() {
//!     skald_allocator::configure();
//! }
//! ```

use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;

use mimalloc::MiMalloc;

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

/// Allocation sizes that share 4 MiB pages in mimalloc, in bytes: (exclusive minimum, inclusive maximum).
const SHARED_PAGE_SIZES: (usize, usize) = (64 << 10, 512 << 10);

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

/// How often to call [`purge`].
pub const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// Forces mimalloc to return free memory to the OS.
///
/// Works around a race in mimalloc 3.3, which stores the next purge deadline both per arena and globally. A
/// purge that finds nothing clears the global deadline. If another thread frees memory at that moment, only
/// the arena's deadline stays set, and no purge ever runs again. With 20 pushing clients this happens within
/// about 30 s, and resident memory grows from 60 MiB to over 200 MiB. A forced purge ignores and resets both
/// deadlines.
///
/// The calling thread must have allocated before, so that it has a thread-local heap.
pub fn purge() {
    #[expect(unsafe_code, reason = "mimalloc has no safe way to collect")]
    // SAFETY: may be called at any time from any thread.
    unsafe {
        libmimalloc_sys::mi_collect(true);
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

/// mimalloc, with a dedicated page for each allocation of 64 to 512 KiB.
#[derive(Debug)]
pub struct Allocator;

/// Pads `size` past [`SHARED_PAGE_SIZES`] if it falls in that range.
fn padded_size(size: usize) -> usize {
    if size > SHARED_PAGE_SIZES.0 && size <= SHARED_PAGE_SIZES.1 { SHARED_PAGE_SIZES.1 + 1 } else { size }
}

fn padded_layout(layout: Layout) -> Layout {
    // Padded sizes are far below `isize::MAX`, so rounding up to the alignment cannot overflow. The fallback
    // is the unpadded layout.
    Layout::from_size_align(padded_size(layout.size()), layout.align()).unwrap_or(layout)
}

#[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
// SAFETY: mimalloc upholds the `GlobalAlloc` contract. Padding never shrinks an allocation, and mimalloc
// ignores the old size passed to `dealloc` and `realloc`.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract, and padding never reduces the size.
        unsafe { MiMalloc.alloc(padded_layout(layout)) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if padded_size(layout.size()) == layout.size() {
            // SAFETY: the caller upholds the contract.
            return unsafe { MiMalloc.alloc_zeroed(layout) };
        }
        // SAFETY: the caller upholds the contract, and `ptr` is valid for `layout.size()` bytes. The padding
        // is not zeroed, so it stays non-resident.
        unsafe {
            let ptr = self.alloc(layout);
            if !ptr.is_null() {
                ptr.write_bytes(0, layout.size());
            }
            ptr
        }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract.
        unsafe { MiMalloc.dealloc(ptr, layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract, and padding never reduces the new size.
        unsafe { MiMalloc.realloc(ptr, layout, padded_size(new_size)) }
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

//! Recognizes the progress bars of tqdm, such as `Epoch 1:  45%|████▌     | 450/1000 [00:10<00:12, 9.8it/s]`.

use memchr::memmem;

/// The end of the percentage, and the start of the bar.
pub const MARK: &str = "%|";

/// Returns `true` if `line` has a bar.
pub fn has_bar(line: &[u8]) -> bool {
    memmem::find(line, MARK.as_bytes()).is_some()
}

/// Returns `true` if `line` has a bar that has reached its end.
pub fn has_full_bar(line: &[u8]) -> bool {
    memmem::find(line, b"100%|").is_some()
}

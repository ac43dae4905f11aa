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

/// Returns `true` for a bar without a description. It pads its percentage with spaces, and so looks like an indented line.
pub fn is_untitled(line: &[u8]) -> bool {
    let text = line.trim_ascii_start();
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    text[digits..].starts_with(MARK.as_bytes())
}

//! Shortens text from outside, so that it fits into a message.

/// Returns at most the first `max_bytes` of `text`, followed by an ellipsis if that is not all.
///
/// # Examples
/// ```
/// assert_eq!(skald_model::text::truncated("añb", 2), "a…");
/// ```
pub fn truncated(text: &str, max_bytes: usize) -> String {
    let ellipsis = if text.len() > max_bytes { "…" } else { "" };
    [&text[..text.floor_char_boundary(max_bytes)], ellipsis].concat()
}

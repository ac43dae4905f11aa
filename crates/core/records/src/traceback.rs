//! Classifies the lines of Python's tracebacks. Each caller joins them in its own way.
//!
//! ```text
//! Traceback (most recent call last):          header
//!   File "train.py", line 7, in <module>      frame
//!     main()
//! KeyError: 'lr'                              exception
//! During handling of the above exception, …   link
//! ```

/// The first line of a traceback, without its colon.
pub const HEADER: &str = "Traceback (most recent call last)";
/// What a frame starts with, after its indentation.
pub const FRAME: &str = "File \"";

const LINKS: [&[u8]; 2] = [
    b"During handling of the above exception, another exception occurred:",
    b"The above exception was the direct cause of the following exception:",
];

/// Returns the text before the header, if `line` ends with one.
#[inline]
pub fn strip_header(line: &[u8]) -> Option<&[u8]> {
    let line = line.trim_ascii_end();
    // loguru colors the header.
    line.strip_suffix(b"\x1b[0m").unwrap_or(line).strip_suffix(b":")?.strip_suffix(HEADER.as_bytes())
}

/// Returns `true` for a frame, which may be indented.
pub fn is_frame(line: &[u8]) -> bool {
    let text = line.trim_ascii_start();
    // loguru marks the frame that caught the exception.
    text.strip_prefix(b"> ").unwrap_or(text).starts_with(FRAME.as_bytes())
}

/// Returns `true` for the line between two chained exceptions.
pub fn is_link(line: &[u8]) -> bool {
    LINKS.contains(&line.trim_ascii())
}

/// Returns `true` if `text` starts with what may be the name of a class, as opposed to a word or a log level. Only directly after frames
/// does that make it an exception.
pub fn is_exception(text: &[u8]) -> bool {
    let name = &text[..text.iter().position(|byte| b":\x1b".contains(byte)).unwrap_or(text.len())];
    name.first().is_some_and(|byte| byte.is_ascii_alphabetic() || *byte == b'_')
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"_.<>".contains(byte))
        && name.iter().any(u8::is_ascii_lowercase)
        && name.iter().any(|byte| byte.is_ascii_uppercase() || *byte == b'.')
}

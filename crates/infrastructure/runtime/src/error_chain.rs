//! Formatting of error source chains.

use std::error::Error;

/// Formats an error and its sources as `error: source: source`. Skips a source whose message is already
/// included, because many errors embed their source's message.
pub fn format_error_chain(error: &(dyn Error + 'static)) -> String {
    let mut message = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_message = cause.to_string();
        if !message.contains(&cause_message) {
            message = format!("{message}: {cause_message}");
        }
        source = cause.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct ChainedError {
        text: &'static str,
        source: Option<Box<ChainedError>>,
    }

    fn error_chain(messages: &[&'static str]) -> Option<Box<ChainedError>> {
        let (text, rest) = messages.split_first()?;
        Some(Box::new(ChainedError { text, source: error_chain(rest) }))
    }

    #[test]
    fn skips_repeated_causes() {
        let error =
            error_chain(&["failed to open: no route: down", "no route: down", "down", "cable"]).unwrap();
        assert_eq!(format_error_chain(&*error), "failed to open: no route: down: cable");
        assert_eq!(format_error_chain(&*error_chain(&["a", "b"]).unwrap()), "a: b");
    }
}

//! Standard output and standard error. Commands write only through this module, so that no log text controls a terminal.

use std::io::{self, IsTerminal as _, Write};

use skald_formats::terminal::sanitize;

const BUFFER_BYTES: usize = 64 << 10;

/// A buffered writer that [sanitizes](sanitize) its output if that goes to a terminal. A file or a pipe gets exact bytes.
pub(crate) struct Output<W: Write = io::Stdout> {
    inner: W,
    is_terminal: bool,
    buffer: Vec<u8>,
}

impl Output {
    pub(crate) fn stdout() -> Self {
        Self { inner: io::stdout(), is_terminal: io::stdout().is_terminal(), buffer: Vec::new() }
    }
}

impl<W: Write> Output<W> {
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    fn write_buffer(&mut self) -> io::Result<()> {
        let result = if self.is_terminal {
            self.inner.write_all(sanitize(&self.buffer).as_bytes())
        } else {
            self.inner.write_all(&self.buffer)
        };
        self.buffer.clear();
        result
    }
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        // A cut within a line could split a character or a color.
        if self.buffer.len() >= BUFFER_BYTES && self.buffer.ends_with(b"\n") {
            self.write_buffer()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_buffer()?;
        self.inner.flush()
    }
}

impl<W: Write> Drop for Output<W> {
    fn drop(&mut self) {
        // A command that cares about errors has flushed.
        let _ = self.flush();
    }
}

/// Writes `text` to standard output, sanitized if that is a terminal. A closed pipe does not interrupt the work of a command.
///
/// # Panics
/// Panics on any other write error, like `print!`.
pub fn write_stdout(text: &str) {
    let mut out = Output::stdout();
    if let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        assert!(error.kind() == io::ErrorKind::BrokenPipe, "failed to write to standard output: {error}");
    }
}

/// Writes one sanitized line to standard error. Write errors are ignored, since there is nowhere to report them.
pub fn write_stderr(text: &str) {
    let _ = writeln!(io::stderr(), "{}", sanitize(text.as_bytes()));
}

/// Asks `question` on standard error, and returns the trimmed line that the user enters.
///
/// # Errors
/// Fails if standard input cannot be read.
pub fn confirm(question: &str) -> io::Result<String> {
    write!(io::stderr(), "{} ", sanitize(question.as_bytes()))?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitizes_only_for_a_terminal_and_across_writes() {
        for (is_terminal, expected) in [(true, "\\u001b]0;é\n"), (false, "\x1b]0;é\n")] {
            let mut written = Vec::new();
            let mut output = Output { inner: &mut written, is_terminal, buffer: Vec::new() };
            for byte in "\x1b]0;é\n".bytes() {
                output.write_all(&[byte]).unwrap();
            }
            drop(output);
            assert_eq!(String::from_utf8(written).unwrap(), expected);
        }
    }
}

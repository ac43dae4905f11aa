//! Runs another program and collects its output.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;

const MAX_ERROR_BYTES: u64 = 64 << 10;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A running program, which is killed when this is dropped.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts `command` without input.
    ///
    /// # Errors
    /// Fails if the program is not found or cannot be executed.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map(Self)
    }

    /// Waits for the program to exit, and returns its standard output.
    ///
    /// # Errors
    /// Fails if it takes longer than `timeout`, prints more than `max_bytes`, or exits with another code than 0. The
    /// error quotes its standard error, but never its output.
    pub async fn output(mut self, timeout: Duration, max_bytes: u64) -> io::Result<Vec<u8>> {
        let output = tokio::time::timeout(timeout, self.wait_with_output(max_bytes)).await;
        output.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {timeout:?}")))?
    }

    async fn wait_with_output(&mut self, max_bytes: u64) -> io::Result<Vec<u8>> {
        let stdout = read(self.0.stdout.take(), max_bytes.saturating_add(1));
        let stderr = read(self.0.stderr.take(), MAX_ERROR_BYTES);
        let (stdout, stderr) = tokio::try_join!(stdout, stderr)?;
        if stdout.len() as u64 > max_bytes {
            return Err(io::Error::other(format!("its output exceeds {max_bytes} bytes")));
        }

        // Both pipes are closed, so the process is about to exit. Poll for that, because `wait` would block.
        let status = loop {
            match self.0.try_wait()? {
                Some(status) => break status,
                None => tokio::time::sleep(EXIT_POLL_INTERVAL).await,
            }
        };
        if !status.success() {
            return Err(io::Error::other(format!("{status}: {}", String::from_utf8_lossy(&stderr).trim())));
        }
        Ok(stdout)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

async fn read(pipe: Option<impl Into<OwnedFd>>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    if let Some(pipe) = pipe {
        pipe::Receiver::from_owned_fd(pipe.into())?.take(max_bytes).read_to_end(&mut output).await?;
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refuses_endless_output() {
        let process = Process::spawn(Command::new("sh").args(["-c", "while echo y; do :; done"])).unwrap();
        let error = process.output(Duration::from_hours(1), 100).await.unwrap_err();
        assert_eq!(error.to_string(), "its output exceeds 100 bytes");
    }
}

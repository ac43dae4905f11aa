//! Runs the blocks of a document in one shell.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use skald_harness::server::free_port;
use skald_harness::workspace;

use super::document::{Action, Block};

/// Maximum time for all commands of a document.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The start of every script. The shell exits at the first failing command and then stops its servers.
const PREAMBLE: &str = r#"set -euo pipefail
end_servers() {
    local running; running=$(jobs -p)
    if [ -n "$running" ]; then kill $running 2>/dev/null || true; wait; fi
}
wait_until_ready() {
    until curl --silent --output /dev/null "$SKALD_ADDR/ready"; do kill -0 $! 2>/dev/null; sleep 0.1; done
}
trap end_servers EXIT
PATH=$PWD/target/debug:$PATH
"#;

/// The result of a block.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The block succeeded. Contains its stdout.
    Passed(String),
    /// The block failed. Contains its stdout followed by its stderr.
    Failed(String),
    /// The block did not run: its condition failed, a directive excludes it, or an earlier block failed.
    NotRun,
}

/// Runs the blocks until one fails. Returns one outcome per block.
pub(super) fn run(blocks: &[Block], binary: &Path) -> Result<Vec<Outcome>> {
    let directory = crate::temp_dir("skald-docs-")?;
    let sandbox = Sandbox { home: directory.path().join("home"), port: free_port()? };
    std::fs::create_dir_all(sandbox.home.join("target/debug")).context("failed to create a directory")?;
    std::os::unix::fs::symlink(binary, sandbox.home.join("target/debug/skald"))
        .context("failed to link the binary")?;
    // Without `fail`, curl exits successfully on HTTP errors.
    std::fs::write(directory.path().join(".curlrc"), "fail\n").context("failed to write .curlrc")?;

    let mut script = PREAMBLE.to_owned();
    for (index, block) in blocks.iter().enumerate() {
        std::fs::write(directory.path().join(format!("{index}")), sandbox.rewrite(block))
            .context("failed to write a block")?;
        script.push_str(&step(index, &block.action));
    }
    sandbox.run_shell(directory.path(), &script)?;

    Ok((0..blocks.len()).map(|index| read_outcome(directory.path(), index)).collect())
}

/// Derives a block's outcome from the files that its [`step`] left in `directory`.
fn read_outcome(directory: &Path, index: usize) -> Outcome {
    let Ok(output) = std::fs::read(directory.join(format!("{index}.out"))) else { return Outcome::NotRun };
    let output = String::from_utf8_lossy(&output);
    if directory.join(format!("{index}.passed")).exists() {
        return Outcome::Passed(output.into_owned());
    }

    let errors = std::fs::read(directory.join(format!("{index}.err"))).unwrap_or_default();
    Outcome::Failed(format!("{output}{}", String::from_utf8_lossy(&errors)))
}

/// Returns the script fragment that runs the block stored in the file `../{index}`.
fn step(index: usize, action: &Action) -> String {
    let run = |command: &str, suffix: &str| {
        format!("{command} >../{index}.out 2>../{index}.err{suffix}\ntouch ../{index}.passed\n")
    };
    let in_shell = format!(". ../{index} </dev/null");
    match action {
        Action::Run { program, condition } => {
            let command = program.map_or(in_shell, |program| format!("{program} <../{index}"));
            let condition = condition.as_deref().unwrap_or("true");
            format!("if {condition} >/dev/null 2>&1; then\n{}fi\n", run(&command, ""))
        }
        Action::Serve => format!("end_servers\n{}", run(&in_shell, " &\nwait_until_ready")),
        Action::Write(name) => format!("cp ../{index} '{name}'\n"),
        Action::Skip => String::new(),
    }
}

/// The directory and the port that the commands use instead of those in the document.
struct Sandbox {
    home: PathBuf,
    port: u16,
}

impl Sandbox {
    fn rewrite(&self, block: &Block) -> String {
        let address = format!("127.0.0.1:{}", self.port);
        let data = self.home.join("var").display().to_string();
        let text = block
            .text
            .replace("127.0.0.1:3100", &address)
            .replace("localhost:3100", &address)
            .replace("0.0.0.0:3100", &address)
            .replace("/var/lib/skald", &data)
            .replace("cargo run --", "target/debug/skald");
        // `exec` replaces the subshell with the server, so that the server receives the termination signal.
        if block.action == Action::Serve { format!("exec {text}") } else { text }
    }

    fn run_shell(&self, directory: &Path, script: &str) -> Result<()> {
        let mut shell = Command::new("bash")
            .args(["-c", script])
            .current_dir(&self.home)
            .env("CURL_HOME", directory)
            .env("SKALD_ADDR", format!("http://127.0.0.1:{}", self.port))
            .env("SKALD_SERVER__HTTP_LISTEN_PORT", self.port.to_string())
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()
            .context("failed to start bash")?;

        let start = Instant::now();
        while shell.try_wait().context("failed to wait for the shell")?.is_none() {
            if start.elapsed() > TIMEOUT {
                workspace::run(Command::new("kill").args(["-KILL", "--", &format!("-{}", shell.id())]))?;
                bail!("the document's commands timed out after {TIMEOUT:?}");
            }
            sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::document::parse_blocks;
    use super::*;

    fn outcomes(document: &str) -> Vec<Outcome> {
        run(&parse_blocks(document).unwrap(), Path::new("/bin/true")).unwrap()
    }

    #[test]
    #[ignore = "needs Bash"]
    fn shares_shell_and_stops_at_first_failure() {
        let document =
            "```sh\na=1\n```\n```sh\necho $a\n```\n```sh\necho b; false; echo c\n```\n```sh\necho d\n```\n";
        let passed = |text: &str| Outcome::Passed(text.to_owned());
        assert_eq!(
            outcomes(document),
            [passed(""), passed("1\n"), Outcome::Failed("b\n".to_owned()), Outcome::NotRun]
        );
    }

    #[test]
    #[ignore = "needs Bash"]
    fn applies_directives() {
        let document = "<!-- docs-test: file a.txt -->\n```yaml\na: 1\n```\n```sh\ncat a.txt\n```\n\
                        <!-- docs-test: if false -->\n```sh\nfalse\n```\n<!-- docs-test: skip no reason -->\n```sh\nfalse\n```\n";
        let expected =
            [Outcome::NotRun, Outcome::Passed("a: 1\n".to_owned()), Outcome::NotRun, Outcome::NotRun];
        assert_eq!(outcomes(document), expected);
    }
}

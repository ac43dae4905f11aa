//! Extracts runnable code blocks from a Markdown document.

use anyhow::{Context, Result, bail};

/// A fenced code block that is a command or has a directive.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Block {
    /// The 1-based line number of the opening fence.
    pub(super) line: usize,
    pub(super) text: String,
    pub(super) action: Action,
    pub(super) expected_output: Option<String>,
}

/// How a block is handled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Run it in the shell, or pipe it to `program`.
    Run {
        program: Option<&'static str>,
        condition: Option<String>,
    },
    /// Start it as a server that keeps running during the following blocks.
    Serve,
    /// Write it to the file with this name.
    Write(String),
    Skip,
}

/// The languages of command blocks, each with its interpreter. `None` is the shell.
const COMMAND_LANGUAGES: [(&str, Option<&str>); 3] =
    [("sh", None), ("sql", Some("duckdb")), ("python", Some("python3 -"))];
/// The languages of blocks that contain the expected output of the preceding block.
const OUTPUT_LANGUAGES: [&str; 2] = ["text", "json"];

/// The prefix of an HTML comment that holds a directive for the next block.
const DIRECTIVE_PREFIX: &str = "<!-- docs-test: ";

/// Returns the blocks that are commands or have a directive.
pub(super) fn parse_blocks(document: &str) -> Result<Vec<Block>> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut directive = None;
    let mut follows_block = false;
    let mut lines = document.lines().enumerate();

    while let Some((index, line)) = lines.next() {
        if let Some(text) = line.strip_prefix(DIRECTIVE_PREFIX) {
            directive = Some(text.trim_end_matches(" -->"));
        }
        let Some(language) = line.strip_prefix("```") else {
            follows_block &= line.is_empty();
            continue;
        };

        let mut text = String::new();
        for (_, line) in lines.by_ref().take_while(|(_, line)| *line != "```") {
            text.push_str(line);
            text.push('\n');
        }
        let is_output = follows_block && OUTPUT_LANGUAGES.contains(&language);
        if is_output && let Some(block) = blocks.last_mut() {
            block.expected_output = Some(text);
            follows_block = false;
            continue;
        }

        let action =
            parse_action(language, directive.take()).with_context(|| format!("line {}", index + 1))?;
        follows_block = action.is_some();
        if let Some(action) = action {
            blocks.push(Block { line: index + 1, text, action, expected_output: None });
        }
    }
    Ok(blocks)
}

/// Determines a block's action from its language and directive.
fn parse_action(language: &str, directive: Option<&str>) -> Result<Option<Action>> {
    let Some(directive) = directive else { return Ok(run_action(language, None)) };
    match directive.split_once(' ').unwrap_or((directive, "")) {
        ("server", "") => Ok(Some(Action::Serve)),
        ("file", name) if !name.is_empty() => Ok(Some(Action::Write(name.to_owned()))),
        ("skip", reason) if !reason.is_empty() => Ok(Some(Action::Skip)),
        ("if", condition) if !condition.is_empty() => Ok(run_action(language, Some(condition.to_owned()))),
        _ => bail!(
            "invalid directive `{directive}`: expected `server`, `file NAME`, `skip REASON` or `if COMMAND`"
        ),
    }
}

/// Returns the action that runs a block, or `None` if `language` is not that of a command.
fn run_action(language: &str, condition: Option<String>) -> Option<Action> {
    let (_, program) = COMMAND_LANGUAGES.into_iter().find(|(name, _)| *name == language)?;
    Some(Action::Run { program, condition })
}

/// Returns `true` if `output` matches `expected`, in which `…` is a wildcard. Whitespace is ignored, so that
/// documents can wrap long lines.
pub(super) fn matches_output(expected: &str, output: &str) -> bool {
    let expected: String = expected.split_whitespace().collect();
    let output: String = output.split_whitespace().collect();
    let Some((first, others)) = expected.split_once('…') else { return expected == output };
    let Some(mut rest) = output.strip_prefix(first) else { return false };

    let mut parts: Vec<&str> = others.split('…').collect();
    let last = parts.pop().unwrap_or_default();
    for part in parts {
        let Some(offset) = rest.find(part) else { return false };
        rest = &rest[offset + part.len()..];
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_single(document: &str) -> Block {
        let mut blocks = parse_blocks(document).unwrap();
        assert_eq!(blocks.len(), 1, "{blocks:?}");
        blocks.remove(0)
    }

    #[test]
    fn parses_command_with_expected_output() {
        let block = parse_single(
            "# Title\n\n```sh\necho a\necho b\n```\n\n```text\na\nb\n```\n\n```text\nnot output\n```\n",
        );
        assert_eq!((block.line, block.text.as_str()), (3, "echo a\necho b\n"));
        assert_eq!(block.expected_output.unwrap(), "a\nb\n");
        assert_eq!(
            parse_single("```sh\na\n```\nIt is configured so:\n```text\nb\n```\n").expected_output,
            None
        );
    }

    #[test]
    fn parses_directives() {
        let action = |directive: &str| {
            parse_single(&format!("<!-- docs-test: {directive} -->\n```yaml\na: 1\n```\n")).action
        };
        assert_eq!(action("server"), Action::Serve);
        assert_eq!(action("file a.yaml"), Action::Write("a.yaml".to_owned()));
        assert_eq!(action("skip it takes a cluster"), Action::Skip);
        assert!(parse_blocks("<!-- docs-test: sevrer -->\n```sh\na\n```\n").is_err());
        assert_eq!(parse_blocks("```yaml\na: 1\n```\n").unwrap(), []);
    }

    #[test]
    fn matches_output_with_wildcards() {
        assert!(matches_output("ready\n", "ready"));
        assert!(!matches_output("ready", "not ready"));
        assert!(matches_output("{\"a\": …, \"b\": …}", "{\"a\":1,\"b\":2}\n"));
        assert!(matches_output("a…c…", "abcd"));
        assert!(!matches_output("a…c…d", "abc"));
        assert!(!matches_output("a…a", "a"));
    }
}

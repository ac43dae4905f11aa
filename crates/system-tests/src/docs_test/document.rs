//! Finds the commands in a Markdown document.

use anyhow::{Context, Result, bail};

/// A fenced block of a document that the test has to do something with.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Block {
    /// The line of the document on which the block begins.
    pub(super) line: usize,
    pub(super) text: String,
    pub(super) action: Action,
    /// The output that the document shows for it.
    pub(super) output: Option<String>,
}

/// The action for a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Run it: in the shell, or as the standard input of a program.
    Run { program: Option<&'static str>, condition: Option<String> },
    /// Start it as a server that keeps running while the blocks after it run.
    Serve,
    /// Write it to the file with this name.
    Write(String),
    /// Leave it out.
    Skip,
}

/// Languages whose blocks are commands, with the program that reads them if that is not the shell.
const COMMANDS: [(&str, Option<&str>); 3] =
    [("sh", None), ("sql", Some("duckdb")), ("python", Some("python3 -"))];
/// Languages whose blocks show the output of the block above.
const OUTPUTS: [&str; 2] = ["text", "json"];

/// The beginning of a comment that says what to do with the next block.
const COMMENT: &str = "<!-- docs-test: ";

/// Returns the blocks of a document that are commands or have a comment for this test.
pub(super) fn blocks(document: &str) -> Result<Vec<Block>> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut comment = None;
    let mut below_block = false;
    let mut lines = document.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        if let Some(text) = line.strip_prefix(COMMENT) {
            comment = Some(text.trim_end_matches(" -->"));
        }
        let Some(language) = line.strip_prefix("```") else {
            below_block &= line.is_empty();
            continue;
        };
        let text: String =
            lines.by_ref().map_while(|(_, line)| (line != "```").then_some([line, "\n"])).flatten().collect();
        if let (true, Some(block)) = (below_block && OUTPUTS.contains(&language), blocks.last_mut()) {
            block.output = Some(text);
            below_block = false;
            continue;
        }
        let action = action(language, comment.take()).with_context(|| format!("line {}", index + 1))?;
        below_block = action.is_some();
        blocks.extend(action.map(|action| Block { line: index + 1, text, action, output: None }));
    }
    Ok(blocks)
}

/// Returns what to do with a block, by its language and the comment above it.
fn action(language: &str, comment: Option<&str>) -> Result<Option<Action>> {
    let command = COMMANDS.iter().find(|(name, _)| *name == language);
    let run = |condition| command.map(|(_, program)| Action::Run { program: *program, condition });
    let Some(comment) = comment else { return Ok(run(None)) };
    match comment.split_once(' ').unwrap_or((comment, "")) {
        ("server", "") => Ok(Some(Action::Serve)),
        ("file", name) if !name.is_empty() => Ok(Some(Action::Write(name.to_owned()))),
        ("skip", reason) if !reason.is_empty() => Ok(Some(Action::Skip)),
        ("if", condition) if !condition.is_empty() => Ok(run(Some(condition.to_owned()))),
        _ => bail!("`{comment}` is not `server`, `file NAME`, `skip REASON` or `if COMMAND`"),
    }
}

/// Returns true if `output` is what the document shows. `…` stands for any text, and white space does not count, so that
/// long lines can be broken in the document.
pub(super) fn matches(shown: &str, output: &str) -> bool {
    let dense = |text: &str| text.split_whitespace().collect::<String>();
    let (shown, output) = (dense(shown), dense(output));
    let Some((first, others)) = shown.split_once('…') else { return shown == output };
    let Some(mut rest) = output.strip_prefix(first) else { return false };
    let mut parts: Vec<&str> = others.split('…').collect();
    let last = parts.pop().unwrap_or_default();
    for part in parts {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(document: &str) -> Block {
        let mut blocks = blocks(document).unwrap();
        assert_eq!(blocks.len(), 1, "{blocks:?}");
        blocks.remove(0)
    }

    #[test]
    fn commands_are_found_with_the_output_below_them() {
        let block =
            one("# Title\n\n```sh\necho a\necho b\n```\n\n```text\na\nb\n```\n\n```text\nnot output\n```\n");
        assert_eq!((block.line, block.text.as_str()), (3, "echo a\necho b\n"));
        assert_eq!(block.output.unwrap(), "a\nb\n");
        assert_eq!(one("```sh\na\n```\nIt is configured so:\n```text\nb\n```\n").output, None);
    }

    #[test]
    fn a_comment_says_what_to_do_with_a_block() {
        let action =
            |comment: &str| one(&format!("<!-- docs-test: {comment} -->\n```yaml\na: 1\n```\n")).action;
        assert_eq!(action("server"), Action::Serve);
        assert_eq!(action("file a.yaml"), Action::Write("a.yaml".to_owned()));
        assert_eq!(action("skip it takes a cluster"), Action::Skip);
        assert!(blocks("<!-- docs-test: sevrer -->\n```sh\na\n```\n").is_err());
        assert_eq!(blocks("```yaml\na: 1\n```\n").unwrap(), []);
    }

    #[test]
    fn output_may_leave_out_text() {
        assert!(matches("ready\n", "ready"));
        assert!(!matches("ready", "not ready"));
        assert!(matches("{\"a\": …, \"b\": …}", "{\"a\":1,\"b\":2}\n"));
        assert!(matches("a…c…", "abcd"));
        assert!(!matches("a…c…d", "abc"));
        assert!(!matches("a…a", "a"));
    }
}

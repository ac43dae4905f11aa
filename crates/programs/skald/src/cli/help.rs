//! The top-level `--help`, which lists the commands by task. clap itself has only one flat list.

use clap::Command;

/// The commands for one task.
struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

const GROUPS: [Group; 7] = [
    Group {
        heading: "Most used",
        commands: &["demo", "view", "serve", "push", "runs", "errors", "query", "tail"],
    },
    Group { heading: "Operate a server", commands: &["status", "config", "auth", "health"] },
    Group { heading: "Send logs", commands: &["collect", "import", "ingestion"] },
    Group { heading: "Explore logs", commands: &["patterns", "compare", "labels", "series", "stats", "mcp"] },
    Group { heading: "Alert", commands: &["rules"] },
    Group {
        heading: "Manage stored data",
        commands: &["cost", "retention", "delete", "tenant", "backup", "restore", "table"],
    },
    Group { heading: "Other", commands: &["version", "completions", "man"] },
];

/// Replaces the flat list of commands in the help of `cli` with [`GROUPS`].
pub(super) fn with_grouped_commands(cli: Command) -> Command {
    let groups: Vec<_> = GROUPS.iter().map(|group| group.render(&cli)).collect();

    // The groups take the slot `before-help`, so that clap does not look for tags in the descriptions.
    let template = [
        "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}",
        &heading(&cli, "Options"),
        "\n{options}{after-help}",
    ];
    let template = template.concat();
    cli.before_help(groups.join("\n\n")).help_template(template)
}

impl Group {
    fn render(&self, cli: &Command) -> String {
        let style = cli.get_styles().get_literal();
        let width = cli.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

        let mut lines = vec![heading(cli, self.heading)];
        for command in self.commands.iter().filter_map(|name| cli.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            lines.push(format!("  {style}{name:width$}{style:#}  {about}"));
        }
        lines.join("\n")
    }
}

fn heading(cli: &Command, text: &str) -> String {
    let style = cli.get_styles().get_header();
    format!("{style}{text}:{style:#}")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let cli = Cli::command();
        let mut commands: Vec<_> = cli.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|group| group.commands).copied().collect();

        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }

    #[test]
    fn help_lists_commands_under_their_task() {
        let help = with_grouped_commands(Cli::command()).render_help().to_string();

        for expected in ["Usage: skald", "\n\nMost used:\n  demo ", "\n\nOptions:\n  -h", "Quick start:"] {
            assert!(help.contains(expected), "{help}");
        }
        assert!(!help.contains("Commands:"), "{help}");
    }
}

//! Groups the commands by task, for `pontoon --help` and the command reference.

use clap::Command;
use clap::builder::StyledStr;

/// The heading and the commands of each group.
const GROUPS: [(&str, &str); 9] = [
    ("Set up a node", "setup doctor run guard"),
    ("Form a cluster", "init token join members leave"),
    ("Configure the gateway", "check config user access pki profile"),
    ("Monitor", "status console connections sas sessions routes events wait"),
    ("Control tunnels", "initiate rekey terminate redirect"),
    ("Troubleshoot", "diagnose trace log capture"),
    ("Maintain the cluster", "drain undrain segments upgrade rotate api audit"),
    ("Recover from a disaster", "backup restore recover"),
    ("Other commands", "demo bench version completions man"),
];

/// Returns `root` with a help text that lists its commands in groups. clap has only one heading for all subcommands, so
/// each group is rendered as a command of its own.
pub fn with_groups(root: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, commands) in groups(&root) {
        let summary = |(name, about): (&'static str, &StyledStr)| Command::new(name).about(about.clone());
        let mut group = Command::new("group")
            .subcommands(commands.map(summary))
            .subcommand_help_heading(heading)
            .disable_help_subcommand(true)
            .disable_help_flag(true)
            .help_template("{all-args}");
        template += &format!("{}\n", group.render_help().ansi());
    }
    let header = root.get_styles().get_header();
    template += &format!("{header}Options:{header:#}\n{{options}}");
    root.help_template(template)
}

/// Returns the heading of each group, and the name and the summary of its commands.
pub fn groups(
    root: &Command,
) -> impl Iterator<Item = (&'static str, impl Iterator<Item = (&'static str, &StyledStr)>)> {
    GROUPS.into_iter().map(move |(heading, names)| {
        (
            heading,
            names.split(' ').filter_map(move |name| Some((name, root.find_subcommand(name)?.get_about()?))),
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::{Cli, parse_arguments};

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let root = Cli::command();
        let mut visible: Vec<&str> =
            root.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_the_groups_and_the_options() {
        let help = parse_arguments(vec!["pontoon".into(), "--help".into()]).unwrap_err().to_string();
        for part in ["\n\nSet up a node:\n  setup ", "\n\nMonitor:\n  status ", "\n\nOptions:\n", "--socket"]
        {
            assert!(help.contains(part), "{part:?} is missing from {help}");
        }
    }
}

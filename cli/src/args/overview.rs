//! The `hearth --help` text, which lists the commands in groups. clap itself supports only one list.

/// Each group's heading, with the names and short summaries of its commands.
const GROUPS: [(&str, &[(&str, &str)]); 6] = [
    (
        "Engines and agents",
        &[
            ("run", "Start vLLM, SGLang or a Dynamo worker with Hearth"),
            ("verify", "Prove that an engine stores a prompt, and that another loads it"),
            ("engine-config", "Print the flags for an engine embedded in an application"),
            ("connect", "Start Claude Code or Codex with a gateway's model"),
        ],
    ),
    (
        "Health",
        &[
            ("status", "Show the hit rate, the cache and the nodes"),
            ("doctor", "Check this host and the cluster, and print a fix for each problem"),
            ("explain", "Explain why a prompt is not cached"),
            ("size", "Find out how much memory and disk your traffic needs"),
            ("fabric", "Measure latency and throughput to each node"),
        ],
    ),
    (
        "Cluster",
        &[
            ("nodes", "List the nodes"),
            ("node", "Drain and remove nodes"),
            ("directory", "Show or resize the Raft groups that record where blocks are"),
            ("namespace", "Manage tenants and their quotas"),
            ("policy", "Show or change replicas and transfer rates"),
            ("certs", "Issue and renew certificates"),
            ("upgrade", "Complete an upgrade"),
            ("recover", "Continue after the loss of most voters"),
        ],
    ),
    (
        "Retention",
        &[
            ("pin", "Protect blocks from eviction"),
            ("unpin", "Remove a pin"),
            ("pins", "List the pins"),
            ("retain", "Change the eviction priority of blocks"),
            ("demote", "Mark blocks to be evicted first"),
            ("prefetch", "Bring blocks to memory or to another node"),
            ("purge", "Erase a model's blocks on all nodes"),
        ],
    ),
    (
        "Routing",
        &[
            ("lookup", "Show which workers and nodes have a prompt"),
            ("place", "Show which worker would get a request"),
            ("complete", "Report that a placed request has finished"),
        ],
    ),
    (
        "Blocks and tools",
        &[
            ("put", "Store a file as blocks"),
            ("get", "Read blocks"),
            ("locate", "Show the nodes and tiers that store blocks"),
            ("completion", "Print the completion script for a shell"),
        ],
    ),
];

/// Returns the template of the help, in which clap replaces the names in braces.
pub(super) fn help_template() -> String {
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (heading, commands) in GROUPS {
        template += &format!("\n{heading}:\n");
        for (name, summary) in commands {
            template += &format!("  {name:<15}{summary}\n");
        }
    }
    template + "\nGlobal options:\n{options}{after-help}"
}

/// Returns the help footer.
pub(super) fn after_help() -> String {
    let examples =
        "Examples:\n  hearth run -- vllm serve Qwen/Qwen3-8B\n  hearth status\n  hearth doctor --help";
    format!("{examples}\n\n{}", crate::exit::HELP)
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::GROUPS;
    use crate::args::Arguments;

    #[test]
    fn every_command_is_in_one_group() {
        let program = Arguments::command();
        let mut names: Vec<&str> = program.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<&str> =
            GROUPS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name).collect();
        names.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, names);
    }

    #[test]
    fn every_help_has_an_example_and_the_global_options_last() {
        let mut program = Arguments::command().disable_help_subcommand(true);
        program.build();
        let mut commands = vec![program];
        while let Some(mut command) = commands.pop() {
            let help = command.render_help().to_string();
            let headings: Vec<&str> =
                help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' ')).collect();
            let mut last_headings = headings.iter().skip_while(|heading| **heading != "Global options:");
            assert!(last_headings.nth(1).is_some_and(|heading| heading.starts_with("Example")), "{help}");
            commands.extend(command.get_subcommands().cloned());
        }
    }
}

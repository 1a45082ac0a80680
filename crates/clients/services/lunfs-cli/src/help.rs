//! The parts of `--help` and of the manual pages that `help.txt` has: the commands by task, and
//! their examples.

use clap::Command;

const TEXT: &str = include_str!("help.txt");

/// Each heading with its lines.
fn sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    TEXT.split("\n[").skip(1).filter_map(|section| section.split_once("]\n"))
}

/// The title of each group, and its commands.
pub fn groups() -> impl Iterator<Item = (&'static str, impl Iterator<Item = &'static str>)> {
    sections().filter_map(|(title, all)| Some((title.strip_prefix('@')?, all.split_whitespace())))
}

/// The examples of a command, such as `disk create`. One that has only subcommands gets the first
/// example of each.
pub fn examples(name: &str) -> Vec<&'static str> {
    if let Some((_, own)) = sections().find(|(heading, _)| *heading == name) {
        return own.trim().lines().collect();
    }
    let below = sections().filter(|(heading, _)| heading.starts_with(&format!("{name} ")));
    below.filter_map(|(_, lines)| lines.lines().next()).collect()
}

/// Adds the groups and the examples to the command line of either program.
pub fn add_to(program: Command) -> Command {
    match program.get_name().strip_prefix("lunfs ").map(str::to_owned) {
        Some(name) => with_examples(program, &name),
        None => grouped(with_examples(program, "")),
    }
}

fn with_examples(command: Command, name: &str) -> Command {
    let command = command.mut_subcommands(|below| {
        let name = format!("{name} {}", below.get_name());
        with_examples(below, name.trim_start())
    });
    match &examples(name)[..] {
        [] => command,
        lines => command.after_help(format!("Examples:\n  {}", lines.join("\n  "))),
    }
}

fn grouped(program: Command) -> Command {
    let (header, literal) = (program.get_styles().get_header(), program.get_styles().get_literal());
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in groups() {
        text += &format!("\n{header}{title}:{header:#}\n");
        for command in names.filter_map(|name| program.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            text += &format!("  {literal}{name:13}{literal:#}{about}\n");
        }
    }
    text += &format!("\n{header}Options:{header:#}\n{{options}}\n\n");
    program.help_template(
        text + "`lunfs help COMMAND` shows its options and examples.\n\
                Times are written as 30s, 2min, 1h30m or 90d, and sizes as 512M or 1.5TiB.",
    )
}

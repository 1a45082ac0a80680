//! `lunfs generate`: writes manual pages and shell completions, for packages. Both come from the
//! definitions of the command line, so they cover every command.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Command, CommandFactory as _};
use clap_complete::Shell;
use lunfs_cli::help;

use crate::commands::{mount, unmount};
use crate::version;

/// The section for commands of administrators.
const SECTION: &str = "8";

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Receives the directories `man8` and `completions`
    dir: PathBuf,
}

/// Writes all files for the program that `lunfs` defines.
pub fn run(options: &Options, lunfs: Command) -> Result<ExitCode> {
    let (pages, completions) = (options.dir.join("man8"), options.dir.join("completions"));
    for dir in [&pages, &completions] {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    // The name of a page has no space.
    let lunfs =
        help::add_to(lunfs).mut_subcommand("backup", |backup| backup.display_name("lunfs-backup"));
    let mut visible = without_hidden(&lunfs);
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        clap_complete::generate_to(shell, &mut visible, "lunfs", &completions)?;
    }
    for command in
        [lunfs, mount::external::Options::command(), unmount::external::Options::command()]
    {
        let mut command = command.disable_help_subcommand(true);
        command.build();
        write_pages(&command, &pages)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Completions would offer hidden commands.
fn without_hidden(lunfs: &Command) -> Command {
    let visible = lunfs.get_subcommands().filter(|command| !command.is_hide_set());
    Command::new("lunfs").version(version::BOTH).subcommands(visible.cloned())
}

fn write_pages(command: &Command, dir: &Path) -> Result<()> {
    let page = clap_mangen::Man::new(command.clone())
        .section(SECTION)
        .source(format!("lunfs {}", version::VERSION))
        .manual("System administration");
    let path = dir.join(page.get_filename());
    File::create(&path)
        .and_then(|mut file| page.render(&mut file))
        .with_context(|| format!("cannot write {}", path.display()))?;
    let mut visible = command.get_subcommands().filter(|command| !command.is_hide_set());
    visible.try_for_each(|command| write_pages(command, dir))
}

//! The options of a command that shows its plan first.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::Result;
use clap::Args;
use lunfs_client::failure::require;
use lunfs_sys::text::printable;

/// Whether the plan is carried out.
#[derive(Args)]
pub struct Consent {
    /// Do not ask before the plan is carried out
    #[arg(short, long)]
    pub yes: bool,
    /// Only show the plan
    #[arg(short = 'n', long, conflicts_with = "yes")]
    pub dry_run: bool,
}

impl Consent {
    /// Asks on the terminal, unless an option has answered. Only a dry run returns `false`.
    pub fn is_given(&self, question: &str) -> Result<bool> {
        if self.yes || self.dry_run {
            return Ok(self.yes);
        }
        require!(io::stdin().is_terminal(), Invalid, "nothing was done: add --yes to go ahead");
        write!(io::stderr(), "{} [y/N] ", printable(question))?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        require!(matches!(&*answer.trim().to_lowercase(), "y" | "yes"), Failed, "nothing was done");
        Ok(true)
    }
}

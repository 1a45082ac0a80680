//! The owner, group and mode of an export's socket.

use anyhow::Result;
use clap::Args;
use lunfs_client::accounts::Account;
use lunfs_client::failure::refuse;

/// Command-line arguments.
#[derive(Args)]
pub struct Access {
    /// User that owns the socket or file, by name or number [default: root]
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    /// Its group, by name or number [default: root]
    #[arg(long)]
    group: Option<String>,
    /// Its permissions, in octal. Write permission gives full access to the disk
    /// [default: 0600, or 0660 with --group]
    #[arg(long, value_parser = mode)]
    mode: Option<u32>,
}

/// Owner, group and mode as numbers. `None` leaves the daemon's default.
pub struct Resolved {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mode: Option<u32>,
}

impl Access {
    /// Looks the names up.
    pub fn resolve(&self) -> Result<Resolved> {
        Ok(Resolved {
            uid: self.owner.as_deref().map(|name| Account::User.id(name)).transpose()?,
            gid: self.group.as_deref().map(|name| Account::Group.id(name)).transpose()?,
            mode: self.mode.or(self.group.as_ref().map(|_| 0o660)),
        })
    }
}

fn mode(text: &str) -> Result<u32> {
    match u32::from_str_radix(text, 8) {
        Ok(mode @ ..=0o777) => Ok(mode),
        _ => refuse!(Invalid, "a mode is an octal number up to 0777, such as 0660"),
    }
}

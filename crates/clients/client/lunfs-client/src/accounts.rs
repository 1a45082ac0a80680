//! The IDs of users and groups, from getent(1), which also knows those of directory services.

use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::failure::{refusal, require};

/// The exit code of getent for a name that the database does not have.
const NOT_FOUND: i32 = 2;

/// What a name stands for.
#[derive(Clone, Copy)]
pub enum Account {
    /// An entry of `passwd`.
    User,
    /// An entry of `group`.
    Group,
}

impl Account {
    /// The database of getent, and the word for its entries.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::User => ("passwd", "user"),
            Self::Group => ("group", "group"),
        }
    }

    /// The ID of a name or a number. `None` if there is no such name.
    pub fn find(self, name: &str) -> Result<Option<u32>> {
        // To chown(2), the largest number means "unchanged".
        if let Some(number) = name.parse().ok().filter(|number| *number != u32::MAX) {
            return Ok(Some(number));
        }
        self.ask(Command::new("getent"), name)
    }

    /// Like [`Self::find`], for a name that must exist.
    pub fn id(self, name: &str) -> Result<u32> {
        let (_, what) = self.words();
        let found = self.find(name)?;
        found.ok_or_else(|| refusal!(Invalid, "there is no {what} {name:?}; nothing was done"))
    }

    fn ask(self, mut getent: Command, name: &str) -> Result<Option<u32>> {
        let (database, what) = self.words();
        let cure = format!("give the {what} as a number");
        let found = getent.args(["--", database, name]).stdin(Stdio::null()).output();
        let found = found.with_context(|| format!("cannot run getent; {cure}"))?;
        let status = found.status;
        if status.code() == Some(NOT_FOUND) {
            return Ok(None);
        }
        require!(status.success(), Failed, "getent failed for {name:?} ({status}); {cure}");
        let line = String::from_utf8_lossy(&found.stdout);
        let number = line.split(':').nth(2).and_then(|number| number.parse().ok());
        number.map(Some).with_context(|| format!("getent gave no ID for {name:?}; {cure}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_lookup_is_not_taken_for_an_unknown_user() {
        assert_eq!(Account::User.find("root").unwrap(), Some(0));
        assert_eq!(Account::User.find("no such user").unwrap(), None);
        for broken in ["false", "true", "/no/getent"] {
            let error = Account::User.ask(Command::new(broken), "root").unwrap_err();
            assert!(error.to_string().ends_with("give the user as a number"), "{error}");
        }
    }
}

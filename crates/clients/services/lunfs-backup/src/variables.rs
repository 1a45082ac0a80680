//! The variables that lead to a repository, and the files in which a machine keeps them.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result};
use lunfs_cli::env_file::{self, Parsed};
use lunfs_client::failure::require;
use lunfs_client::fstab;
use lunfs_client::terminal::out::errln;
use lunfs_paths::resolve;
use lunfs_restic::backend::{Access, Location};
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::repository::{Repository, WRONG_PASSWORD};
use serde::{Deserialize, Serialize};

/// Variables, for the timer and for commands.
pub const FILE: &str = env_file::BACKUP;
/// Further files like [`FILE`], one for each repository.
const MORE: &str = "/etc/lunfs/sources.d";
/// The location.
pub const REPOSITORY: &str = "RESTIC_REPOSITORY";
/// The password.
pub const PASSWORD: &str = "RESTIC_PASSWORD";
/// What 0.4.0 has taken for the password, and may have created the repository with.
pub const FORMER: &str = "RESTIC_PASSWORD_FORMER";
/// For one attempt at a request, which a guest may wait for.
const TIMEOUT: Duration = Duration::from_secs(30);

/// [`Repository::open`] or [`Repository::create`].
pub type Open = fn(&str, Access<'_>, &[u8]) -> Result<Repository>;

/// Variables of restic.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Variables(pub BTreeMap<String, String>);

/// Reads a file of secrets, and closes it if all users can read it. A refusal would stop backups.
fn read_secrets(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = fs::File::open(path)?;
    let found = file.metadata()?;
    if found.is_file() && found.mode() & 0o007 != 0 {
        let shown = path.display();
        match file.set_permissions(fs::Permissions::from_mode(found.mode() & 0o7770)) {
            Ok(()) => errln!("{shown} has secrets, and was open to all users: it is closed now"),
            Err(why) => errln!("{shown} has secrets, and cannot be closed to other users: {why}"),
        }
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map(|_| bytes)
}

fn parsed(path: &Path) -> Result<Parsed> {
    env_file::read(path, read_secrets)
}

impl From<Parsed> for Variables {
    fn from(Parsed { mut values, mut literals, .. }: Parsed) -> Variables {
        values.retain(|name, _| env_file::is_known(name));
        values.extend(literals.remove(PASSWORD).map(|literal| (FORMER.into(), literal)));
        Variables(values)
    }
}

fn output_of(line: &str) -> Result<String> {
    let words = env_file::command(line);
    let mut command = Command::new(words.first().context("it is empty")?);
    let output = command.args(&words[1..]).stderr(Stdio::inherit()).output()?;
    require!(output.status.success(), Failed, "{}", output.status);
    Ok(String::from_utf8(output.stdout).ok().context("it has printed no text")?.trim().into())
}

impl Variables {
    /// These, then those of the environment, then those of [`FILE`].
    pub fn before_defaults(self) -> Result<Variables> {
        let file = parsed(Path::new(FILE))?;
        file.doubts.iter().for_each(|doubt| errln!("{FILE}: {doubt}"));
        self.before_environment().before(file.into()).resolved(Path::new(""))
    }

    /// These, then those of the environment.
    pub fn before_environment(self) -> Variables {
        let own = env::vars_os().filter_map(|(name, value)| {
            let (name, value) = (name.into_string().ok()?, value.into_string().ok()?);
            (env_file::is_known(&name) && !value.is_empty()).then_some((name, value))
        });
        self.before(Variables(own.collect()))
    }

    /// Any form of a setting here precedes all in `others`.
    fn before(mut self, Variables(mut others): Variables) -> Variables {
        for name in [REPOSITORY, PASSWORD] {
            if self.0.keys().any(|form| form.starts_with(name)) {
                others.retain(|form, _| !form.starts_with(name));
            }
        }
        others.append(&mut self.0);
        Variables(others)
    }

    /// Fetches location and password, and makes a directory absolute.
    pub fn resolved(self, base: &Path) -> Result<Variables> {
        let Variables(mut all) = self;
        for name in [REPOSITORY, PASSWORD] {
            if let Some(path) = all.remove(&format!("{name}_FILE")) {
                let bytes = read_secrets(&base.join(&path))
                    .with_context(|| format!("cannot read {path}"))?;
                // As restic reads it: a byte order mark may say UTF-16.
                let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
                let is_text = !is_malformed && !text.contains('\0');
                require!(is_text, Invalid, "{path} is no text; save it as UTF-8");
                all.insert(name.into(), text.trim().into());
                let former = String::from_utf8(bytes).ok().filter(|_| name == PASSWORD);
                all.extend(former.map(|former| (FORMER.into(), former.trim().into())));
            }
        }
        if let Some(line) = all.remove("RESTIC_PASSWORD_COMMAND") {
            let password = output_of(&line).context("RESTIC_PASSWORD_COMMAND has failed")?;
            let former = all.insert(PASSWORD.into(), password);
            all.extend(former.map(|former| (FORMER.into(), former)));
        }
        for name in [REPOSITORY, PASSWORD] {
            require!(
                all.contains_key(name),
                Invalid,
                "{name} is not set. Copy {FILE} from a machine that has it, or create a repository \
                 with `lunfs backup init --save --repo DIR`"
            );
        }
        let location = all.get_mut(REPOSITORY).expect("it is set");
        if let Location::Directory(path) = Location::parse(location).context(REPOSITORY)? {
            *location = std::path::absolute(base.join(path))?.to_string_lossy().into();
        }
        Ok(Variables(all))
    }

    /// The location of the repository without its secrets.
    pub fn location(&self) -> String {
        Location::parse(&self.0[REPOSITORY]).map(|it| as_target(&it.name())).unwrap_or_default()
    }

    /// Opens the repository for a guest.
    pub fn open(&self) -> Result<Repository> {
        self.connect(Repository::open, TIMEOUT)
    }

    /// Opens or creates the repository.
    pub fn connect(&self, open: Open, timeout: Duration) -> Result<Repository> {
        let variable = |name: &str| self.0.get(name).cloned();
        let password = &self.0[PASSWORD];
        require!(!password.is_empty(), Invalid, "the password is empty");
        let access = Access { variable: &variable, timeout, notify: |line| errln!("{line}") };
        let open = |password: &String| open(&self.0[REPOSITORY], access, password.as_bytes());
        let wrong = match open(password) {
            Err(why) if is_wrong_password(&why) => why,
            opened => return opened,
        };
        let Some(former) = self.0.get(FORMER).filter(|former| *former != password) else {
            return Err(wrong);
        };
        let repository =
            open(former).map_err(|why| if is_wrong_password(&why) { wrong } else { why })?;
        errln!("restic would misread the password: write all of it as RESTIC_PASSWORD='...'");
        Ok(repository)
    }
}

/// The name of a repository as expectations have it.
pub fn as_target(name: &str) -> String {
    name.trim_end_matches('/').into()
}

/// Whether a repository is there, but has no key for the password.
pub fn is_wrong_password(why: &anyhow::Error) -> bool {
    why.to_string().starts_with(WRONG_PASSWORD)
}

/// The variables of [`FILE`] alone.
pub fn saved() -> Result<Variables> {
    Variables::from(parsed(Path::new(FILE))?).resolved(Path::new("/"))
}

/// The location in [`FILE`], without its secrets. `None`: this machine has no repository.
pub fn saved_location() -> Result<Option<String>> {
    let Variables(mut all) = parsed(Path::new(FILE))?.into();
    if all.keys().all(|name| !name.starts_with(REPOSITORY)) {
        return Ok(None);
    }
    // Its command might ask a person.
    all.retain(|name, _| !name.starts_with(PASSWORD));
    all.insert(PASSWORD.into(), String::new());
    Ok(Some(Variables(all).resolved(Path::new("/"))?.location()))
}

/// Fails if a repository is a directory below a mount point that lacks its file system.
pub fn ensure_mounted(location: &str) -> Result<()> {
    if !location.starts_with('/') {
        return Ok(());
    }
    let path = resolve::without_links(location.as_ref())?;
    let mounts = lunfs_sys::mounts()?;
    for point in fstab::mount_points()? {
        let point = resolve::without_links(&point)?;
        require!(
            !path.starts_with(&point) || mounts.iter().any(|mount| mount.point == point),
            Failed,
            "{} is not mounted, so the backups would be lost with this machine: mount it",
            point.display()
        );
    }
    Ok(())
}

/// Says how to make a repository known to a machine.
pub fn advice() -> String {
    format!("put its variables into {FILE}, or into a file in {MORE}, on every host")
}

/// The files in a directory that need not exist, by name.
fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let list = || fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>();
    let mut files = match list() {
        Err(why) if why.kind() == ErrorKind::NotFound => Vec::new(),
        files => files.with_context(|| format!("cannot list {}", dir.display()))?,
    };
    files.sort();
    Ok(files)
}

/// The settings in this machine's files as a daemon reads them, first those with this location.
pub fn configured(location: &str) -> Vec<Result<Variables>> {
    let (mut files, unlisted) = match files_in(Path::new(MORE)) {
        Ok(files) => (files, None),
        Err(why) => (Vec::new(), Some(Err(why))),
    };
    // After an error, reading it reports that.
    files.splice(..0, Path::new(FILE).try_exists().unwrap_or(true).then(|| FILE.into()));
    let read = |file: &PathBuf| {
        Variables::from(parsed(file)?)
            .resolved(Path::new("/"))
            .with_context(|| file.display().to_string())
    };
    let mut all: Vec<_> = files.iter().map(read).chain(unlisted).collect();
    let is_there = |Variables(values): &Variables| values[REPOSITORY] == location;
    all.sort_by_key(|loaded| !loaded.as_ref().is_ok_and(is_there));
    all
}

/// Whether the files of this machine are seen to lead to a repository now.
pub fn is_configured(repository: &Repository) -> bool {
    let mut all = configured(&repository.shown).into_iter().flatten();
    all.any(|variables| {
        variables.open().is_ok_and(|opened| opened.config.id == repository.config.id)
    })
}

/// A blob from any other repository in this machine's files. They are opened at the first call.
pub fn elsewhere(own: &Repository, kind: BlobKind, id: Id) -> Option<Vec<u8>> {
    type Other = (Repository, OnceLock<Option<Index<'static>>>);
    static ALL: LazyLock<Vec<Other>> = LazyLock::new(|| {
        let open = configured("").into_iter().flat_map(|variables| variables?.open());
        open.map(|other| (other, OnceLock::new())).collect()
    });
    ALL.iter().filter(|(other, _)| other.shown != own.shown).find_map(|(other, index)| {
        index.get_or_init(|| Index::load(other).ok()).as_ref()?.read(kind, id).ok()
    })
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn a_failure_with_the_former_password_is_not_taken_for_a_wrong_password() {
        let open: Open = |_, _, password| match password {
            b"fails" => bail!("the server fails"),
            _ => bail!("{WRONG_PASSWORD}"),
        };
        for (former, expected) in [("fails", "the server fails"), ("other", WRONG_PASSWORD)] {
            let all = [(REPOSITORY, "unused"), (PASSWORD, "new"), (FORMER, former)];
            let variables = Variables(all.map(|(name, value)| (name.into(), value.into())).into());
            assert_eq!(variables.connect(open, TIMEOUT).err().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn settings_that_cannot_be_listed_are_not_taken_for_none() {
        assert!(files_in(&env::temp_dir().join("lunfs-backup-no-settings")).unwrap().is_empty());
        assert!(files_in(&env::current_exe().unwrap()).is_err());
    }
}

//! `lunfs backup init`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_cli::backup::Init;
use lunfs_cli::backup::output::Initialised;
use lunfs_client::failure::{refuse, require};
use lunfs_operations::{paths, upkeep};
use lunfs_restic::repository::{NoRepository, Repository};
use lunfs_sys::random_bytes;
use lunfs_sys::replace::Draft;
use lunfs_sys::text::hex;

use crate::monitor;
use crate::settings::Settings;
use crate::variables::{self, FILE, PASSWORD, REPOSITORY, Variables};

/// Opens a repository. `None`: its location has none.
fn find(settings: &Settings, variables: &Variables) -> Result<Option<Repository>> {
    let location = &variables.location();
    variables::ensure_mounted(location)?;
    require!(
        !paths::is_beside_disks(location)?,
        Invalid,
        "{location} is on a volume with disks, and would be lost with them; nothing was done: \
         choose a NAS, a server or another LUN"
    );
    match variables.connect(Repository::open, settings.options.access.timeout) {
        Err(why) if why.is::<NoRepository>() => Ok(None),
        opened => opened.map(Some),
    }
}

fn write(Variables(all): &Variables) -> Result<()> {
    let mut text = String::new();
    for (name, value) in all.iter().filter(|(name, _)| *name != variables::FORMER) {
        require!(!value.contains(['\n', '\r']), Invalid, "{name} has several lines");
        text += &format!("{name}='{}'\n", value.replace('\'', r"'\''"));
    }
    fs::create_dir_all(Path::new(FILE).with_file_name(""))?;
    Ok(Draft::of(FILE.as_ref(), text.as_bytes(), 0o600)?.create().map(drop)?)
}

/// Makes a repository that of this machine, and creates it if there is none.
fn save(settings: &Settings) -> Result<Repository> {
    let create = |all: &Variables| all.connect(Repository::create, settings.options.access.timeout);
    if Path::new(FILE).try_exists()? {
        let all = settings.variables()?;
        require!(
            variables::saved_location()? == Some(all.location()),
            Exists,
            "{FILE} is that of another repository, and may have its only password; nothing was done"
        );
        let saved = variables::saved()?;
        return find(settings, &saved)?.map_or_else(|| create(&saved), Ok);
    }
    let mut all = settings.given()?.before_environment();
    if all.0.keys().all(|name| !name.starts_with(REPOSITORY)) {
        refuse!(Invalid, "--save needs --repo");
    }
    let is_random = all.0.keys().all(|name| !name.starts_with(PASSWORD));
    if is_random {
        all.0.insert(PASSWORD.into(), hex(&random_bytes::<24>()));
    }
    let all = all.resolved(Path::new(""))?;
    let found = match find(settings, &all) {
        Err(why) if is_random && variables::is_wrong_password(&why) => refuse!(
            Exists,
            "{} has a repository; nothing was done. Copy {FILE} from a machine that has it, or \
             give its password with --password-file",
            all.location()
        ),
        found => found?,
    };
    // First: after a crash in between, no repository has a password that nobody knows.
    write(&all).with_context(|| format!("cannot create {FILE}; nothing was done"))?;
    found.map_or_else(|| create(&all), Ok).inspect_err(|_| {
        if matches!(find(settings, &all), Ok(None)) {
            drop(fs::remove_file(FILE));
        }
    })
}

/// Runs the command.
pub fn run(settings: &Settings, options: &Init) -> Result<()> {
    let repository = if options.save { save(settings)? } else { settings.create()? };
    let mut text = format!("{} is a repository", repository.shown);
    if options.save {
        // It may take the place of one that is lost, which `status` must then say.
        if monitor::compared_catalogue(&repository)?.backups.is_empty() {
            text += " without backups";
        }
        lunfs_disks::expected::warn(upkeep::expect_backups(&variables::as_target(
            &repository.shown,
        )));
        text += &format!(
            ", and a backup of each VM is expected there. {FILE} has its password: keep a copy of \
             that in a safe place, and copy it to the other machines"
        );
    } else {
        text += "; keep its password elsewhere, too";
    }
    settings.print(&Initialised { id: repository.config.id.to_string() }, &text);
    Ok(())
}

//! The exports that are listed in `/etc/lunfs`. Each line has the arguments of `lunfs export`.
//!
//! A bad line affects no other, and never fails a mount. `lunfs status` compares the lists with the
//! exports that exist.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Parser};
use lunfs_api::reply::{Export, ExportState};
use lunfs_api::{ErrorKind as ApiError, record, request};
use lunfs_client::failure::{is_reply, refusal, refuse, require};
use lunfs_client::terminal::out::{self, errln};
use lunfs_client::{control, location};
use lunfs_health::Disagreements;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::Mount;
use lunfs_sys::text::encode;

use super::{Single, Started, words};

const DIRECTORY: &str = "/etc/lunfs";
/// For each mount, a link to another directory of lists in which a line has failed.
const FAILED_LISTS: &str = "/run/lunfs/failed-lists";

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Directory with the file `exports` and the files `exports.d/*.conf`
    #[arg(long, value_name = "DIR", default_value = DIRECTORY)]
    config: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Parser)]
#[command(no_binary_name = true, disable_help_subcommand = true)]
struct Line {
    #[command(subcommand)]
    export: Single,
}

/// A line, or an unreadable file, with its location.
struct Entry {
    place: String,
    words: Vec<String>,
    export: Result<Single>,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The exports that were started now.
        pub exports: Vec<Started>,
    }
}

/// `lunfs export all`: makes the exports what their lines say.
pub fn run(options: &Options) -> Result<ExitCode> {
    if options.config != Path::new(DIRECTORY) {
        let unreadable = || format!("cannot read {}; nothing was done", options.config.display());
        fs::read_dir(&options.config).with_context(unreadable)?;
    }
    let mut started = Vec::new();
    let mut status = ExitCode::SUCCESS;
    let entries = entries(&options.config);
    let mounts: Vec<Mount> = entries
        .iter()
        .flat_map(|entry| &entry.export)
        .filter_map(mount_of)
        .map(|mount| location::whole_mount(&mount))
        .collect();
    for Entry { place, export, .. } in entries {
        match export.and_then(|export| Ok((start(&export)?, export))) {
            Ok((None, _)) => {}
            Ok((Some(reply), _)) if options.json => started.push(reply),
            Ok((Some(reply), export)) => export.print(&reply),
            Err(error) => {
                errln!("{place}: {error:#}");
                status = ExitCode::FAILURE;
            }
        }
    }
    if options.config != Path::new(DIRECTORY)
        && let Err(error) = link_for_status(&options.config, mounts, status == ExitCode::FAILURE)
    {
        errln!("`lunfs status` may report an earlier result of these lists: {error:#}");
    }
    if options.json {
        out::json(Output { exports: started });
    }
    Ok(status)
}

/// Lets `status` examine `dir` too, until all its lines succeed. That concerns the mounts that its
/// lines name, or all if they name none.
fn link_for_status(dir: &Path, mut mounts: Vec<Mount>, has_failed: bool) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    for mount in control::lunfs_mounts()? {
        let link = link_of(&mount.point);
        if fs::read_link(&link).is_ok_and(|target| target == dir) {
            fs::remove_file(link)?;
        }
    }
    if mounts.is_empty() {
        mounts = control::lunfs_mounts()?;
    }
    for link in mounts.iter().filter(|_| has_failed).map(|mount| link_of(&mount.point)) {
        // The failure is reported already, and the caller may not be root.
        drop(fs::create_dir_all(FAILED_LISTS));
        drop(fs::remove_file(&link));
        drop(symlink(&dir, &link));
    }
    Ok(())
}

fn link_of(point: &Path) -> PathBuf {
    let mut hasher = DefaultHasher::new();
    point.hash(&mut hasher);
    Path::new(FAILED_LISTS).join(format!("{:016x}", hasher.finish()))
}

/// Compares the lists with the `exports` of the mount at `point`.
pub fn compare(point: &Path, exports: &[Export]) -> Result<Disagreements> {
    let mut found = Disagreements::default();
    let Some(mount) = control::containing_mount(point)? else { return Ok(found) };
    let mount = location::whole_mount(&mount);
    let dirs = [PathBuf::from(DIRECTORY)].into_iter().chain(fs::read_link(link_of(&mount.point)));
    for Entry { place, export, .. } in dirs.flat_map(|dir| entries(&dir)) {
        match export.map(|line| (at_socket(&line, exports), line)) {
            Ok((Some(export), line)) if line.is_served_by(&mount, export) => {
                let options = line.differences(&mount, export).join(", ");
                found
                    .differing
                    .extend((!options.is_empty()).then(|| format!("{place} ({options})")));
            }
            Ok((None, line)) if !is_expected_on(&line, &mount) => {}
            Ok(_) => found.missing.push(place),
            // A member of the group lunfs may be unable to read a list.
            Err(e) if e.downcast_ref().is_some_and(is_denied) => {}
            Err(e) => found.missing.push(format!("{place} ({e:#})")),
        }
    }
    Ok(found)
}

fn is_denied(error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::PermissionDenied
}

fn at_socket<'a>(line: &Single, exports: &'a [Export]) -> Option<&'a Export> {
    let socket = &line.address();
    let find = |path: &Path| exports.iter().find(|export| export.socket == encode(path));
    find(socket).or_else(|| find(&location::free_name(socket).ok()?))
}

fn is_expected_on(line: &Single, mount: &Mount) -> bool {
    let common = line.common();
    match mount_as_written(&common.path.disk) {
        Some(on) => on.device == mount.device,
        // A link into a mount, a typing error, or a volume that is not mounted.
        None => fs::symlink_metadata(line.address()).is_err_and(|e| !is_denied(&e)),
    }
}

/// Starts the listed exports of the new mount at `point`, and logs failures.
pub fn start_on(point: &Path) {
    // It exists only after a failure on an earlier mount.
    drop(fs::remove_file(link_of(point)));
    for Entry { place, export, .. } in entries(Path::new(DIRECTORY)) {
        let started = export.and_then(|export| match mount_of(&export) {
            Some(mount) if mount.point == point => start(&export),
            _ => Ok(None),
        });
        if let Err(error) = started {
            tracing::error!(
                event = "export",
                why = format!("{error:#}"),
                "{place} is not exported"
            );
        }
    }
}

/// The mount that a path is below, or the member of its pool to which that file has moved.
fn mount_as_written(disk: &Path) -> Option<Mount> {
    let written = control::containing_mount(disk).ok()??;
    let moved = resolve::point(disk).ok().and_then(|real| control::containing_mount(&real).ok()?);
    moved.or(Some(written))
}

/// Tries the path as written first: resolving it may wait for another mount. `None` also after an
/// error: `export all` then names it, and `status` reports the line as missing.
fn mount_of(export: &Single) -> Option<Mount> {
    let disk = &export.common().path.disk;
    mount_as_written(disk).or_else(|| resolve::file(disk).ok().map(|found| found.mount))
}

/// Returns `None` if the file is exported at this socket already, as the line says.
fn start(line: &Single) -> Result<Option<Started>> {
    let common = line.common();
    let mut found = resolve::trusted_file(&common.path.disk);
    if common.path.disk.to_str().is_none() {
        found = found.context("the path is not UTF-8; save the list as UTF-8");
    }
    let Resolved { mount, inside: path } = found?;
    // Directories in /run do not survive a reboot.
    let is_default = matches!(line, Single::File { at: None, .. });
    if let Some(dir) = line.address().parent().filter(|_| !is_default) {
        let created = DirBuilder::new().recursive(true).mode(0o755).create(dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let exports = location::call(&mount, request::Exports)?;
    let Some(found) = at_socket(line, &exports).filter(|export| line.is_served_by(&mount, export))
    else {
        return line.start().map(Some);
    };
    let socket = found.socket.clone();
    let mut differences = line.differences(&mount, found);
    match found.state {
        Some(ExportState::Replaced | ExportState::Deleted | ExportState::SnapshotDeleted) => {
            refuse!(
                Exists,
                "the export at {socket} serves what had this name before: `lunfs unexport` it first"
            )
        }
        Some(ExportState::SocketLost) => {
            location::call(&mount, request::ListenAgain { socket: socket.clone() })?;
            errln!("{socket} was missing, and is back");
        }
        Some(ExportState::Moved) => differences.push("the name of its file"),
        _ => {}
    }
    if differences.is_empty() {
        return Ok(None);
    }
    // First what would fail the new export, since the old one is gone by then.
    common.access.resolve()?;
    if let Single::Nbd { since: Some(since), .. } = line {
        let disk = location::call(&mount, request::Disk { path, space: false })?;
        let exists = disk.snapshots.iter().any(|listed| listed.snapshot.name == *since);
        require!(
            exists,
            Invalid,
            "the disk has no snapshot {since:?}; the export at {socket} stays"
        );
    }
    let differs = format!("the export at {socket} differs in {}", differences.join(", "));
    let end = request::Unexport { socket: Some(socket), path: None, force: false };
    location::call(&mount, end).map_err(|e| match is_reply(&e, &ApiError::Busy) {
        true => refusal!(Busy, "{differs}, and stays while it has clients: stop them first"),
        false => e.context(format!("{differs}, and cannot be replaced")),
    })?;
    line.start().map(Some).with_context(|| format!("{differs}, and has ended"))
}

fn entries(dir: &Path) -> Vec<Entry> {
    let more = dir.join("exports.d");
    let listed = fs::read_dir(&more).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let (mut files, failed): (Vec<PathBuf>, _) = match listed {
        Ok(files) => (files, None),
        Err(error) => (Vec::new(), unreadable(&more, error)),
    };
    files.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    files.sort();
    files.insert(0, dir.join("exports"));
    let mut all: Vec<Entry> =
        files.iter().flat_map(|path| entries_of(path)).chain(failed).collect();
    // Otherwise two lines would replace each other's export.
    let mut sockets = BTreeMap::new();
    for Entry { place, words, export } in &mut all {
        let Ok(line) = export.as_ref() else { continue };
        let (first, first_words) =
            sockets.entry(line.address()).or_insert((place.clone(), words.clone()));
        if first_words != words {
            *export = Err(refusal!(Exists, "{first} has the same socket"));
        }
    }
    all
}

fn unreadable(path: &Path, error: std::io::Error) -> Option<Entry> {
    let is_there = error.kind() != ErrorKind::NotFound;
    is_there.then(|| Entry {
        place: path.display().to_string(),
        words: Vec::new(),
        export: Err(error.into()),
    })
}

fn entries_of(path: &Path) -> Vec<Entry> {
    let shown = path.display();
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) => return unreadable(path, error).into_iter().collect(),
    };
    let entry = |(number, line): (u64, &[u8])| {
        let words = encode(OsStr::from_bytes(line)).split_whitespace().map(String::from).collect();
        Some(Entry { place: format!("{shown}:{number}"), words, export: parse(line).transpose()? })
    };
    (1..).zip(words::lines(&bytes)).filter_map(entry).collect()
}

/// `None` for a line without words.
fn parse(line: &[u8]) -> Result<Option<Single>> {
    let words = words::split(line)?;
    if words.is_empty() {
        return Ok(None);
    }
    let Line { export } = Line::try_parse_from(words).map_err(|error| {
        let text = error.render().to_string();
        let reason = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
        refusal!(Invalid, "{}", reason.split_whitespace().collect::<Vec<_>>().join(" "))
    })?;
    let common = export.common();
    require!(
        common.path.disk.is_absolute() && export.address().is_absolute(),
        Invalid,
        "the file and the socket need absolute paths"
    );
    require!(
        !matches!(export, Single::Nbd { incoming: true, .. }),
        Invalid,
        "--incoming announces one migration, and belongs in no list"
    );
    require!(
        !matches!(export, Single::File { managed: true, .. }),
        Invalid,
        "--managed lets an export end by itself, and belongs in no list"
    );
    Ok(Some(export))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_line_is_refused_in_one_line() {
        for (line, reason) in [
            ("nbd /a", "--socket"),
            ("nbd a --socket /b", "absolute paths"),
            ("nbd '/a --socket /b", "not closed"),
            ("nbd /a --socket /b --mode 4755", "octal"),
            ("all", "all"),
        ] {
            let message = parse(line.as_bytes()).err().expect(line).to_string();
            assert!(message.contains(reason) && !message.contains('\n'), "{line}: {message}");
        }
    }
}

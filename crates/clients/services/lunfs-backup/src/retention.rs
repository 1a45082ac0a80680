//! `lunfs backup prune`: restic applies a policy to each series, and removes what lunfs approves.
//!
//! Invariants:
//! - restic forgets only by ID, and never a pin or the last sound backup of a series.
//! - A series loses no backup while one of its disks here is damaged, or cannot be examined.
//! - It prunes only after lost pins were renewed, and while no pack is known to be damaged.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::backup::Code;
use lunfs_api::transfer::History;
use lunfs_cli::backup::Prune;
use lunfs_cli::backup::output::Pruned;
use lunfs_cli::env_file;
use lunfs_client::background;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{if_found, require};
use lunfs_client::terminal::out::{errln, outln};
use lunfs_mover::scrub;
use lunfs_operations::paths;
use lunfs_paths::pool::Unresolved;
use lunfs_paths::resolve;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::repository::Repository;
use lunfs_rules::advice;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;
use serde::Deserialize;

use crate::catalogue::{Backup, Catalogue, SERIES};
use crate::settings::Settings;
use crate::variables::{FILE, REPOSITORY, Variables};
use crate::{damage, monitor, watch};

const KEEP: &str = "LUNFS_KEEP";
const EXAMPLE: &str = "LUNFS_KEEP='--keep-daily 14 --keep-monthly 12'";
const LOCK_POLL: Duration = Duration::from_secs(10);
/// The most IDs on one command line.
const IDS_MAX: usize = 1000;

/// The options of a policy. Others could make restic remove something itself.
fn policy(text: &str) -> Option<Vec<String>> {
    let words = Vec::from_iter(text.split_whitespace().flat_map(|word| word.splitn(2, '=')));
    let (pairs, rest) = words.as_chunks();
    // For a count of -1, restic 0.14 keeps nothing.
    let keeps = |[name, value]: &[&str; 2]| name.starts_with("--keep-") && !value.starts_with('-');
    let is_valid = rest.is_empty() && pairs.iter().all(keeps);
    let counts = pairs.iter().any(|[name, value]| *name != "--keep-tag" && *value != "0");
    // Quotes would become a part of a tag, which then protects nothing.
    let is_plain = !text.contains(['"', '\'', '\\']);
    (is_valid && counts && is_plain).then(|| pairs.iter().map(|pair| pair.join("=")).collect())
}

/// A login as restic can parse it.
fn encoded(login: &[u8]) -> String {
    let part = |at: usize| match login[at..] {
        [b'%', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => "%".into(),
        [byte, ..] if byte == b':' || byte.is_ascii_alphanumeric() => char::from(byte).into(),
        _ => format!("%{:02x}", login[at]),
    };
    (0..login.len()).map(part).collect()
}

/// restic with these variables, also in the forms that its older versions need.
fn command(Variables(all): &Variables) -> Command {
    let mut restic = Command::new("restic");
    let others =
        std::env::vars_os().filter(|(name, _)| !env_file::is_known(&name.to_string_lossy()));
    restic.env_clear().envs(others).envs(all);
    for (name, flag) in [("RESTIC_CACERT", "cacert"), ("RESTIC_TLS_CLIENT_CERT", "tls-client-cert")]
    {
        restic.args(all.get(name).map(|path| format!("--{flag}={path}")));
    }
    if let Some((scheme, rest)) =
        all[REPOSITORY].split_once("://").filter(|(scheme, _)| scheme.starts_with("rest:"))
    {
        let of = |name| all.get(name).map_or(String::new(), |value| value.replace('%', "%25"));
        let apart = format!("{}:{}", of("RESTIC_REST_USERNAME"), of("RESTIC_REST_PASSWORD"));
        let (login, place) = rest.rsplit_once('@').unwrap_or((&apart, rest));
        if login != ":" {
            restic.env(REPOSITORY, format!("{scheme}://{}@{place}", encoded(login.as_bytes())));
        }
    }
    restic
}

/// Returns its output. Waits while backups have the repository locked.
fn restic(settings: &Settings, verb: &[&str], more: &[String]) -> Result<Vec<u8>> {
    let began = Instant::now();
    loop {
        let mut restic = command(&settings.variables()?);
        // An orphaned restic would go on deleting, or leave its exclusive lock.
        let output = background::uninterrupted(|| restic.args(verb).args(more).output())?;
        let output = output.context("cannot run restic: install it")?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        // It may quote a location with its login.
        let said = String::from_utf8_lossy(&output.stderr);
        let words = said
            .split_whitespace()
            .map(|word| word.rsplit_once('@').map_or(word, |(_, host)| host));
        let said = Vec::from_iter(words.take(80)).join(" ");
        let waits =
            said.contains("already locked") && began.elapsed() < settings.options.access.retry_lock;
        require!(
            waits,
            Failed,
            "{restic} has failed: {said}",
            restic = advice!("restic {}", verb[0])
        );
        (began.elapsed() < LOCK_POLL).then(|| errln!("waiting: {said}"));
        std::thread::sleep(LOCK_POLL);
    }
}

/// The backups that the policy drops from the series that ends with `last`.
fn expired<'a>(
    settings: &Settings,
    catalogue: &'a Catalogue,
    index: &Index<'_>,
    last: &Backup,
) -> Result<Vec<&'a Backup>> {
    #[derive(Deserialize)]
    struct Group {
        remove: Option<Vec<Named>>,
    }
    #[derive(Deserialize)]
    struct Named {
        id: Id,
    }

    let Variables(mut variables) = settings.variables()?;
    let text = variables.remove(KEEP);
    let mut options = text.as_deref().and_then(policy).with_context(|| {
        format!("this needs a policy with counts or times, such as {EXAMPLE} in {FILE}")
    })?;
    // Backups of 0.4.0 may be those of another volume.
    if last.series.is_none() {
        return Ok(Vec::new());
    }
    if let Some(why) = last.disks().find_map(reason_to_keep) {
        errln!("all backups of {} are kept: {why:#}", last.name);
        return Ok(Vec::new());
    }
    let series = catalogue.of(&last.name, last.series.as_deref());
    let tags = BTreeSet::from_iter(series.iter().filter_map(|backup| backup.tag(SERIES)));
    // Without a tag, restic would choose among all backups.
    if tags.is_empty() {
        return Ok(Vec::new());
    }
    options.extend(tags.iter().map(|tag| format!("--tag={SERIES}{tag}")));
    // The paths of one disk differ only in their spelling. Other sets of disks stay apart.
    let is_one_disk = tags.len() > 1 && series.iter().all(|backup| backup.disks().count() == 1);
    let groups = if is_one_disk { "--group-by=host" } else { "--group-by=paths" };
    let verb = ["forget", "--dry-run", "--no-lock", "--json", "--host=lunfs", groups];
    let output = restic(settings, &verb, &options)?;
    let groups = serde_json::Deserializer::from_slice(&output).into_iter().next().transpose();
    let groups: Option<Vec<Group>> = groups.context("restic has printed no JSON")?.flatten();
    let named = groups.into_iter().flatten().filter_map(|group| group.remove).flatten();
    let ids = BTreeSet::from_iter(named.map(|snapshot| snapshot.id));
    let is_regular = |backup: &Backup| backup.series == last.series && backup.is_regular();
    let older = series
        .into_iter()
        .skip_while(|backup| !is_regular(backup) || !damage::is_sound(backup, index))
        .skip(1);
    // restic may prefer the twin that it has cut.
    let kept = catalogue.backups.iter().filter(|backup| !ids.contains(&backup.id));
    let ids = &ids - &kept.filter_map(|backup| backup.snapshot.original).collect();
    Ok(older.filter(|backup| backup.pin().is_none() && ids.contains(&backup.id)).collect())
}

/// Why the newest backups of the disk at this path may have damaged data.
fn reason_to_keep(path: &str) -> Option<anyhow::Error> {
    let why = examine(decode(path).as_ref()).err()?;
    if scrub::is_damage(&why) {
        return Some(why);
    }
    // No daemon tells other users, who can only list what would be removed.
    rustix::process::geteuid().is_root().then(|| why.context(format!("cannot examine {path}")))
}

/// Succeeds if a disk has no known damage, is gone, or is on no volume that this machine writes.
fn examine(path: &Path) -> Result<()> {
    let real = match lunfs_paths::series::real(path) {
        Err(why) if lunfs_paths::pool::is_missing(&why) => return Ok(()),
        Err(why) if is_unreachable(&why) && lacks_only_mounts(path)? => return Ok(()),
        real => real?,
    };
    let is_writable = resolve::on_volume(&real)?.is_some_and(|found| !found.mount.is_read_only());
    if !is_writable || if_found(real.metadata())?.is_none() {
        return Ok(());
    }
    let disk = Disk::find(&real)?;
    examine_snapshots(disk.history(), || disk.check_data(Operation::ReadSnapshot, None))
}

fn examine_snapshots(
    history: Result<History>,
    ensure_sound: impl FnOnce() -> Result<()>,
) -> Result<()> {
    paths::if_disk(history)?.map_or(Ok(()), |_| ensure_sound())
}

fn is_unreachable(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Unresolved::Unreachable(_)))
}

/// Whether members of a path's pool are not mounted on this machine, and all others answer.
fn lacks_only_mounts(path: &Path) -> Result<bool> {
    let members = match lunfs_paths::pool::of(path) {
        // This machine does not know the pool.
        Err(why) if is_unreachable(&why) => return Ok(true),
        pool => pool?.map(|pool| pool.members).unwrap_or_default(),
    };
    let down = Vec::from_iter(members.iter().filter(|member| member.reached.is_err()));
    for member in &down {
        if resolve::is_mount_point(&member.point)? {
            return Ok(false);
        }
    }
    Ok(!down.is_empty())
}

fn list(settings: &Settings, all: &[Backup], verb: &str) {
    for Backup { id, name, time, .. } in all.iter().filter(|_| !settings.options.json) {
        outln!("{name}: backup {} of {time:.0} {verb} removed", id.short());
    }
}

/// An ID must not stand for its name: its user would want the opposite.
fn named<'a>(catalogue: &'a Catalogue, key: &str) -> Result<Vec<&'a Backup>> {
    let below = catalogue.below(key);
    if !below.is_empty() {
        return Ok(below);
    }
    let is_name = !catalogue.of(&catalogue.name(key), None).is_empty();
    require!(
        is_name,
        NotFound,
        "no backup has the name {key}; `restic forget ID` removes a single one"
    );
    Ok(vec![catalogue.find(key)?])
}

/// Panics if a pin would be removed, or the last regular backup of a name.
fn assert_removable(catalogue: &Catalogue, all: &[Backup]) {
    let ids = BTreeSet::from_iter(all.iter().map(|backup| backup.id));
    let kept = catalogue.backups.iter().filter(|kept| kept.is_regular() && !ids.contains(&kept.id));
    let kept = Vec::from_iter(kept);
    for backup in all {
        assert!(backup.pin().is_none(), "{} is a pin", backup.id);
        let is_sibling = |kept: &&Backup| {
            kept.name == backup.name || kept.series.is_some() && kept.series == backup.series
        };
        assert!(kept.iter().any(is_sibling), "no backup of {} would stay", backup.name);
    }
}

fn remove(
    settings: &Settings,
    repository: &Repository,
    catalogue: &Catalogue,
    all: &[Backup],
) -> Result<()> {
    assert_removable(catalogue, all);
    let ids = Vec::from_iter(all.iter().map(|backup| backup.id.to_string()));
    require!(
        rustix::process::geteuid().is_root(),
        Denied,
        "only root can see which backups disks need"
    );
    require!(
        watch::one(settings, repository, false),
        Failed,
        "not all archived disks are known to be safe"
    );
    // With a new index: the watch may just have found damage.
    let packs = settings.locked(repository, |_| damage::packs(repository))?;
    require!(packs.is_empty(), Failed, "{}", damage::advice(&packs));
    ids.chunks(IDS_MAX).try_for_each(|ids| restic(settings, &["forget"], ids).map(drop))?;
    // Some versions exit with 0 when a server refuses.
    let left = Catalogue::load(repository)?.backups;
    let is_refused = left.iter().any(|backup| ids.contains(&backup.id.to_string()));
    require!(!is_refused, Denied, "the server refuses to delete");
    list(settings, all, "is");
    damage::clear_removed(all);
    // The wait for the lock may have been long, and another `forget` may have had it.
    require!(
        watch::one(settings, repository, false),
        Failed,
        "not all archived disks are known to be safe"
    );
    restic(settings, &["prune"], &[])
        .map(drop)
        .context("`lunfs backup verify --all` names any damaged backup")
}

/// Applies the policy to the series whose last backups `select` returns.
fn apply(
    settings: &Settings,
    select: impl Fn(&Catalogue) -> Result<Vec<&Backup>>,
    is_dry: bool,
) -> Result<Vec<Backup>> {
    let repository = &settings.open()?;
    let catalogue = &Catalogue::load(repository)?;
    require!(catalogue.unread == 0, Failed, "a snapshot cannot be read");
    let index = settings.reading(repository, is_dry, |_| damage::index(repository))?;
    let mut all = Vec::new();
    for last in select(catalogue)? {
        all.extend(expired(settings, catalogue, &index, last)?.into_iter().cloned());
    }
    drop(index);
    all.sort_by_key(|backup| (backup.time, backup.id));
    all.dedup_by_key(|backup| backup.id);
    if is_dry {
        list(settings, &all, "would be");
    } else {
        let has_failed =
            monitor::findings()?.iter().any(|finding| finding.code == Code::RetentionFailed);
        if has_failed || !all.is_empty() {
            remove(settings, repository, catalogue, &all)?;
        }
        monitor::report(|finding| finding.code == Code::RetentionFailed, []);
    }
    Ok(all)
}

/// Applies the policy, if there is one, to the series of new backups. A failure shows in `status`.
pub fn after(settings: &Settings, new: &[Id]) -> Result<()> {
    let Variables(variables) = settings.variables()?;
    if !variables.contains_key(KEEP) {
        monitor::report(|finding| finding.code == Code::RetentionFailed, []);
        return Ok(());
    }
    background::ensure_not_cancelled()?;
    let applied = apply(
        settings,
        |all| Ok(all.backups.iter().filter(|backup| new.contains(&backup.id)).collect()),
        false,
    );
    applied.map(drop).context("old backups still take space").inspect_err(|why| {
        let advice = "mend that, and run `lunfs backup prune`";
        monitor::report(
            |_| false,
            [monitor::finding(Code::RetentionFailed, "", format!("{why:#}"), advice)],
        );
    })
}

/// Applies the policy.
pub fn run(settings: &Settings, Prune { names, dry_run }: &Prune) -> Result<()> {
    let all = apply(
        settings,
        |all| {
            if names.is_empty() {
                Ok(all.lasts())
            } else {
                Ok(names.iter().map(|name| named(all, name)).collect::<Result<Vec<_>>>()?.concat())
            }
        },
        *dry_run,
    )?;
    let pruned = Pruned { backups: all.iter().map(Backup::named).collect() };
    settings.print(&pruned, if all.is_empty() { "all backups stay" } else { "" });
    Ok(())
}

#[cfg(test)]
mod tests {
    use lunfs_api::{ErrorKind, Failure};
    use lunfs_sys::HostError;

    use super::{encoded, examine_snapshots, policy};

    /// A timeout passed for "not damaged", so the last backups with the right data could go.
    #[test]
    fn a_disk_whose_history_cannot_be_read_keeps_its_backups() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, ""));
        let may_prune = |error: HostError| examine_snapshots(Err(error.into()), || Ok(())).is_ok();
        assert!(!may_prune(HostError::timeout("no response")));
        assert!(!may_prune(reply(ErrorKind::Io)));
        assert!(may_prune(reply(ErrorKind::NotADisk)));
        assert!(may_prune(reply(ErrorKind::NotFound)));
    }

    #[test]
    fn a_login_keeps_its_escapes_and_gets_the_missing_ones() {
        assert_eq!(encoded(b"u:a/b%40%"), "u:a%2fb%40%25");
    }

    #[test]
    fn a_policy_has_only_options_that_keep() {
        assert_eq!(
            policy("--keep-last 2 --keep-tag=a").unwrap(),
            ["--keep-last=2", "--keep-tag=a"]
        );
        for text in [
            "",
            "--keep-tag a",
            "--keep-last 0",
            "--keep-daily -1",
            "--keep-last 1 latest",
            "--keep-last 1 --dry-run=false",
        ] {
            assert_eq!(policy(text), None, "{text}");
        }
    }
}

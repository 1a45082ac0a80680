//! `lunfs libvirt-hook` and `lunfs libvirt-xml`: the exports for the domains of libvirt.
//!
//! Invariants of the hook:
//! - It fails only before a domain starts. A failure on `reconnect` would kill the domain.
//! - libvirt takes its stdout for the domain's new XML. Only `migrate` prints one.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_cli::vm::Attachment;
use lunfs_client::terminal::out::errln;
use lunfs_ha::domains::{self, Call, REVERT};
use lunfs_ha::vm_records;
use lunfs_operations::sites;
use lunfs_vm::attach::socket::Start;
use lunfs_vm::libvirt::{Domain, exports, incoming, revert, users};
use lunfs_vm::records::hook::Subject;

use super::guard::launch;

/// The arguments that libvirt gives to a hook.
#[derive(Args)]
pub struct Hook {
    /// Name of the domain, whose XML is on stdin
    domain: OsString,
    /// prepare, migrate and restore start exports, and release ends them. started and release
    /// change the record of its VM. Others do nothing
    operation: String,
    /// The fourth is the reason of a release
    more: Vec<OsString>,
}

/// Command-line arguments of `libvirt-xml`.
#[derive(Args)]
pub struct Xml {
    /// The attachment of the disks. One that would lose something keeps its file export [default:
    /// disks on the mount get file exports, and others stay as they are]
    #[arg(long, value_enum, value_name = "KIND", conflicts_with = "undo")]
    attachment: Option<Attachment>,
    /// Also start the exports, for `virsh attach-device` and `virsh blockcopy --xml`
    #[arg(long)]
    start: bool,
    /// With --start: the user of the domain's QEMU, if that is not the one in libvirt's settings
    #[arg(long, value_name = "USER", requires = "start")]
    owner: Option<String>,
    /// Switch back to the files on the mount
    #[arg(long, conflicts_with = "start")]
    undo: bool,
}

/// Starts or ends the exports of the domain on stdin, and its lock if it is under HA.
pub fn hook(options: &Hook) -> Result<ExitCode> {
    let (name, operation) = (&*options.domain.to_string_lossy(), options.operation.as_str());
    let reason = options.more.get(1).and_then(|reason| reason.to_str()).unwrap_or("-");
    let call = Call { name, operation, reason, xml: "", is_incoming: false };
    match operation {
        "prepare" => {
            let xml = &read_xml()?;
            prepare(&Call { xml, is_incoming: incoming::take(name, xml)?, ..call })?;
        }
        "migrate" | "restore" => prepare_incoming(&Call { xml: &read_xml()?, ..call })?,
        "started" => {
            let noted = read_xml()
                .and_then(|xml| Subject::of(&xml)?.as_ref().map_or(Ok(()), Subject::started));
            noted.unwrap_or_else(|why| errln!("{why:#}"));
        }
        // The lock must be released even without the XML.
        "release" => {
            release(&Call { xml: &read_xml().unwrap_or_default(), ..call });
        }
        _ => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Takes the lock of a domain that is about to start, if it is under HA, and starts its exports.
fn prepare(call: &Call<'_>) -> Result<()> {
    let subject = Subject::of(call.xml)?;
    let starting = if call.is_incoming { None } else { subject.as_ref() };
    if let Some(Subject { registry, domain, .. }) = starting {
        sites::admit(registry, &domain.uuid)?;
    }
    if let Some(Subject { registry, domain, .. }) = &subject
        && domains::marked_point(call.name)?.is_none()
    {
        vm_records::mark(registry, &domain.uuid)?;
    }
    // The lock and the record come first, so that a refused domain touches no disk.
    let is_workload = domains::hook(call, launch)?;
    let mut disks = None;
    match &subject {
        Some(subject) if call.is_incoming => subject.expect_arrival(),
        Some(subject) => {
            disks = subject.admit(is_workload).or_else(|why| {
                // That is the cause of an outdated definition, and has another cure.
                exports::ensure_no_rollback(call.xml).and(Err(why))
            })?;
        }
        None => {}
    }
    start_exports(call, call.is_incoming)?;
    if !call.is_incoming {
        exports::ensure_no_rollback(call.xml)?;
    }
    if let Some(subject) = starting {
        subject.ensure_still_admitted(disks.as_ref())?;
    }
    revert::before_start(call.name, call.xml)
}

/// Starts the exports of a domain that arrives by a migration, or from a saved state.
fn prepare_incoming(call: &Call<'_>) -> Result<()> {
    let is_migration = call.operation == "migrate";
    let subject = Subject::of(call.xml);
    let is_recorded = matches!(subject, Ok(Some(_)));
    match subject {
        Ok(Some(subject)) if !is_migration => {
            subject.expect_restore().unwrap_or_else(|why| errln!("{why:#}"));
        }
        Ok(Some(_)) => lunfs_vm::records::wait_until_released(call.xml)?,
        // `prepare` fails too.
        Ok(None) | Err(_) => {}
    }
    match start_exports(call, is_migration) {
        // After a failure of `restore`, libvirt 11.3 deletes the saved memory and reports success.
        // It keeps that if `prepare` fails, which follows.
        Err(error) if !is_migration => errln!("{error:#}"),
        started => started?,
    }
    domains::hook(call, launch)?;
    // libvirt calls a domain tainted whose XML a hook has changed, so others stay as they are.
    let is_ours = || {
        anyhow::Ok(
            is_recorded
                || exports::has_any(call.xml)?
                || domains::marked_point(call.name)?.is_some(),
        )
    };
    if is_migration && is_ours()? {
        print_xml(&incoming::mark(call.name, call.xml)?)?;
    }
    Ok(())
}

fn start_exports(call: &Call<'_>, is_incoming: bool) -> Result<()> {
    let pid_file = Domain { name: call.name.into(), ..Domain::default() }.pid_file();
    exports::start(call.xml, Start { user: None, is_incoming, pid_file: Some(&pid_file) })
}

/// Ends the exports and the lock of a domain that has ended. Failures are only printed.
fn release(call: &Call<'_>) {
    // A revert needs the exports, which otherwise end once they are unused.
    let ended =
        if call.reason == REVERT { revert::after_end(call.name) } else { exports::end(call.xml) };
    let lock = domains::hook(call, launch).map(drop);
    // Last: no other machine waits for this.
    let noted = Subject::of(call.xml)
        .and_then(|subject| subject.map_or(Ok(()), |subject| subject.ended(call.reason)));
    [ended, lock, noted].into_iter().filter_map(Result::err).for_each(|error| errln!("{error:#}"));
}

/// Copies the XML of a domain or a disk from stdin to stdout, with its disks switched.
pub fn xml(options: &Xml) -> Result<ExitCode> {
    let old = read_xml()?;
    let mut new = match options.undo {
        true => exports::with_mount(&old)?,
        false => exports::with_exports(&old)?,
    };
    if let Some(attachment) = options.attachment {
        new = exports::with_attachment(&new, attachment.into())?;
    }
    if options.start {
        let user = options.owner.as_deref().map(users::id_of).transpose()?;
        exports::start(&new, Start { user, ..Start::default() })?;
    } else if new == old {
        errln!("no disk was switched; `lunfs libvirt-xml --help` says which ones are");
    }
    print_xml(&new)?;
    Ok(ExitCode::SUCCESS)
}

fn print_xml(xml: &str) -> Result<()> {
    let mut stdout = io::stdout();
    let written = stdout.write_all(xml.as_bytes()).and_then(|()| stdout.flush());
    written.context("cannot write the output")
}

fn read_xml() -> Result<String> {
    io::read_to_string(io::stdin()).context("cannot read the XML on stdin")
}

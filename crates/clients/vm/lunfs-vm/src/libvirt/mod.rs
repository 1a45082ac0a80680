//! libvirt, with its driver for QEMU.
//!
//! | module | purpose |
//! |---|---|
//! | `xml` | reads the XML. No I/O |
//! | `switch`, `vhost`, [`copy`] | switch it to file exports; to sockets; to restored files |
//! | `snapshot_guard` | keeps libvirt from snapshots that lack the disks on sockets |
//! | `sectors` | gives the guests of an anchored disk the sectors of its volume |
//! | `standby` | switches it to what another site, or a clone, has |
//! | `domain`, [`pools`] | the files and the commands of a domain; of a storage pool |
//! | `files`, [`users`] | the files of a domain; the users of its programs |
//! | [`incoming`] | tells the destination of a migration from a start |
//! | [`exports`], [`revert`] | what the hook does for them; also for a revert to a snapshot |
//! | [`state`] | puts UEFI variables and the state of a TPM on a volume |
//! | `settings`, `setup` | reads `qemu.conf`; what a machine needs for a volume |
//! | [`autostart`] | starts the domains that have lacked a volume at boot |

pub mod autostart;
pub mod copy;
mod domain;
pub mod exports;
mod files;
pub mod incoming;
pub mod pools;
pub mod revert;
mod sectors;
pub(crate) mod setup;
mod snapshot_guard;
mod standby;
pub mod state;
mod switch;
pub mod users;
mod vhost;
mod xml;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_rules::advice;
use lunfs_rules::quoted;

use self::domain::virsh;
pub use self::domain::{Domain, RUNNING, define, defined, has_daemon, ping, running, started};
pub use self::files::{DirectFiles, direct_files};
pub use self::standby::ClonedDomain;
pub use self::xml::{TPM_STATES, TpmState, Xml};
use crate::manager::{Claim, Hypervisor, NewVm, Outcome, Pause, Preferred};
use crate::vm::{Attachment, File, Role, Vm};

/// virsh tells its errors apart only by their text. This one passes on that of a guest's agent.
const AGENT_ERROR: &str = "unable to execute QEMU agent command";
/// After these, no command has reached the guest.
const NOT_SENT: [&str; 3] = ["state change lock", "agent is not connected", "is not running"];

/// This machine's libvirt.
pub struct Libvirt;

/// Whether libvirt has run since the boot.
pub fn has_run() -> bool {
    Path::new(RUNNING).exists()
}

/// Adds a domain, or replaces it, with exports for its files and with its state on a volume. It
/// also starts with its state where that was, so a failure of the second part is only printed.
pub fn adopt(name: &str, definition: &str, attachment: Option<Preferred>) -> Result<()> {
    define(&exports::for_new_domain(definition, attachment)?)?;
    if let Err(why) = state::complete(&Domain::named(name)) {
        errln!(
            "{name}: its UEFI variables or its TPM are not exported from a volume: {why:#}. {add} \
             tries again",
            add = advice!("lunfs vm add {}", name)
        );
    }
    Ok(())
}

/// The command that adds the domain in a file, with exports for its files, for people.
pub fn define_with_exports_command(path: &str) -> String {
    format!("lunfs libvirt-xml <{} | virsh define /dev/stdin", quoted(path))
}

/// A stopped domain with this definition, which this machine's libvirt need not have.
pub fn describe_stored(definition: &str) -> Result<Vm> {
    let xml = Xml::parse(definition)?;
    Ok(Vm {
        name: xml.name().unwrap_or_default().into(),
        uuid: Some(xml.uuid()),
        definition: definition.into(),
        files: files_with_paths(&xml),
        is_absent: true,
        ..Vm::default()
    })
}

/// Only libvirt knows the path of a volume in a pool that is no directory of this machine.
fn files_with_paths(xml: &Xml<'_>) -> Vec<File> {
    let mut files = xml.files();
    for file in files.iter_mut().filter(|file| file.attachment == Attachment::Undefined) {
        let Some((pool, volume)) = &file.stored_as else { continue };
        file.attachment = match pools::path_of(pool, volume) {
            Ok(path) => files::by_path(&path),
            Err(why) => Attachment::Unknown(format!("{why:#}")),
        };
    }
    files
}

fn says(error: &anyhow::Error, texts: &[&str]) -> bool {
    let message = format!("{error:#}");
    texts.iter().any(|text| message.contains(text))
}

/// Describes the job that could take a guest away, or end its pause.
fn job_of(domain: &Domain) -> Result<Option<String>> {
    let Some(status) = domain.status()? else { return Ok(None) };
    match Xml::parse(&status)?.job() {
        None | Some("backup") => Ok(None),
        Some(job) => Ok(Some(format!("libvirt has the job `{job}` for it"))),
    }
}

fn is_shut_off(name: &str) -> Result<bool> {
    Ok(Domain::named(name).run("domstate", &[], "")?.trim() == "shut off")
}

fn is_saved(name: &str) -> Result<bool> {
    let info = Domain::named(name).run("dominfo", &[], "")?;
    Ok(info.lines().any(|line| line.split_whitespace().eq(["Managed", "save:", "yes"])))
}

impl Hypervisor for Libvirt {
    fn list(&self, only_running: bool) -> Result<Vec<String>> {
        let mut words = vec!["list", "--name"];
        words.extend((!only_running).then_some("--all"));
        Ok(virsh(&words, "")?.lines().filter(|name| !name.is_empty()).map(Into::into).collect())
    }

    fn describe(&self, name: &str) -> Result<Vm> {
        let domain = Domain::named(name);
        let live = domain.dump_xml(&[])?;
        let live = Xml::parse(&live)?;
        let definition = domain.portable_definition()?;
        let files = files_with_paths(&live);
        let mut pending = files_with_paths(&Xml::parse(&definition)?);
        pending.retain(|new| new.role != Role::Medium && !new.role.is_state());
        pending.retain(|new| files.iter().all(|old| old.key != new.key));
        Ok(Vm {
            name: name.into(),
            uuid: Some(live.uuid()).filter(|uuid| !uuid.is_empty()),
            definition,
            has_agent: live.has_agent(),
            files,
            pending,
            ..Vm::default()
        })
    }

    fn uuid_of(&self, name: &str) -> Result<Option<String>> {
        let xml = Domain::named(name).dump_xml(&[])?;
        Ok(Some(Xml::parse(&xml)?.uuid()).filter(|uuid| !uuid.is_empty()))
    }

    fn is_running(&self, name: &str) -> Result<bool> {
        Ok(Domain::named(name).run("domstate", &[], "")?.trim() == "running")
    }

    fn pause(&self, name: &str, pause: Pause) -> Result<Outcome> {
        let domain = Domain::named(name);
        let verb = match pause {
            // The hook of a later migration waits for the VM's lock.
            Pause::Tasks => return Ok(job_of(&domain)?.map_or(Outcome::Done, Outcome::Refused)),
            Pause::Freeze => "domfsfreeze",
            Pause::Suspend => "suspend",
        };
        match domain.run(verb, &[], "") {
            Ok(_) => Ok(Outcome::Done),
            Err(why) if says(&why, &[AGENT_ERROR]) || says(&why, &NOT_SENT) => {
                Ok(Outcome::Refused(format!("{why:#}")))
            }
            Err(why) => Err(why),
        }
    }

    fn resume(&self, name: &str, pause: Pause) -> Result<Outcome> {
        let domain = Domain::named(name);
        match pause {
            Pause::Tasks => Ok(Outcome::Done),
            Pause::Suspend => domain.run("resume", &[], "").map(|_| Outcome::Done),
            Pause::Freeze => match domain.run("domfsthaw", &[], "") {
                Ok(said) if said.starts_with("Thawed 0 ") => Ok(Outcome::Lapsed),
                Ok(_) => Ok(Outcome::Done),
                Err(why) if says(&why, &[AGENT_ERROR]) => Ok(Outcome::Lapsed),
                Err(why) => Err(why),
            },
        }
    }

    fn resume_command(&self, name: &str, pause: Pause) -> String {
        let verb = if pause == Pause::Freeze { "domfsthaw" } else { "resume" };
        format!("virsh {verb} {}", quoted(name))
    }

    fn is_held(&self, name: &str, pause: Pause) -> Result<bool> {
        if pause == Pause::Tasks {
            return Ok(false);
        }
        let state = match Domain::named(name).run("domstate", &["--reason"], "") {
            Err(_) if self.claim_on(name)? == Claim::Free => return Ok(false),
            state => state?,
        };
        match pause {
            _ if state.starts_with("shut off") => {
                Ok(state.contains("migrated") || state.contains("saved"))
            }
            Pause::Suspend | Pause::Tasks => Ok(!state.starts_with("running")),
            // A frozen agent refuses this. Asking it for its state would taint the domain.
            Pause::Freeze => Ok(!Domain::named(name).run("domtime", &[], "")?.contains("Time:")),
        }
    }

    fn claim_on(&self, name: &str) -> Result<Claim> {
        let is_taken = self.list(false)?.iter().any(|other| other == name);
        Ok(if is_taken { Claim::Taken } else { Claim::Free })
    }

    /// libvirt cannot keep a name. But no file belongs to a domain because of its name.
    fn reserve(&self, new: &NewVm) -> Result<()> {
        let name = &new.name;
        require!(
            self.claim_on(name)? == Claim::Free,
            Exists,
            "libvirt has a domain {name} already"
        );
        let Some(other) = Domain::with_uuid(&Xml::parse(&new.definition)?.uuid())? else {
            return Ok(());
        };
        refuse!(Exists, "libvirt's domain {} has its UUID", other.name)
    }

    fn define(&self, new: &NewVm) -> Result<()> {
        self.reserve(new)?;
        adopt(&new.name, &new.definition, new.attachment)
    }

    fn ensure_installable(&self, name: &str, uuid: Option<&str>) -> Result<()> {
        if self.claim_on(name)? == Claim::Free {
            let Some(other) = Domain::with_uuid(uuid.unwrap_or_default())? else { return Ok(()) };
            require!(!other.is_running(), Busy, "it runs here as {}; nothing was done", other.name);
            return Ok(());
        }
        require!(
            self.uuid_of(name)?.as_deref() == uuid,
            Exists,
            "libvirt has another domain {name}; nothing was done: use another machine"
        );
        require!(is_shut_off(name)?, Busy, "the domain {name} runs here; nothing was done");
        Ok(())
    }

    fn install(&self, name: &str, definition: &str) -> Result<()> {
        if self.claim_on(name)? == Claim::Taken && is_saved(name)? {
            // First: after a crash in between, the old memory would meet the new disks.
            Domain::named(name).run("managedsave-remove", &[], "")?;
        }
        define(definition)
    }

    fn is_off(&self, name: &str) -> Result<bool> {
        let is_off = is_shut_off(name)?;
        require!(
            !is_off || !is_saved(name)?,
            Busy,
            "libvirt has saved its memory: start it first, or run `virsh managedsave-remove`"
        );
        Ok(is_off)
    }

    fn start(&self, name: &str) -> Result<()> {
        Domain::named(name).boot()
    }

    fn shut_down(&self, name: &str, _: Duration) -> Result<()> {
        Domain::named(name).shut_down()
    }

    fn start_command(&self, name: &str) -> String {
        format!("virsh start {}", quoted(name))
    }

    fn backup_advice(&self, _: &Vm, _: &File) -> String {
        "snapshot='no' leaves it out".into()
    }
}

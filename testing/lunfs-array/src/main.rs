//! The command line of the test array: serves an image over iSCSI, or sends a control request.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use lunfs_array::control::{Client, Server};
use lunfs_array::{Config, Persistence, Portal, Target, TargetConfig, Unit};
use serde_json::{Value, json};

const USAGE: &str = r#"usage: lunfs-array serve IMAGE [OPTION]...
       lunfs-array control SOCKET REQUEST

serve: serves IMAGE as LUN 0 on 127.0.0.1 until it is killed. When it is ready, it prints one line:
{"ports":[PORT,...],"target":"NAME"}. Reservations with APTPL are kept in IMAGE.reservations.

  --size BYTES[K|M|G]          creates IMAGE if it does not exist
  --portal PORT[=HOST[:PORT]]  adds a portal, with the address that discovery reports for it;
                               port 0 chooses a free one (default: one such portal)
  --advertise HOST             the address that discovery reports for the other portals
  --name NAME                  the iSCSI name (iqn.2026-01.test.lunfs:array)
  --control SOCKET             listens for control requests
  --log FILE                   appends a line of JSON for every command
  --block-size 512|4096        (512)
  --write-cache                keeps writes in a volatile cache
  --compare-and-write BLOCKS   the maximum length; 0 removes the command (1)
  --no-fua                     refuses DPO and FUA
  --no-reservations            removes PERSISTENT RESERVE IN and OUT
  --persistence kept|unsupported|forgotten
                               what a power loss does to reservations with APTPL (kept)
  --no-task-aborted-status     does not answer commands that another initiator aborts
  --attention-before-conflict  reports every unit attention before a conflict, as LIO does
  --abort-limit MS             PREEMPT AND ABORT fails if a write stays in the store for longer
  --admission nexus|initiator|initiator_and_portal
                               whose writes a registration admits; the last two are LIO's, with
                               one portal group and with one for each portal (nexus)
  --alua                       two controllers: 1 has the odd portals, 2 the even ones
  --gateways active|standby    the controllers share the store, but no key and no reservation; the
                               second starts in this state (standby needs --alua)
  --late-preempt MS            the other controller learns of a preemption this much later
  --scst-deadlock MS           PERSISTENT RESERVE IN takes this long and parks READs; a COMPARE AND
                               WRITE that overlaps a parked READ hangs its blocks until power_loss
  --thin-pool BYTES[K|M|G]     a thin LUN with UNMAP, in a pool of this size
  --registrations COUNT        the size of the table of registrations (1024)
  --lie NAME                   does not behave as it says; may be repeated. NAME is one of
      compare_and_write_missing  compare_and_write_blind  compare_and_write_races
      compare_and_write_races_after_refusal  preempt_keeps_key  preempt_does_not_abort
      unregistered_writes  unregistered_unmap  persistence_inactive  fua_rejected
      unmap_keeps_data  limits_not_kept
  --vendor TEXT                (LUNFS)
  --product TEXT               (TEST ARRAY)
  --naa DIGITS                 the start of the NAA designator (6)
  --serial NUMBER              makes the serial number and the NAA designator (1)

control: sends one request and prints the response. Examples of REQUEST:

  state  sessions  clear_faults  release_held  power_loss  forget_reservations  split_into_gateways
  {"log_since":0}  {"cut":{"portal":1}}  {"restore":{}}  {"disconnect":{"initiator":"NAME"}}
  {"failover":{"to":2,"milliseconds":10000,"initiators":{"NAME":45000},"silent":true}}
  end_failover  {"set_access":{"controller":2,"state":"standby"}}  sync_controllers
  {"set_pool_free":0}  {"limit_registrations":2}  {"unmap_lun":{"portal":1}}  {"map_lun":{}}
  {"inject":{"fault":"lose_answer","operations":["compare_and_write"],"probability":0.05}}
  {"inject":{"fault":"hold_in_store","operations":["write"],"count":1}}
  {"inject":{"fault":{"delay":{"milliseconds":500}},"paths":{"portal":2},"count":1}}"#;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Default)]
struct Options {
    unit: Config,
    size: Option<u64>,
    name: Option<String>,
    portals: Vec<Portal>,
    advertise: Option<String>,
    control: Option<PathBuf>,
}

fn main() -> ExitCode {
    exit_on_panic();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [.., "--help" | "-h"] => {
            println!("{USAGE}");
            Ok(())
        }
        ["serve", image, ref options @ ..] => {
            parse(options).and_then(|options| serve(Path::new(image), options))
        }
        ["control", socket, request] => control(socket, request),
        _ => Err(USAGE.into()),
    };
    result.map_or_else(
        |error| {
            eprintln!("lunfs-array: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// An array that lost one thread would look like an injected fault to its initiators.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
}

fn serve(image: &Path, options: Options) -> Result<()> {
    // First, so that a second start with the same socket fails before it touches the image.
    let control = options.control.map(|path| Server::bind(&path).map_err(at(&path))).transpose()?;
    let unit = match options.size {
        Some(size) if !image.exists() => Unit::create(image, size, options.unit),
        _ => Unit::open(image, options.unit),
    };
    let name = options.name.unwrap_or_else(|| TargetConfig::NAME.into());
    let config = TargetConfig { name, portals: options.portals };
    let target = Arc::new(Target::start(unit.map_err(at(image))?, config)?);
    println!("{}", json!({ "target": target.name(), "ports": target.ports() }));
    match control {
        Some(control) => Ok(control.serve(&target)?),
        None => loop {
            std::thread::park();
        },
    }
}

fn control(socket: &str, request: &str) -> Result<()> {
    let request = match request.starts_with('{') {
        true => serde_json::from_str(request)?,
        false => serde_json::from_value(json!(request))?,
    };
    let response: Value = Client::new(socket).call(&request).map_err(at(Path::new(socket)))?;
    println!("{response}");
    Ok(())
}

fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

fn parse(arguments: &[&str]) -> Result<Options> {
    let mut options = Options::default();
    let mut arguments = arguments.iter().copied();
    while let Some(flag) = arguments.next() {
        options.set(flag, &mut arguments).map_err(|error| format!("{flag}: {error}"))?;
    }
    if options.portals.is_empty() {
        options.portals.push(Portal::default());
    }
    for portal in options.portals.iter_mut().filter(|portal| portal.advertise.is_none()) {
        portal.advertise.clone_from(&options.advertise);
    }
    Ok(options)
}

impl Options {
    fn set<'a>(&mut self, flag: &str, rest: &mut impl Iterator<Item = &'a str>) -> Result<()> {
        let mut value = || rest.next().ok_or("needs a value");
        match flag {
            "--size" => self.size = Some(size(value()?)?),
            "--portal" => self.portals.push(portal(value()?)?),
            "--advertise" => self.advertise = Some(value()?.into()),
            "--name" => self.name = Some(value()?.into()),
            "--control" => self.control = Some(value()?.into()),
            "--log" => self.unit.log_file = Some(value()?.into()),
            "--block-size" => self.unit.block_size = value()?.parse()?,
            "--write-cache" => self.unit.write_cache = true,
            "--compare-and-write" => self.unit.compare_and_write_blocks = value()?.parse()?,
            "--no-fua" => self.unit.fua = false,
            "--no-reservations" => self.unit.reservations = false,
            "--persistence" => self.unit.persistence = persistence(value()?)?,
            "--no-task-aborted-status" => self.unit.task_aborted_status = false,
            "--attention-before-conflict" => self.unit.attention_before_conflict = true,
            "--abort-limit" => self.unit.abort_limit = Some(milliseconds(value()?)?),
            "--admission" => self.unit.admission = serde_json::from_value(json!(value()?))?,
            "--vendor" => self.unit.vendor = value()?.into(),
            "--product" => self.unit.product = value()?.into(),
            "--naa" => self.unit.naa_prefix = value()?.into(),
            "--alua" => self.unit.alua = true,
            "--gateways" => self.unit.gateways = serde_json::from_value(json!(value()?))?,
            "--late-preempt" => self.unit.late_preempt = Some(milliseconds(value()?)?),
            "--scst-deadlock" => self.unit.scst_deadlock = Some(milliseconds(value()?)?),
            "--thin-pool" => self.unit.thin_pool = Some(size(value()?)?),
            "--registrations" => self.unit.registrations_max = value()?.parse()?,
            "--lie" => self.unit.lies.push(serde_json::from_value(json!(value()?))?),
            "--serial" => self.unit.serial = value()?.parse()?,
            _ => return Err("unknown option; see --help".into()),
        }
        Ok(())
    }
}

fn size(text: &str) -> Result<u64> {
    let (digits, shift) = [('K', 10), ('M', 20), ('G', 30)]
        .into_iter()
        .find_map(|(suffix, shift)| Some((text.strip_suffix(suffix)?, shift)))
        .unwrap_or((text, 0));
    Ok(u64::from_str(digits)?.checked_mul(1 << shift).ok_or("too large")?)
}

fn milliseconds(text: &str) -> Result<Duration> {
    Ok(Duration::from_millis(text.parse()?))
}

fn portal(text: &str) -> Result<Portal> {
    let (port, advertise) = match text.split_once('=') {
        Some((port, address)) => (port, Some(address.into())),
        None => (text, None),
    };
    Ok(Portal { port: port.parse()?, advertise })
}

fn persistence(text: &str) -> Result<Persistence> {
    match text {
        "kept" => Ok(Persistence::Kept),
        "unsupported" => Ok(Persistence::Unsupported),
        "forgotten" => Ok(Persistence::Forgotten),
        _ => Err("must be kept, unsupported or forgotten".into()),
    }
}

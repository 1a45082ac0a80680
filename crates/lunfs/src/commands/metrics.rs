//! `lunfs metrics`: prints or serves the metrics of this machine's mounts. It is a process of its
//! own, so that it can report a dead or hung daemon.

mod diagnosed;
mod family;
mod mount;
mod series;
mod text;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use lunfs_api::record;
use lunfs_client::failure::CouldNotRun;
use lunfs_client::monitor;
use lunfs_client::terminal::out::{self, outln};
use lunfs_paths::resolve;
use lunfs_sys::locked;

use self::family::{Family, Sample};
use self::text::Format;
use crate::commands::status;
use crate::http::{self, Address, Listener, Request, Response, StatusCode};

/// The least time between two queries of the daemons, however many clients ask.
const INTERVAL: Duration = Duration::from_millis(100);

/// How long a diagnosis is served, since it reads the volumes.
const DIAGNOSIS_VALID: Duration = Duration::from_secs(5);
/// How long a daemon may take for it. Prometheus waits for 10 s.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(4);

/// A query of all daemons.
struct Query {
    began: Instant,
    /// The metrics of the last diagnosis, and when that ended.
    diagnosed: Option<(Vec<Family>, Instant)>,
    result: Result<Vec<Family>>,
}

/// Command-line arguments.
#[derive(Args, Clone)]
pub struct Options {
    /// Only these mount points, which are also reported while not mounted [default: all]
    dirs: Vec<PathBuf>,
    /// Serve /metrics on PORT of the loopback address, on IP:PORT, or on a Unix socket
    #[arg(long, value_name = "ADDRESS", value_parser = Address::parse)]
    listen: Option<Address>,
    /// Allow an address that other machines can reach, and requests by host name; there is no
    /// authentication
    #[arg(long, requires = "listen")]
    allow_remote: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// Without --listen: the samples; reference/metrics.md describes the metrics.
        #[key(optional)]
        pub metrics: Option<Vec<Row>>,
        /// With --listen: where it serves, or `unix:` and the path of the socket.
        #[key(optional)]
        pub url: Option<String>,
    }

    /// A sample in the output.
    pub struct Row {
        /// Name of the series, which ends in its unit.
        pub name: String,
        /// An object with the value of each label.
        pub labels: serde_json::Value,
        /// A number, which may have a fraction.
        pub value: serde_json::Value,
    }
}

/// Prints the metrics once, or serves them until the process is ended.
pub fn run(options: &Options) -> Result<ExitCode> {
    if let Some(address) = &options.listen {
        return serve(options, address);
    }
    let families = collect(options, &mut None)?;
    match options.json {
        true => out::json(Output { metrics: Some(samples(&families)), url: None }),
        false => {
            text::lines(&families, Format::Prometheus).iter().for_each(|line| outln!("{line}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn serve(options: &Options, address: &Address) -> Result<ExitCode> {
    if address.is_remote() && !options.allow_remote {
        let why = "other machines could read the metrics at this address; add --allow-remote if \
                   that is intended";
        return Err(CouldNotRun(why.into()).into());
    }
    let (listener, url) = Listener::bind(address)?;
    let url = if let Address::Port(_) = address { url + "/metrics" } else { url };
    match options.json {
        true => out::json(Output { metrics: None, url: Some(url) }),
        false => outln!("serving metrics at {url}"),
    }
    let latest =
        Mutex::new(Query { began: Instant::now(), diagnosed: None, result: Ok(Vec::new()) });
    let options = options.clone();
    listener.serve(move |request| respond(request, &options, &latest))
}

fn respond(request: &Request, options: &Options, latest: &Mutex<Query>) -> Response {
    let is_port = matches!(options.listen, Some(Address::Port(_)));
    if is_port && !options.allow_remote && request.has_dns_name() {
        let why = "ask for localhost or an IP address, or give `lunfs metrics` --allow-remote";
        return http::error(StatusCode::FORBIDDEN, why);
    }
    if request.path() != "/metrics" {
        return http::error(StatusCode::NOT_FOUND, "the metrics are at /metrics");
    }
    let format = Format::accepted_by(request.header("Accept"));
    // Clients are anonymous, and must not use up the connections or the time of a daemon. Those
    // that wait here share the next query, so no result is older than its request.
    let asked = Instant::now();
    let mut latest = locked(latest);
    if latest.began <= asked {
        std::thread::sleep(INTERVAL.saturating_sub(latest.began.elapsed()));
        latest.began = Instant::now();
        latest.result = collect(options, &mut latest.diagnosed);
    }
    match &latest.result {
        Ok(all) => http::ok(format.content_type(), text::lines(all, format).join("\n") + "\n"),
        Err(error) => http::error(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")),
    }
}

/// Asks all daemons at once, so that hung ones do not add up.
fn collect(
    options: &Options,
    diagnosed: &mut Option<(Vec<Family>, Instant)>,
) -> Result<Vec<Family>> {
    let points = resolve::watched_points(&options.dirs);
    let targets = monitor::targets(&points)?;
    diagnosed.take_if(|(_, ended)| ended.elapsed() > DIAGNOSIS_VALID);
    let diagnose =
        || (diagnosed::families(&status::diagnose(&points, DIAGNOSIS_TIMEOUT)), Instant::now());
    let statuses: Option<Vec<_>> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            targets.iter().map(|target| scope.spawn(|| target.status(None))).collect();
        diagnosed.get_or_insert_with(diagnose);
        threads.into_iter().map(|thread| thread.join().ok()).collect()
    });
    let mut statuses = statuses.context("a query has panicked")?;
    if options.listen.is_some() {
        // Clients are anonymous, and must not learn names through a server that runs as root.
        let damage =
            statuses.iter_mut().flatten().flat_map(|status| status.damage.iter_mut().flatten());
        damage.for_each(|damage| damage.path = None);
    }
    let diagnosed = diagnosed.iter().flat_map(|(families, _)| families.clone());
    Ok(series::families(&targets, &statuses).into_iter().chain(diagnosed).collect())
}

/// The lines that show a diagnosis.
#[cfg(test)]
pub fn lines_of(diagnosis: &lunfs_health::Diagnosis) -> Vec<String> {
    text::lines(&diagnosed::families(diagnosis), Format::Prometheus)
}

fn samples(families: &[Family]) -> Vec<Row> {
    let row = |family: &Family, sample: &Sample| Row {
        name: format!("{}{}", family.name, sample.suffix),
        labels: sample.labels.iter().cloned().collect(),
        value: sample.value.into(),
    };
    families
        .iter()
        .flat_map(|family| family.samples.iter().map(|sample| row(family, sample)))
        .collect()
}

//! `lunfs ui`: serves a read-only page about this machine's mounts.
//!
//! The page's files are public and contain no data. It gets the token from the fragment of its URL,
//! which browsers do not send, and presents it in a header: a cookie would reach every other
//! service on the loopback address.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use lunfs_api::record;
use lunfs_api::watch::{Cursor, Status};
use lunfs_client::failure::{CouldNotRun, require};
use lunfs_client::monitor::{self, Failure, Target};
use lunfs_client::terminal::out::{self, outln};
use lunfs_paths::pool::watched::{self, Watched};
use lunfs_paths::resolve;
use lunfs_sys::random_bytes;
use lunfs_sys::text::{encode, hex, printable};
use serde::Serialize;
use serde_json::Value;

use crate::commands::status;
use crate::http::{self, Address, Listener, Request, Response, StatusCode};

/// Path, media type and text of the page's files.
const FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("ui/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("ui/page.css")),
    ("/page.js", SCRIPT, include_str!("ui/page.js")),
    ("/views.js", SCRIPT, include_str!("ui/views.js")),
    ("/safety.js", SCRIPT, include_str!("ui/safety.js")),
    ("/draw.js", SCRIPT, include_str!("ui/draw.js")),
    ("/icon.svg", "image/svg+xml", include_str!("ui/icon.svg")),
];
const SCRIPT: &str = "text/javascript; charset=utf-8";
const TOKEN_MIN: usize = 16;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Only these mount points [default: all]
    dirs: Vec<PathBuf>,
    /// PORT of the loopback address, or a Unix socket
    #[arg(long, value_name = "ADDRESS", value_parser = Address::parse, default_value = "9848")]
    listen: Address,
    /// Keep the token in this file, which is created if needed, and do not print it [default: a
    /// new token for each run]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// Address of the page, or `unix:` and the path of the socket.
        pub url: String,
        /// Admits to the data of the page; null with --token-file.
        pub token: Option<String>,
    }
}

/// The answer to `/state`, which `page.js` reads.
#[derive(Serialize)]
struct State<'t> {
    mounts: Vec<Choice>,
    /// Absent if there is no mount.
    #[serde(flatten)]
    chosen: Option<Chosen<'t>>,
}

/// A mount point that the page offers.
#[derive(Serialize)]
struct Choice {
    key: String,
    point: String,
}

/// The mount point that the page shows.
#[derive(Serialize)]
struct Chosen<'t> {
    /// Its key.
    mount: String,
    source: Option<&'t str>,
    /// The members of its pool.
    pool: Vec<Watched>,
    #[serde(flatten)]
    answer: Answer,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    Status(Box<Status>),
    Failure(Failure),
}

/// Serves the page until the process is ended.
pub fn run(options: &Options) -> Result<ExitCode> {
    if options.listen.is_remote() {
        let why = "the page is not encrypted, so it is served only on the loopback address or a \
                   Unix socket; reach it with `ssh -L`, or through a proxy with TLS";
        return Err(CouldNotRun(why.into()).into());
    }
    let (listener, url) = Listener::bind(&options.listen)?;
    let token = match &options.token_file {
        Some(path) => stored_token(path)
            .with_context(|| format!("cannot use the token file {}", path.display()))?,
        None => new_token(),
    };
    announce(options, url, &token);
    let dirs = options.dirs.clone();
    listener.serve(move |request| respond(request, &token, &dirs))
}

fn announce(options: &Options, url: String, token: &str) {
    let shown = options.token_file.is_none().then_some(token);
    let url = match (&options.listen, shown) {
        (Address::Port(_), Some(token)) => format!("{url}/#{token}"),
        _ => url,
    };
    match (&options.token_file, &options.listen) {
        _ if options.json => out::json(Output { url, token: shown.map(str::to_owned) }),
        (Some(file), _) => outln!("serving the page at {url}; the token is in {}", file.display()),
        (None, Address::Port(_)) => outln!("serving the page at {url}"),
        (None, Address::Socket(_)) => outln!("serving the page at {url}; the token is {token}"),
    }
}

fn new_token() -> String {
    hex(&random_bytes::<16>())
}

fn stored_token(path: &Path) -> Result<String> {
    match File::options().write(true).create_new(true).mode(0o600).open(path) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
        new => new?.write_all((new_token() + "\n").as_bytes())?,
    }
    let token = fs::read_to_string(path)?.trim().to_owned();
    let is_plain = token.chars().all(|c| c.is_ascii_alphanumeric() || "-_+/=".contains(c));
    require!(
        is_plain && token.len() >= TOKEN_MIN,
        Invalid,
        "a token has at least {TOKEN_MIN} letters and digits; remove the file to get a new one"
    );
    require!(
        fs::metadata(path)?.mode() & 0o006 == 0,
        Denied,
        "every user can read or change it; remove the file to get a new token"
    );
    Ok(token)
}

fn respond(request: &Request, token: &str, dirs: &[PathBuf]) -> Response {
    if let Some((_, content_type, text)) = FILES.iter().find(|(path, ..)| *path == request.path()) {
        return http::ok(content_type, *text);
    }
    if !["/state", "/problems"].contains(&request.path()) {
        return http::error(StatusCode::NOT_FOUND, "the page is at /");
    }
    let given = request.header("Authorization").strip_prefix("Bearer ").unwrap_or_default();
    if !is_same_secret(given, token) {
        return http::error(StatusCode::FORBIDDEN, "this needs the token of `lunfs ui`");
    }
    let points = resolve::watched_points(dirs);
    let answer = match request.path() {
        "/state" => monitor::targets(&points).map(|targets| state(request, &targets)),
        // This reads the volumes, so the page asks rarely.
        _ => Ok(problems(&status::diagnose(&points, status::TIMEOUT))),
    };
    match answer {
        Ok(mut value) => {
            make_printable(&mut value);
            http::ok("application/json", value.to_string())
        }
        Err(error) => http::error(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")),
    }
}

/// Its time does not depend on where the two differ.
fn is_same_secret(a: &str, b: &str) -> bool {
    let difference = a.bytes().zip(b.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && std::hint::black_box(difference) == 0
}

/// The list of mounts, and the state of the chosen one.
fn state(request: &Request, targets: &[Target]) -> Value {
    let mounts =
        targets.iter().map(|target| Choice { key: key(target), point: encode(&target.point) });
    let chosen = chosen(request, targets).map(|target| Chosen {
        mount: key(target),
        source: target.mount.as_ref().map(|mount| &*mount.source),
        pool: watched::beside(&encode(&target.point)),
        answer: match target.status(Some(cursor(request))) {
            Ok(status) => Answer::Status(Box::new(status)),
            Err(failure) => Answer::Failure(failure),
        },
    });
    out::to_value(State { mounts: mounts.collect(), chosen })
}

/// The answer to `/problems`: what `lunfs status --json` prints.
pub fn problems(diagnosis: &lunfs_health::Diagnosis) -> Value {
    out::to_value(status::output(diagnosis))
}

fn key(target: &Target) -> String {
    hex(target.point.as_os_str().as_bytes())
}

fn chosen<'t>(request: &Request, targets: &'t [Target]) -> Option<&'t Target> {
    targets.iter().find(|target| key(target) == request.parameter("mount")).or(targets.first())
}

fn cursor(request: &Request) -> Cursor {
    let [started_ms, events, samples, surveys] = ["started_ms", "events", "samples", "surveys"]
        .map(|name| request.parameter(name).parse().unwrap_or(0));
    Cursor { started_ms, events, samples, surveys }
}

/// Names come from users and other machines, and must not reorder or hide the text around them.
fn make_printable(value: &mut Value) {
    match value {
        Value::String(text) => *text = printable(text),
        Value::Array(all) => all.iter_mut().for_each(make_printable),
        Value::Object(all) => all.values_mut().for_each(make_printable),
        _ => {}
    }
}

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

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use lunfs_api::record;
use lunfs_api::watch::{Cursor, Status};
use lunfs_host::random_bytes;
use lunfs_host::sys::text::{encode, hex, printable};
use serde::Serialize;
use serde_json::Value;

use crate::client::monitor::{self, Failure, Target};
use crate::error::CouldNotRun;
use crate::http::{Address, Listener, Request, Response};
use crate::output::out::{self, outln};

/// Path, media type and text of the page's files.
const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("ui/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("ui/page.css")),
    ("/page.js", SCRIPT, include_str!("ui/page.js")),
    ("/views.js", SCRIPT, include_str!("ui/views.js")),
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
    listener.serve(&|request| respond(request, &token, &options.dirs))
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
    ensure!(
        is_plain && token.len() >= TOKEN_MIN,
        "a token has at least {TOKEN_MIN} letters and digits; remove the file to get a new one"
    );
    ensure!(
        fs::metadata(path)?.mode() & 0o006 == 0,
        "every user can read or change it; remove the file to get a new token"
    );
    Ok(token)
}

fn respond(request: &Request<'_>, token: &str, dirs: &[PathBuf]) -> Response {
    if let Some((_, content_type, text)) = FILES.iter().find(|(path, ..)| *path == request.path) {
        return Response::ok(content_type, *text);
    }
    if request.path != "/state" {
        return Response::error("404 Not Found", "the page is at /");
    }
    let given = request.header("Authorization").strip_prefix("Bearer ").unwrap_or_default();
    if !is_same_secret(given, token) {
        return Response::error("403 Forbidden", "this needs the token of `lunfs ui`");
    }
    match monitor::targets(dirs) {
        Ok(targets) => Response::ok("application/json", state(request, &targets).to_string()),
        Err(error) => Response::error("500 Internal Server Error", format!("{error:#}")),
    }
}

/// Its time does not depend on where the two differ.
fn is_same_secret(a: &str, b: &str) -> bool {
    let difference = a.bytes().zip(b.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && std::hint::black_box(difference) == 0
}

/// The list of mounts, and the state of the chosen one.
fn state(request: &Request<'_>, targets: &[Target]) -> Value {
    let key = |target: &Target| hex(target.point.as_os_str().as_bytes());
    let mounts = targets.iter().map(|it| Choice { key: key(it), point: encode(&it.point) });
    let chosen = targets.iter().find(|target| key(target) == request.parameter("mount"));
    let chosen = chosen.or(targets.first()).map(|target| Chosen {
        mount: key(target),
        source: target.mount.as_ref().map(|mount| &*mount.source),
        answer: match target.status(Some(cursor(request))) {
            Ok(status) => Answer::Status(Box::new(status)),
            Err(failure) => Answer::Failure(failure),
        },
    });
    let mut state = out::to_value(State { mounts: mounts.collect(), chosen });
    make_printable(&mut state);
    state
}

fn cursor(request: &Request<'_>) -> Cursor {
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

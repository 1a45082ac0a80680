//! The HTTP server of `lunfs metrics` and `lunfs ui`: one GET request for each connection.
//!
//! Invariant: connections, the size of a request, and the time for reading it and for writing its
//! response are bounded. Bodies of requests are never read.

use std::borrow::Cow;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

const CONNECTIONS_MAX: usize = 64;
/// Browsers send the cookies of all services on the loopback address.
const HEAD_MAX: usize = 32 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed `accept`, and while all connections are in use.
const PAUSE: Duration = Duration::from_millis(20);
/// Only the page's own script runs, and it cannot turn text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
     require-trusted-types-for 'script'";

/// Where to listen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A TCP port.
    Port(SocketAddr),
    /// A Unix socket.
    Socket(PathBuf),
}

impl Address {
    /// Parses `PORT`, `IP:PORT` or a path.
    pub fn parse(text: &str) -> Result<Address, &'static str> {
        if text.contains('/') {
            return Ok(Address::Socket(text.into()));
        }
        let port = text.strip_prefix("localhost:").unwrap_or(text).parse::<u16>();
        let address = port.map(|port| ([127, 0, 0, 1], port).into()).or_else(|_| text.parse());
        address.map(Address::Port).map_err(|_| "give PORT, IP:PORT, or a path with a slash")
    }

    /// Whether other machines can reach it.
    pub fn is_remote(&self) -> bool {
        matches!(self, Address::Port(address) if !address.ip().is_loopback())
    }
}

/// A listening socket.
pub enum Listener {
    /// On a TCP port.
    Port(TcpListener),
    /// On a Unix socket.
    Socket(UnixListener),
}

/// The head of a GET request.
pub struct Request<'a> {
    /// The path, without the query.
    pub path: &'a str,
    query: &'a str,
    headers: &'a str,
}

/// A response.
pub struct Response {
    status: &'static str,
    content_type: &'static str,
    body: Cow<'static, str>,
}

impl Response {
    /// A success.
    pub fn ok(content_type: &'static str, body: impl Into<Cow<'static, str>>) -> Response {
        Response { status: "200 OK", content_type, body: body.into() }
    }

    /// A failure with a status such as `404 Not Found`.
    pub fn error(status: &'static str, why: impl std::fmt::Display) -> Response {
        let body = format!("{why}\n").into();
        Response { status, content_type: "text/plain; charset=utf-8", body }
    }

    fn encode(&self) -> String {
        let Response { status, content_type, body } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\n\
             Allow: GET\r\nCache-Control: no-store\r\nConnection: close\r\n\
             Content-Security-Policy: {POLICY}\r\nReferrer-Policy: no-referrer\r\n\
             X-Content-Type-Options: nosniff\r\n\r\n{body}",
            body.len()
        )
    }
}

impl<'a> Request<'a> {
    fn parse(head: &'a str) -> Result<Request<'a>, Response> {
        let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["GET", target, version] if version.starts_with("HTTP/1.") => {
                let (path, query) = target.split_once('?').unwrap_or((target, ""));
                Ok(Request { path, query, headers })
            }
            [_, _, version] if version.starts_with("HTTP/1.") => {
                Err(Response::error("405 Method Not Allowed", "this server only reads"))
            }
            _ => Err(Response::error("400 Bad Request", "this is not an HTTP/1 request")),
        }
    }

    /// The value of a header; empty if it is missing.
    pub fn header(&self, name: &str) -> &'a str {
        let mut headers = self.headers.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map_or("", |(_, value)| value.trim())
    }

    /// Whether the client addressed this server by a name that a DNS server controls. A foreign web
    /// page can point its own name at the loopback address, and then read the response.
    pub fn has_dns_name(&self) -> bool {
        let host = self.header("Host");
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let is_address = host.starts_with('[') || name.parse::<Ipv4Addr>().is_ok();
        !(is_address || name.is_empty() || name.eq_ignore_ascii_case("localhost"))
    }

    /// The value of a parameter of the query, not decoded; empty if it is missing.
    pub fn parameter(&self, name: &str) -> &'a str {
        let mut parameters = self.query.split('&').filter_map(|pair| pair.split_once('='));
        parameters.find(|(key, _)| *key == name).map_or("", |(_, value)| value)
    }
}

impl Listener {
    /// Binds the address. Also returns the URL without a path, or `unix:PATH`.
    pub fn bind(address: &Address) -> Result<(Listener, String)> {
        let advice = "give another address with --listen";
        match address {
            Address::Port(port) => {
                let listener = TcpListener::bind(port)
                    .with_context(|| format!("cannot listen on {port}; {advice}"))?;
                let url = format!("http://{}", listener.local_addr()?);
                Ok((Listener::Port(listener), url))
            }
            Address::Socket(path) => {
                let listener = bind_socket(path)
                    .with_context(|| format!("cannot listen on {}; {advice}", path.display()))?;
                Ok((Listener::Socket(listener), format!("unix:{}", path.display())))
            }
        }
    }

    /// Serves until the process ends.
    pub fn serve(&self, respond: &(dyn Fn(&Request<'_>) -> Response + Sync)) -> ! {
        match self {
            Listener::Port(port) => serve_all(|| port.accept().map(|(stream, _)| stream), respond),
            Listener::Socket(socket) => {
                serve_all(|| socket.accept().map(|(stream, _)| stream), respond)
            }
        }
    }
}

/// Replaces nothing but a socket without a listener. Owner and group may connect.
fn bind_socket(path: &Path) -> io::Result<UnixListener> {
    let is_socket = fs::symlink_metadata(path).is_ok_and(|stats| stats.file_type().is_socket());
    let is_refused = |e: io::Error| e.kind() == ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    Ok(listener)
}

fn serve_all<S: Read + Write + AsFd + Send>(
    accept: impl Fn() -> io::Result<S>,
    respond: &(dyn Fn(&Request<'_>) -> Response + Sync),
) -> ! {
    let open = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        loop {
            // Further clients wait in the listen backlog.
            let has_room = open.load(Ordering::Relaxed) < CONNECTIONS_MAX;
            let Some(Ok(stream)) = has_room.then(&accept) else {
                std::thread::sleep(PAUSE);
                continue;
            };
            open.fetch_add(1, Ordering::Relaxed);
            let serve = move || {
                // The client has gone or is too slow.
                drop(serve_one(stream, respond));
                open.fetch_sub(1, Ordering::Relaxed);
            };
            if std::thread::Builder::new().spawn_scoped(scope, serve).is_err() {
                open.fetch_sub(1, Ordering::Relaxed);
            }
        }
    })
}

fn serve_one(
    mut stream: impl Read + Write + AsFd,
    respond: &dyn Fn(&Request<'_>) -> Response,
) -> io::Result<()> {
    let response = match read_head(&mut stream)? {
        Some(head) => {
            Request::parse(&head).map_or_else(|refusal| refusal, |request| respond(&request))
        }
        None => Response::error("431 Request Header Fields Too Large", "the request is too long"),
    };
    let response = response.encode();
    let end = Instant::now() + TIMEOUT;
    let mut rest = response.as_bytes();
    while !rest.is_empty() {
        limit(&stream, Timeout::Send, end)?;
        rest = &rest[stream.write(rest)?..];
    }
    Ok(())
}

/// `None`: it is too long.
fn read_head(stream: &mut (impl Read + AsFd)) -> io::Result<Option<String>> {
    let mut head = String::new();
    let end = Instant::now() + TIMEOUT;
    while head.len() <= HEAD_MAX {
        if let Some(len) = head.find("\n\r\n").or_else(|| head.find("\n\n")) {
            head.truncate(len);
            return Ok(Some(head));
        }
        limit(stream, Timeout::Recv, end)?;
        let mut buffer = [0; 4096];
        match stream.read(&mut buffer)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            len => head.push_str(&String::from_utf8_lossy(&buffer[..len])),
        }
    }
    Ok(None)
}

fn limit(stream: &impl AsFd, direction: Timeout, end: Instant) -> io::Result<()> {
    let left = end.checked_duration_since(Instant::now()).ok_or(ErrorKind::TimedOut)?;
    Ok(set_socket_timeout(stream, direction, Some(left))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_and_sockets_are_local() {
        let is_remote = |text| Address::parse(text).map(|address| address.is_remote()).ok();
        for text in ["80", "localhost:80", "127.0.0.2:80", "[::1]:80", "/run/a", "./a"] {
            assert_eq!(is_remote(text), Some(false), "{text}");
        }
        assert_eq!(
            ["0.0.0.0:80", "[::]:80", "a:80"].map(is_remote),
            [Some(true), Some(true), None]
        );
    }

    #[test]
    fn addresses_and_localhost_are_no_dns_names() {
        let has_dns_name = |headers| Request { path: "/", query: "", headers }.has_dns_name();
        for headers in ["", "Host: 127.0.0.1:80", "Host: [::1]", "Host: localhost:80"] {
            assert!(!has_dns_name(headers), "{headers}");
        }
        for headers in ["Host: a.example:80", "host: 127.0.0.1.example", "Host: localhost.a"] {
            assert!(has_dns_name(headers), "{headers}");
        }
    }

    #[test]
    fn a_request_is_a_get_with_a_query_and_headers() {
        let request = Request::parse("GET /a?b=1&c=2 HTTP/1.1\r\nACCEPT:  x:y \r").ok().unwrap();
        assert_eq!((request.path, request.parameter("c"), request.parameter("d")), ("/a", "2", ""));
        assert_eq!((request.header("Accept"), request.header("Host")), ("x:y", ""));
        let status = |head| &Request::parse(head).err().unwrap().status[..3];
        assert_eq!(["POST / HTTP/1.1", "GET /", ""].map(status), ["405", "400", "400"]);
    }
}

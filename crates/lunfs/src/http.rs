//! The HTTP server of `lunfs metrics` and `lunfs ui`: one GET request for each connection.
//!
//! Invariant: connections, their duration and the size of a request are bounded. Bodies of requests
//! are never read.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
pub use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use lunfs_client::runtime;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

const CONNECTIONS_MAX: usize = 64;
/// Browsers send the cookies of all services on the loopback address.
const HEAD_MAX: usize = 32 << 10;
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// It includes the wait for daemons that hang.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failed `accept`.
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
pub struct Request(hyper::http::request::Parts);

/// A response.
pub type Response = hyper::Response<String>;

/// A success.
pub fn ok(content_type: &str, body: impl Into<String>) -> Response {
    let head = hyper::Response::builder()
        .header(header::CONTENT_TYPE, content_type)
        .header(header::ALLOW, "GET")
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::CONTENT_SECURITY_POLICY, POLICY)
        .header(header::REFERRER_POLICY, "no-referrer")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    head.body(body.into()).expect("the headers are constants")
}

/// A failure.
pub fn error(status: StatusCode, why: impl std::fmt::Display) -> Response {
    let mut response = ok("text/plain; charset=utf-8", format!("{why}\n"));
    *response.status_mut() = status;
    response
}

impl Request {
    /// The path, without the query.
    pub fn path(&self) -> &str {
        self.0.uri.path()
    }

    /// The value of a header; empty if it is missing.
    pub fn header(&self, name: &str) -> &str {
        self.0.headers.get(name).map_or("", |value| value.to_str().unwrap_or("(not ASCII)"))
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
    pub fn parameter(&self, name: &str) -> &str {
        let query = self.0.uri.query().unwrap_or_default();
        let mut parameters = query.split('&').filter_map(|pair| pair.split_once('='));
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

    /// Serves until the process ends. `respond` may block.
    pub fn serve<T>(
        self,
        respond: impl Fn(&Request) -> Response + Send + Sync + 'static,
    ) -> Result<T> {
        runtime::block_on(async {
            match self {
                Listener::Port(port) => {
                    port.set_nonblocking(true)?;
                    let port = tokio::net::TcpListener::from_std(port)?;
                    serve_all(async || Ok(port.accept().await?.0), Arc::new(respond)).await
                }
                Listener::Socket(socket) => {
                    socket.set_nonblocking(true)?;
                    let socket = tokio::net::UnixListener::from_std(socket)?;
                    serve_all(async || Ok(socket.accept().await?.0), Arc::new(respond)).await
                }
            }
        })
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

async fn serve_all<S: AsyncRead + AsyncWrite + Unpin + 'static, T>(
    accept: impl AsyncFn() -> io::Result<S>,
    respond: Arc<dyn Fn(&Request) -> Response + Send + Sync>,
) -> Result<T> {
    let mut server = http1::Builder::new();
    server.keep_alive(false).half_close(true).title_case_headers(true).max_buf_size(HEAD_MAX);
    server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // Further clients wait in the listen backlog.
        let permit = Arc::new(Arc::clone(&permits).acquire_owned().await?);
        let Ok(stream) = accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        let respond = Arc::clone(&respond);
        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let request = Request(request.into_parts().0);
            let respond = Arc::clone(&respond);
            // The thread may outlast its connection.
            let permit = Arc::clone(&permit);
            spawn_blocking(move || {
                let _permit = permit;
                match request.0.method {
                    Method::GET => respond(&request),
                    _ => error(StatusCode::METHOD_NOT_ALLOWED, "this server only reads"),
                }
            })
        });
        let connection = server.serve_connection(TokioIo::new(stream), service);
        // After an error, the client has gone or is too slow.
        spawn_local(timeout(CONNECTION_TIMEOUT, connection));
    }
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

    fn request(target: &str, host: &str) -> Request {
        Request(
            hyper::Request::get(target)
                .header("host", host.as_bytes())
                .body(())
                .unwrap()
                .into_parts()
                .0,
        )
    }

    #[test]
    fn addresses_and_localhost_are_no_dns_names() {
        for host in ["", "127.0.0.1:80", "[::1]", "localhost:80"] {
            assert!(!request("/", host).has_dns_name(), "{host}");
        }
        for host in ["a.example:80", "127.0.0.1.example", "localhost.a", "caf\u{e9}.example"] {
            assert!(request("/", host).has_dns_name(), "{host}");
        }
    }

    #[test]
    fn a_query_has_parameters() {
        let request = request("/a?b=1&c=2", "");
        assert_eq!(
            [request.path(), request.parameter("c"), request.parameter("d")],
            ["/a", "2", ""]
        );
    }
}

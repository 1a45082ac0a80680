//! Requests that are repeated while the network or the server fails.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use ureq::http::{self, Method};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector as _, TcpConnector};
use ureq::{Agent, Error};

use super::Access;
use super::tls::Tls;

/// Attempts, and the first pause between them, which doubles: 51 s in all.
const ATTEMPTS: u32 = 10;
const PAUSE: Duration = Duration::from_millis(100);
const BODY_MAX: u64 = 1 << 32;
const CONNECTIONS: usize = 16;
/// Large uploads at once, as in restic. More would starve each other, and a lock, on a slow link.
const UPLOAD_SLOTS: usize = 5;
const LARGE: usize = 1 << 20;
/// The errors of S3 that are transient, whatever their status.
const TRANSIENT: [&str; 6] = [
    "RequestTimeout",
    "InternalError",
    "SlowDown",
    "IncompleteBody",
    "BadDigest",
    "OperationAborted",
];

/// A pool of connections.
pub struct Client {
    agent: Agent,
    upload_slots: [Mutex<()>; UPLOAD_SLOTS],
    uploads: AtomicUsize,
    notify: fn(&str),
}

/// Names and values.
pub type Headers = Vec<(&'static str, String)>;

/// A request.
pub struct Request<'a> {
    pub method: Method,
    /// It holds no secret.
    pub url: String,
    pub body: &'a [u8],
}

/// An answer that is no transient failure.
pub struct Reply {
    pub status: u16,
    pub body: Vec<u8>,
    headers: http::HeaderMap,
    is_error: bool,
    request: String,
}

/// The header that asks for a range.
pub fn range_header(range: Option<&Range<u64>>) -> Headers {
    let value = |range: &Range<u64>| {
        ("range", format!("bytes={}-{}", range.start, range.end.saturating_sub(1)))
    };
    range.map(value).into_iter().collect()
}

impl Client {
    pub fn new(url: &str, access: Access<'_>) -> Result<Client> {
        let tls = if url.starts_with("https:") { Tls::new(access)? } else { Tls::default() };
        let connector = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
        // A transfer that advances may take any time.
        let config = Agent::config_builder()
            .timeout_resolve(Some(access.timeout))
            .timeout_connect(Some(access.timeout))
            .timeout_per_read(Some(access.timeout))
            .timeout_per_write(Some(access.timeout))
            .http_status_as_error(false)
            // Credentials must not follow a redirection.
            .max_redirects(0)
            .max_idle_connections(CONNECTIONS)
            .max_idle_connections_per_host(CONNECTIONS);
        let agent =
            Agent::with_parts(config.build(), connector.chain(tls), DefaultResolver::default());
        Ok(Client {
            agent,
            upload_slots: Default::default(),
            uploads: 0.into(),
            notify: access.notify,
        })
    }

    /// Sends a request, with fresh headers for each attempt.
    pub fn send(&self, request: &Request<'_>, headers: impl Fn() -> Headers) -> Result<Reply> {
        let shown = format!("{} {}", request.method, request.url);
        let _slot = (request.body.len() >= LARGE).then(|| {
            let slot =
                &self.upload_slots[self.uploads.fetch_add(1, Ordering::Relaxed) % UPLOAD_SLOTS];
            slot.lock().unwrap_or_else(PoisonError::into_inner)
        });
        for attempt in 1.. {
            let why = match self.send_once(request, headers()) {
                Ok(reply) if reply.is_transient() => reply.describe(),
                Ok(reply) => return Ok(Reply { request: shown, ..reply }),
                // A certificate that is refused will be refused again.
                Err(Error::Io(e)) if e.kind() == std::io::ErrorKind::InvalidData => {
                    bail!("{shown}: {e}; RESTIC_CACERT names a file with certificates to trust")
                }
                Err(e @ (Error::Http(_) | Error::BadUri(_))) => bail!("{shown}: {e}"),
                Err(e) => e.to_string(),
            };
            if attempt == ATTEMPTS {
                bail!("{shown}: {why}, {ATTEMPTS} times");
            }
            (self.notify)(&format!("{shown}: {why}; trying again"));
            std::thread::sleep(PAUSE * (1 << (attempt - 1)));
        }
        unreachable!("the last attempt returns")
    }

    fn send_once(&self, request: &Request<'_>, headers: Headers) -> Result<Reply, Error> {
        let head = http::Request::builder().method(request.method.clone()).uri(&request.url);
        let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        let mut reply = match request.method {
            Method::PUT | Method::POST => self.agent.run(head.body(request.body)?),
            _ => self.agent.run(head.body(())?),
        }?;
        let body = reply.body_mut().with_config().limit(BODY_MAX).read_to_vec()?;
        // S3 may fail an upload after it has sent the status.
        let is_error = !reply.status().is_success()
            || request.method == Method::PUT && body.windows(7).any(|window| window == b"<Error>");
        let (head, _) = reply.into_parts();
        let (status, headers) = (head.status.as_u16(), head.headers);
        Ok(Reply { status, body, headers, is_error, request: String::new() })
    }
}

impl Reply {
    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The text of an element in an error of S3.
    pub fn element(&self, name: &str) -> Option<&str> {
        let text = self.is_error.then(|| str::from_utf8(&self.body))?.ok()?;
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split('<').next()
    }

    fn is_transient(&self) -> bool {
        matches!(self.status, 408 | 429 | 500 | 502..=504)
            || self.element("Code").is_some_and(|code| TRANSIENT.contains(&code))
    }

    /// The status, and the first words of the server. S3 quotes signed headers after its message.
    fn describe(&self) -> String {
        let text = match self.element("Code") {
            Some(code) => format!("{code}: {}", self.element("Message").unwrap_or_default()),
            None => String::from_utf8_lossy(&self.body).into(),
        };
        let words: String = text.chars().take(250).filter(|c| !c.is_control()).collect();
        format!("status {} {words}", self.status).trim_end_matches([' ', ':']).into()
    }

    /// The body of a success.
    pub fn into_body(self) -> Result<Vec<u8>> {
        let advice = match (self.status, self.element("Code")) {
            _ if !self.is_error => return Ok(self.body),
            (_, Some("RequestTimeTooSkewed")) => "; check this machine's clock",
            (_, Some("InvalidObjectState")) => "; fetch the bucket from its cold storage first",
            (_, Some("AuthorizationHeaderMalformed")) => "; check AWS_DEFAULT_REGION",
            (300..=399, _) => "; name the server to which it redirects",
            (403, _) if self.request.starts_with("DELETE") => "; the server may be append-only",
            (401 | 403, _) => "; check the credentials",
            (413, _) => "; the repository is full, or a proxy limits the size of uploads",
            (507, _) => "; the repository is full",
            _ => "",
        };
        Err(anyhow!("{}: {}{advice}", self.request, self.describe()))
    }

    /// The body as a file, or a range of it; `None` if the file does not exist. Whatever the
    /// status, only the header tells which bytes the server has sent.
    pub fn found(self, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        let range = match (self.status, range) {
            (404, _) => return Ok(None),
            (416, _) => return Ok(Some(Vec::new())),
            (200 | 206, Some(range)) => range,
            _ => return self.into_body().map(Some),
        };
        let sent = self.header("content-range").unwrap_or_default().split([' ', '=', '-', '/']);
        let sent = Vec::from_iter(sent.filter_map(|word| word.parse::<u64>().ok()));
        let first =
            sent.first().copied().unwrap_or(if self.status == 206 { range.start } else { 0 });
        let other = || format!("{}: the server has sent another range", self.request);
        let skipped = range.start.checked_sub(first).with_context(other)?;
        let needed = sent.get(2).map_or(0, |size| range.end.min(*size));
        ensure!(first + self.body.len() as u64 >= needed, other());
        let mut bytes = self.body;
        bytes.drain(..usize::try_from(skipped)?.min(bytes.len()));
        bytes.truncate(range.count());
        Ok(Some(bytes))
    }
}

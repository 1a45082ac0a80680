//! Requests that are repeated while the network or the server fails.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use ureq::http::{self, Method};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::{Agent, Error};

use super::Access;

/// Attempts, and the first pause between them, which doubles: 51 s in all.
const ATTEMPTS: u32 = 10;
const PAUSE: Duration = Duration::from_millis(100);
const BODY_MAX: u64 = 1 << 32;
const CONNECTIONS: usize = 16;
/// Where distributions keep the certificates that they trust.
const BUNDLES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// A pool of connections.
pub struct Client {
    agent: Agent,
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

/// An answer that is no passing failure.
pub struct Reply {
    pub status: u16,
    pub body: Vec<u8>,
    request: String,
}

/// The header that asks for a range.
pub fn range_header(range: Option<&Range<u64>>) -> Headers {
    let value =
        |it: &Range<u64>| ("range", format!("bytes={}-{}", it.start, it.end.saturating_sub(1)));
    range.map(value).into_iter().collect()
}

impl Client {
    pub fn new(url: &str, access: Access<'_>) -> Result<Client> {
        let mut roots = Vec::new();
        if url.starts_with("https:") {
            let named = ["RESTIC_CACERT", "SSL_CERT_FILE"].into_iter().find_map(access.variable);
            let known = BUNDLES.into_iter().find(|path| std::fs::exists(path).unwrap_or(false));
            let path = named.or(known.map(Into::into)).context("no certificates are installed")?;
            let pem = std::fs::read(&path).with_context(|| format!("cannot read {path}"))?;
            for item in parse_pem(&pem) {
                roots.extend(if let PemItem::Certificate(it) = item? { Some(it) } else { None });
            }
        }
        #[expect(deprecated, reason = "the other one is far more C; the data is encrypted anyway")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
        let config = Agent::config_builder()
            .tls_config(tls.root_certs(RootCerts::new_with_certs(&roots)).build())
            .timeout_global(Some(access.timeout))
            .http_status_as_error(false)
            // Credentials must not follow a redirection.
            .max_redirects(0)
            .max_idle_connections(CONNECTIONS)
            .max_idle_connections_per_host(CONNECTIONS);
        Ok(Client { agent: config.build().into(), notify: access.notify })
    }

    /// Sends a request, with fresh headers for each attempt.
    pub fn send(&self, request: &Request<'_>, headers: impl Fn() -> Headers) -> Result<Reply> {
        let shown = format!("{} {}", request.method, request.url);
        for attempt in 1.. {
            let why = match self.send_once(request, headers()) {
                Ok((status @ (408 | 429 | 500 | 502..=504), body)) => describe(status, &body),
                Ok((status, body)) => return Ok(Reply { status, body, request: shown }),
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

    fn send_once(&self, request: &Request<'_>, headers: Headers) -> Result<(u16, Vec<u8>), Error> {
        let head = http::Request::builder().method(request.method.clone()).uri(&request.url);
        let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        let mut reply = match request.method {
            Method::PUT | Method::POST => self.agent.run(head.body(request.body)?),
            _ => self.agent.run(head.body(())?),
        }?;
        Ok((reply.status().as_u16(), reply.body_mut().with_config().limit(BODY_MAX).read_to_vec()?))
    }
}

/// The status, and the code or the first words of the server. S3 quotes signed headers later on.
fn describe(status: u16, body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let code = text.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next());
    let words: String =
        code.unwrap_or(&text).chars().take(100).filter(|c| !c.is_control()).collect();
    format!("status {status} {words}").trim().into()
}

impl Reply {
    /// The body of a success.
    pub fn ok(self) -> Result<Vec<u8>> {
        let advice = match self.status {
            200..300 => return Ok(self.body),
            401 | 403 => "; check the credentials",
            413 | 507 => "; the repository is full",
            _ => "",
        };
        Err(anyhow!("{}: {}{advice}", self.request, describe(self.status, &self.body)))
    }

    /// The same for a file, or a range of it, which the server may have ignored.
    pub fn found(self, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        match (self.status, range) {
            (404, _) => Ok(None),
            (416, _) => Ok(Some(Vec::new())),
            (200, Some(range)) => {
                let (start, len) = (usize::try_from(range.start)?, range.count());
                Ok(Some(self.body.into_iter().skip(start).take(len).collect()))
            }
            _ => self.ok().map(Some),
        }
    }
}

//! TLS with the certificates that restic would accept. ureq's own connector refuses a server whose
//! certificate is also its authority, as `openssl req -x509` makes it.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use anyhow::{Context, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct};
use rustls::{RootCertStore, SignatureScheme, StreamOwned};
use ureq::Error;
use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, LazyBuffers};
use ureq::unversioned::transport::{NextTimeout, Transport, TransportAdapter};

use super::Access;

/// Where distributions keep the certificates that they trust.
const BUNDLES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Adds TLS to the connections that need it.
#[derive(Debug, Default)]
pub struct Tls(Option<Arc<ClientConfig>>);

fn certificates(path: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let pem = std::fs::read(path).with_context(|| format!("cannot read {path}"))?;
    let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem);
    let all = Vec::from_iter(CertificateDer::pem_slice_iter(pem).map_while(Result::ok));
    ensure!(!all.is_empty(), "{path} has no certificate in the format PEM");
    Ok(all)
}

impl Tls {
    pub fn new(access: Access<'_>) -> anyhow::Result<Tls> {
        let named = ["RESTIC_CACERT", "SSL_CERT_FILE"].into_iter().find_map(access.variable);
        let known = BUNDLES.into_iter().find(|path| !matches!(std::fs::exists(path), Ok(false)));
        let paths = named.or(known.map(Into::into)).context("no certificates are installed")?;
        let trusted = paths.split(',').map(certificates).collect::<Result<Vec<_>, _>>()?.concat();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        #[expect(deprecated, reason = "the other one is far more C; the data is encrypted anyway")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let usual = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone());
        let verifier = Arc::new(Verifier { usual: usual.build()?, trusted });
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let Some(path) = (access.variable)("RESTIC_TLS_CLIENT_CERT") else {
            return Ok(Tls(Some(config.with_no_client_auth().into())));
        };
        let key =
            PrivateKeyDer::from_pem_file(&path).with_context(|| format!("no key in {path}"))?;
        Ok(Tls(Some(config.with_client_auth_cert(certificates(&path)?, key)?.into())))
    }
}

#[derive(Debug)]
struct Verifier {
    usual: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    /// A certificate that is itself trusted needs no issuer. Its time is checked before that.
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        use CertificateError::{Other, UnknownIssuer};
        match self.usual.verify_server_cert(own, chain, name, ocsp, now) {
            Err(rustls::Error::InvalidCertificate(Other(_) | UnknownIssuer))
                if self.trusted.iter().any(|trusted| **trusted == **own) =>
            {
                verify_server_name(&own.try_into()?, name).map(|()| ServerCertVerified::assertion())
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        by: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.usual.verify_tls12_signature(message, by, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        by: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.usual.verify_tls13_signature(message, by, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}

impl<In: Transport> Connector<In> for Tls {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        to: &ConnectionDetails<'_>,
        below: Option<In>,
    ) -> Result<Option<Self::Out>, Error> {
        let plain = match below.map(Transport::boxed) {
            Some(plain) if to.needs_tls() && !plain.is_tls() => plain,
            other => return Ok(other),
        };
        let config = self.0.clone().ok_or(Error::Tls("only a repository on https uses TLS"))?;
        let host = to.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name =
            ServerName::try_from(host).map_err(|_| Error::Tls("invalid name of a server"))?;
        let socket = TransportAdapter::new(plain, to.current_time.clone());
        let stream = StreamOwned::new(ClientConnection::new(config, name)?, socket);
        let buffers =
            LazyBuffers::new(to.config.input_buffer_size(), to.config.output_buffer_size());
        Ok(Some(Box::new(Session { stream, buffers })))
    }
}

/// Its first write makes the handshake.
struct Session {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session")
    }
}

impl Transport for Session {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, len: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..len])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        let len = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(len);
        Ok(len > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

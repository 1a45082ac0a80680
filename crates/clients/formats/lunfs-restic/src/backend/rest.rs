//! restic's REST protocol.

use std::ops::Range;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use ureq::http::Method;

use super::http::{Client, Reply, Request, range_header};
use super::{Access, Backend, File, Kind};
use crate::id::Id;

const VERSION_2: &str = "application/vnd.x.restic.rest.v2";

pub struct Rest {
    /// Without user and password.
    url: String,
    authorization: Option<String>,
    client: Client,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Listed {
    Version1(String),
    Version2 { name: String, size: u64 },
}

impl Rest {
    pub fn new(url: String, login: Option<&str>, access: Access<'_>) -> Result<Rest> {
        let [user, password] =
            ["RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"].map(access.variable);
        let named =
            user.map(|user| format!("{user}:{}", password.unwrap_or_default()).into_bytes());
        let authorization = login
            .map(|login| {
                let login = if login.contains(':') { login.into() } else { format!("{login}:") };
                Vec::from_iter(percent_decode_str(&login))
            })
            .or(named)
            .map(|login| format!("Basic {}", STANDARD.encode(login)));
        Ok(Rest { client: Client::new(&url, access)?, url, authorization })
    }

    fn size(&self, file: File) -> Result<Option<u64>> {
        let reply = self.send(Method::HEAD, &path_of(file), None, &[])?;
        let size = reply.header("content-length").and_then(|len| len.parse().ok());
        reply.found(None)?.map(|_| size.context("the server names no size")).transpose()
    }

    fn send(
        &self,
        method: Method,
        path: &str,
        range: Option<&Range<u64>>,
        body: &[u8],
    ) -> Result<Reply> {
        let mut headers = range_header(range);
        headers.push(("accept", VERSION_2.into()));
        headers.extend(self.authorization.clone().map(|value| ("authorization", value)));
        let request = Request { method, url: format!("{}/{path}", self.url), body };
        self.client.send(&request, || headers.clone())
    }
}

fn path_of(file: File) -> String {
    match file {
        File::Of(kind, id) => format!("{}/{id}", kind.directory()),
        File::Config => file.path(),
    }
}

impl Backend for Rest {
    fn create(&self) -> Result<()> {
        self.send(Method::POST, "?create=true", None, &[])?.into_body().map(drop)
    }

    fn read(&self, file: File, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        self.send(Method::GET, &path_of(file), range.as_ref(), &[])?.found(range)
    }

    fn write(&self, file: File, bytes: &[u8]) -> Result<()> {
        let reply = self.send(Method::POST, &path_of(file), None, bytes)?;
        // A server refuses to overwrite what an attempt without an answer has stored.
        if reply.status == 403 && self.read(file, None)?.is_some_and(|found| found == bytes) {
            return Ok(());
        }
        reply.into_body().map(drop)
    }

    fn remove(&self, file: File) -> Result<()> {
        file.assert_removable();
        self.send(Method::DELETE, &path_of(file), None, &[])?.found(None).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let reply = self.send(Method::GET, &format!("{}/", kind.directory()), None, &[])?;
        let Some(body) = reply.found(None)? else { return Ok(Vec::new()) };
        let all: Option<Vec<Listed>> =
            serde_json::from_slice(&body).context("the server's list is invalid")?;
        let mut files = Vec::new();
        for listed in all.unwrap_or_default() {
            let (Listed::Version1(name) | Listed::Version2 { name, .. }) = &listed;
            let Some(id) = Id::parse(name) else { continue };
            match listed {
                Listed::Version1(_) => {
                    files.extend(self.size(File::Of(kind, id))?.map(|size| (id, size)));
                }
                Listed::Version2 { size, .. } => files.push((id, size)),
            }
        }
        Ok(files)
    }
}

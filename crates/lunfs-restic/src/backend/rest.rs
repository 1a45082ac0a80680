//! restic's REST protocol, version 2.

use std::ops::Range;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use ureq::http::Method;

use super::http::{Client, Reply, Request, range_header};
use super::{Access, Backend, File, Kind};
use crate::id::Id;

const VERSION_2: &str = "application/vnd.x.restic.rest.v2";

pub struct Rest {
    /// Without user and password.
    pub url: String,
    authorization: Option<String>,
    client: Client,
}

#[derive(Deserialize)]
struct Listed {
    name: String,
    size: u64,
}

fn unescaped(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let first = parts.next().unwrap_or_default().as_bytes().to_vec();
    parts.fold(first, |bytes, part| {
        match part.get(..2).and_then(|it| u8::from_str_radix(it, 16).ok()) {
            Some(byte) => [&bytes, &[byte][..], &part.as_bytes()[2..]].concat(),
            None => [&bytes, &b"%"[..], part.as_bytes()].concat(),
        }
    })
}

impl Rest {
    pub fn new(url: &str, access: Access<'_>) -> Result<Rest> {
        let (scheme, rest) = url.split_once("://").context("rest: needs a URL")?;
        let (login, place) = rest.rsplit_once('@').map_or((None, rest), |it| (Some(it.0), it.1));
        let [user, password] =
            ["RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"].map(access.variable);
        let named =
            user.map(|user| format!("{user}:{}", password.unwrap_or_default()).into_bytes());
        let authorization =
            login.map(unescaped).or(named).map(|it| format!("Basic {}", STANDARD.encode(it)));
        let url = format!("{scheme}://{}", place.trim_end_matches('/'));
        Ok(Rest { client: Client::new(&url, access)?, url, authorization })
    }

    fn send(
        &self,
        (method, path): (Method, &str),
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
        self.send((Method::POST, "?create=true"), None, &[])?.ok().map(drop)
    }

    fn read(&self, file: File, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        self.send((Method::GET, &path_of(file)), range.as_ref(), &[])?.found(range)
    }

    fn write(&self, file: File, bytes: &[u8]) -> Result<()> {
        let reply = self.send((Method::POST, &path_of(file)), None, bytes)?;
        // A server refuses to overwrite what an attempt without an answer has stored.
        if reply.status == 403 && self.read(file, None)?.is_some_and(|found| found == bytes) {
            return Ok(());
        }
        reply.ok().map(drop)
    }

    fn remove(&self, file: File) -> Result<()> {
        self.send((Method::DELETE, &path_of(file)), None, &[])?.found(None).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let reply = self.send((Method::GET, &format!("{}/", kind.directory())), None, &[])?;
        let Some(body) = reply.found(None)? else { return Ok(Vec::new()) };
        let all: Option<Vec<Listed>> =
            serde_json::from_slice(&body).context("the server's list is not of version 2")?;
        Ok(all
            .into_iter()
            .flatten()
            .filter_map(|it| Some((Id::parse(&it.name)?, it.size)))
            .collect())
    }
}

//! A bucket of S3, addressed by path, with static keys and signatures of version 4.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use ring::hmac;
use ureq::http::Method;

use super::http::{Client, Headers, Reply, Request, range_header};
use super::{Access, Backend, File, Kind};
use crate::id::Id;

pub(super) struct S3 {
    scheme: String,
    bucket: String,
    /// Empty, or it ends with a slash.
    prefix: String,
    signer: Signer,
    client: Client,
}

struct Signer {
    host: String,
    region: String,
    key: String,
    secret: String,
    token: Option<String>,
}

/// One page of a listing.
pub struct Page {
    /// The objects whose names end in an ID, with their sizes.
    pub files: Vec<(Id, u64)>,
    /// Asks for the next page.
    pub next: Option<String>,
}

/// Parses the answer to ListObjectsV2.
pub fn page(xml: &[u8]) -> Result<Page> {
    let document = roxmltree::Document::parse(str::from_utf8(xml)?)?;
    let root = document.root_element();
    ensure!(root.tag_name().name() == "ListBucketResult", "it is no listing");
    let text = |of: roxmltree::Node<'_, '_>, name| {
        Some(of.children().find(|it| it.tag_name().name() == name)?.text()?.to_owned())
    };
    let file = |it| {
        Some((Id::parse(text(it, "Key")?.rsplit('/').next()?)?, text(it, "Size")?.parse().ok()?))
    };
    let is_truncated = text(root, "IsTruncated").is_some_and(|it| it == "true");
    let next =
        is_truncated.then(|| text(root, "NextContinuationToken").context("it has no continuation"));
    Ok(Page { files: root.children().filter_map(file).collect(), next: next.transpose()? })
}

fn escaped(text: &str, kept: &str) -> String {
    let is_plain = |byte: u8| {
        byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.as_bytes().contains(&byte)
    };
    text.bytes()
        .map(|it| if is_plain(it) { char::from(it).into() } else { format!("%{it:02X}") })
        .collect()
}

impl Signer {
    /// Adds the time and the signature. `target` is the method, path and query, a line each.
    fn sign(&self, target: &str, (mut headers, payload): (Headers, Id), time: &str) -> Headers {
        headers.insert(0, ("host", self.host.clone()));
        headers
            .extend([("x-amz-content-sha256", payload.to_string()), ("x-amz-date", time.into())]);
        headers.extend(self.token.clone().map(|token| ("x-amz-security-token", token)));
        let lines: String =
            headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let request = Id::of(format!("{target}\n{lines}\n{names}\n{payload}").as_bytes());
        let scope = format!("{}/{}/s3/aws4_request", &time[..8], self.region);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{request}");
        let step = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let signature =
            scope.split('/').chain([&*text]).fold(format!("AWS4{}", self.secret).into(), step);
        let (signature, key) = (Id(signature.try_into().expect("SHA-256 has 32 bytes")), &self.key);
        let value =
            format!("Credential={key}/{scope}, SignedHeaders={names}, Signature={signature}");
        headers.push(("authorization", format!("AWS4-HMAC-SHA256 {value}")));
        headers
    }
}

impl S3 {
    pub fn new(url: &str, access: Access<'_>) -> Result<S3> {
        ensure!(!url.contains('@'), "the keys of S3 belong in the environment, not in its URL");
        let (scheme, rest) = url.split_once("://").unwrap_or(("https", url));
        let (host, path) = rest.split_once('/').context("s3: needs a server and a bucket")?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let prefix =
            prefix.split('/').filter(|it| !it.is_empty()).map(|it| format!("{it}/")).collect();
        let needed = |name| (access.variable)(name).with_context(|| format!("{name} is not set"));
        let region = ["AWS_DEFAULT_REGION", "AWS_REGION"].into_iter().find_map(access.variable);
        let signer = Signer {
            host: host.into(),
            region: region.unwrap_or_else(|| "us-east-1".into()),
            key: needed("AWS_ACCESS_KEY_ID")?,
            secret: needed("AWS_SECRET_ACCESS_KEY")?,
            token: (access.variable)("AWS_SESSION_TOKEN"),
        };
        let client = Client::new(&format!("{scheme}:"), access)?;
        Ok(S3 { scheme: scheme.into(), bucket: bucket.into(), prefix, signer, client })
    }

    /// `file`: otherwise the request is for the bucket.
    fn send(
        &self,
        (method, file, query): (Method, Option<File>, &str),
        range: Option<&Range<u64>>,
        body: &[u8],
    ) -> Result<Reply> {
        let object = file.map(|file| format!("/{}{}", self.prefix, file.path()));
        let path = escaped(&format!("/{}{}", self.bucket, object.unwrap_or_default()), "/");
        let payload = match file {
            Some(File::Of(_, id)) if method == Method::PUT => id,
            _ => Id::of(body),
        };
        let target = format!("{method}\n{path}\n{query}");
        let url = format!("{}://{}{path}?{query}", self.scheme, self.signer.host);
        self.client.send(&Request { method, url: url.trim_end_matches('?').into(), body }, || {
            let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
            self.signer.sign(&target, (range_header(range), payload), &time)
        })
    }
}

impl Backend for S3 {
    fn create(&self) -> Result<()> {
        if self.send((Method::HEAD, None, ""), None, &[])?.status != 404 {
            return Ok(());
        }
        let reply = self.send((Method::PUT, None, ""), None, &[])?;
        // An attempt without an answer has made it.
        if reply.status == 409 {
            Ok(())
        } else {
            reply.ok().map(drop).context("create the bucket first")
        }
    }

    fn read(&self, file: File, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        self.send((Method::GET, Some(file), ""), range.as_ref(), &[])?.found(range)
    }

    fn write(&self, file: File, bytes: &[u8]) -> Result<()> {
        self.send((Method::PUT, Some(file), ""), None, bytes)?.ok().map(drop)
    }

    fn remove(&self, file: File) -> Result<()> {
        self.send((Method::DELETE, Some(file), ""), None, &[])?.found(None).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let prefix = escaped(&format!("{}{}/", self.prefix, kind.directory()), "");
        let (mut all, mut from) = (Vec::new(), String::new());
        loop {
            let query = format!("{from}list-type=2&prefix={prefix}");
            let body = self.send((Method::GET, None, &query), None, &[])?.found(None)?;
            let Some(body) = body else { return Ok(all) };
            let Page { files, next } = page(&body).context("the server's listing is invalid")?;
            all.extend(files);
            let Some(token) = next else { return Ok(all) };
            let before = std::mem::replace(
                &mut from,
                format!("continuation-token={}&", escaped(&token, "")),
            );
            ensure!(before != from, "the server's listing does not end");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_the_documentation_of_s3_has_its_signature() {
        let signer = Signer {
            host: "examplebucket.s3.amazonaws.com".into(),
            region: "us-east-1".into(),
            key: "EXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
            token: None,
        };
        let request = (range_header(Some(&(0..10))), Id::of(b""));
        let (_, value) = signer.sign("GET\n/test.txt\n", request, "20130524T000000Z").remove(4);
        assert!(
            value.ends_with("f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41")
        );
    }
}

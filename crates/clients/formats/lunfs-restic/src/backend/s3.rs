//! A bucket of S3, addressed by path, with static keys and signatures of version 4.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::hmac;
use ureq::http::Method;

use super::http::{Client, Headers, Reply, Request, range_header};
use super::location::Bucket;
use super::{Access, Backend, File, Kind};
use crate::id::Id;

const DEFAULT_REGION: &str = "us-east-1";
/// The bytes that a signature needs escaped, in a value and in a path.
const VALUE: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH: &AsciiSet = &VALUE.remove(b'/');

pub(super) struct S3 {
    scheme: String,
    bucket: String,
    /// Empty, or it ends with a slash.
    prefix: String,
    signer: Mutex<Signer>,
    client: Client,
}

#[derive(Clone)]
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
        Some(of.children().find(|child| child.tag_name().name() == name)?.text()?.to_owned())
    };
    let mut files = Vec::new();
    for object in root.children() {
        let key = text(object, "Key").unwrap_or_default();
        let Some(id) = key.rsplit('/').next().and_then(Id::parse) else { continue };
        // An object that is left out could be an exclusive lock.
        let size = text(object, "Size").and_then(|size| size.parse().ok());
        files.push((id, size.with_context(|| format!("{key} has no valid size"))?));
    }
    let is_truncated = text(root, "IsTruncated").is_some_and(|value| value == "true");
    let next =
        is_truncated.then(|| text(root, "NextContinuationToken").context("it has no continuation"));
    Ok(Page { files, next: next.transpose()? })
}

impl Signer {
    /// For the region that a refusal names, if that changes anything.
    fn corrected_by(self, reply: &Reply) -> Option<Signer> {
        let region = reply.header("x-amz-bucket-region").or(reply.element("Region"))?;
        let is_word =
            region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        let host = match self.host.ends_with(".amazonaws.com") && !self.host.contains(region) {
            true => format!("s3.{region}.amazonaws.com"),
            false => self.host.clone(),
        };
        let is_new = region != self.region || host != self.host;
        (matches!(reply.status, 301 | 307 | 400 | 403) && is_word && !region.is_empty() && is_new)
            .then(|| Signer { host, region: region.into(), ..self })
    }

    /// Adds the time and the signature. `target` is the method, path and query, a line each.
    fn sign(&self, target: &str, mut headers: Headers, payload: Id, time: &str) -> Headers {
        headers.insert(0, ("host", self.host.clone()));
        headers
            .extend([("x-amz-content-sha256", payload.to_string()), ("x-amz-date", time.into())]);
        headers.extend(self.token.clone().map(|token| ("x-amz-security-token", token)));
        headers.sort();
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
    pub fn new(bucket: Bucket<'_>, access: Access<'_>) -> Result<S3> {
        let Bucket { scheme, host, name: bucket, prefix, .. } = bucket;
        let needed = |names: [&str; 4]| {
            names
                .into_iter()
                .find_map(access.variable)
                .with_context(|| format!("{} is not set", names[0]))
        };
        let region = ["AWS_DEFAULT_REGION", "AWS_REGION"].into_iter().find_map(access.variable);
        let signer = Signer {
            host: host.into(),
            region: region.unwrap_or_else(|| DEFAULT_REGION.into()),
            key: needed([
                "AWS_ACCESS_KEY_ID",
                "AWS_ACCESS_KEY",
                "MINIO_ROOT_USER",
                "MINIO_ACCESS_KEY",
            ])?,
            secret: needed([
                "AWS_SECRET_ACCESS_KEY",
                "AWS_SECRET_KEY",
                "MINIO_ROOT_PASSWORD",
                "MINIO_SECRET_KEY",
            ])?,
            token: (access.variable)("AWS_SESSION_TOKEN"),
        };
        let client = Client::new(&format!("{scheme}:"), access)?;
        Ok(S3 { scheme: scheme.into(), bucket, prefix, signer: signer.into(), client })
    }

    fn signer(&self) -> MutexGuard<'_, Signer> {
        self.signer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `file`: otherwise the request is for the bucket.
    fn send(
        &self,
        method: Method,
        file: Option<File>,
        query: &str,
        range: Option<&Range<u64>>,
        body: &[u8],
    ) -> Result<Reply> {
        let object = file.map(|file| format!("/{}{}", self.prefix, file.path()));
        let path = format!("/{}{}", self.bucket, object.unwrap_or_default());
        let path = utf8_percent_encode(&path, PATH);
        let payload = match file {
            Some(File::Of(_, id)) if method == Method::PUT => id,
            _ => Id::of(body),
        };
        let target = format!("{method}\n{path}\n{query}");
        let mut headers = range_header(range);
        // A bucket with Object Lock demands it.
        headers.extend(
            (!body.is_empty()).then(|| ("content-md5", STANDARD.encode(Md5::digest(body)))),
        );
        let send = |signer: &Signer| {
            let url = format!("{}://{}{path}?{query}", self.scheme, signer.host);
            let (method, url) = (method.clone(), url.trim_end_matches('?').into());
            self.client.send(&Request { method, url, body }, || {
                let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
                signer.sign(&target, headers.clone(), payload, &time)
            })
        };
        let signer = self.signer().clone();
        let reply = send(&signer)?;
        let Some(signer) = signer.corrected_by(&reply) else { return Ok(reply) };
        *self.signer() = signer.clone();
        send(&signer)
    }
}

impl Backend for S3 {
    fn create(&self) -> Result<()> {
        if self.send(Method::HEAD, None, "", None, &[])?.status != 404 {
            return Ok(());
        }
        let body = match &*self.signer().region {
            DEFAULT_REGION => String::new(),
            region => format!(
                "<CreateBucketConfiguration><LocationConstraint>{}</LocationConstraint>\
                 </CreateBucketConfiguration>",
                utf8_percent_encode(region, VALUE)
            ),
        };
        let reply = self.send(Method::PUT, None, "", None, body.as_bytes())?;
        // An attempt without an answer has made it.
        if reply.status == 409 {
            Ok(())
        } else {
            reply.into_body().map(drop).context("create the bucket first")
        }
    }

    fn read(&self, file: File, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        self.send(Method::GET, Some(file), "", range.as_ref(), &[])?.found(range)
    }

    fn write(&self, file: File, bytes: &[u8]) -> Result<()> {
        self.send(Method::PUT, Some(file), "", None, bytes)?.into_body().map(drop)
    }

    fn remove(&self, file: File) -> Result<()> {
        file.assert_removable();
        self.send(Method::DELETE, Some(file), "", None, &[])?.found(None).map(drop)
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let prefix = format!("{}{}/", self.prefix, kind.directory());
        let prefix = utf8_percent_encode(&prefix, VALUE);
        let (mut all, mut from) = (Vec::new(), String::new());
        loop {
            let query = format!("{from}list-type=2&prefix={prefix}");
            let reply = self.send(Method::GET, None, &query, None, &[])?;
            // Some servers have directories. Any other 404 must not pass for a list without locks.
            if from.is_empty() && reply.element("Code") == Some("NoSuchKey") {
                return Ok(all);
            }
            let body = reply.into_body()?;
            let Page { files, next } = page(&body).context("the server's listing is invalid")?;
            all.extend(files);
            let Some(token) = next else { return Ok(all) };
            let before = std::mem::replace(
                &mut from,
                format!("continuation-token={}&", utf8_percent_encode(&token, VALUE)),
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
        let (_, value) = signer
            .sign("GET\n/test.txt\n", range_header(Some(&(0..10))), Id::of(b""), "20130524T000000Z")
            .remove(4);
        assert!(
            value.ends_with("f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41")
        );
    }

    #[test]
    fn an_object_with_an_invalid_size_is_not_left_out() {
        let listing = |key: &str, size: &str| {
            let object = format!("<Contents><Key>locks/{key}</Key><Size>{size}</Size></Contents>");
            page(format!("<ListBucketResult>{object}</ListBucketResult>").as_bytes())
        };
        let id = Id::of(b"");
        assert_eq!(listing(&id.to_string(), "7").unwrap().files, [(id, 7)]);
        assert!(listing(&id.to_string(), "").is_err());
        assert_eq!(listing("stray", "").unwrap().files, []);
    }
}

//! The two lines of a connection, and the kinds of errors.
//!
//! ```text
//!  {"op":"disk","path":"a"}    {"ok":{..}}, or {"error":"..","kind":"not_a_disk"}, or "refused"
//! ```
//!
//! With `"keepalive":true` a client asks for spaces before the response, while the daemon works.

use serde::de::Error as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::names::names;
use crate::record::{self, Decoded, Object};
use crate::request::{Op, Request};

names! {
    /// The class of a failure, for programs. The message is for people.
    pub enum ErrorKind {
        /// The daemon is older than the request.
        UnknownRequest = "unknown_request",
        /// The request or one of its arguments is invalid.
        Invalid = "invalid",
        /// The caller lacks the permission.
        Denied = "denied",
        /// There is no such file, snapshot, host or export.
        NotFound = "not_found",
        /// The name is taken.
        Exists = "exists",
        /// The file exists, but is not a disk.
        NotADisk = "not_a_disk",
        /// The disk has snapshots, or the directory entries.
        NotEmpty = "not_empty",
        /// A process, an export or another host uses it.
        Busy = "busy",
        /// The mount is read-only.
        ReadOnly = "read_only",
        /// The volume is full.
        NoSpace = "no_space",
        /// The volume does not support this.
        Unsupported = "unsupported",
        /// Metadata is corrupt.
        Corrupt = "corrupt",
        /// The storage failed.
        Io = "io",
        /// The host was fenced or has self-fenced.
        Stopped = "stopped",
        /// Any other failure.
        Failed = "failed",
    }
}

/// Why a request did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Its class.
    pub kind: ErrorKind,
    /// The condition of a disk that has refused it, if one has.
    pub condition: Option<String>,
    /// The reason, and advice.
    pub message: String,
}

impl Failure {
    /// A failure without a condition.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Failure {
        Failure { kind, condition: None, message: message.into() }
    }
}

/// The daemon's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The request succeeded, with this reply.
    Ok(Value),
    /// The request failed.
    Error(Failure),
    /// The daemon declines the request; the client must not override that by itself.
    Refused(Failure),
}

/// The form of response that a client understands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dialect {
    /// Spaces may precede the response.
    keepalive: bool,
}

impl Dialect {
    /// The bytes that restart the client's timeout, if it has asked for them.
    pub fn keepalive(self) -> Option<&'static [u8]> {
        self.keepalive.then_some(b" ")
    }
}

impl Request {
    /// The line that a client sends.
    pub fn encode(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Line<'r> {
            #[serde(flatten)]
            request: &'r Request,
            #[serde(flatten)]
            dialect: Dialect,
            /// Without this, a daemon of 0.7.0 sends no `kind`.
            error_kind: bool,
        }
        let dialect = Dialect { keepalive: self.may_take_long() };
        line(&Line { request: self, dialect, error_kind: true })
    }

    /// The request in a line, and how to encode the response.
    pub fn decode(line: &str) -> (Result<Request, Failure>, Dialect) {
        #[derive(Deserialize)]
        struct Head {
            op: Op,
        }
        let request = serde_json::from_str(line).map_err(|why| {
            let kind = match serde_json::from_str(line) {
                Ok(Head { op: Op::Unknown }) => ErrorKind::UnknownRequest,
                _ => ErrorKind::Invalid,
            };
            Failure::new(kind, format!("invalid request: {why}"))
        });
        (request, serde_json::from_str(line).unwrap_or_default())
    }
}

impl Response {
    /// A success with the reply to the request `C`.
    pub fn ok<C: crate::Call>(reply: &C::Reply) -> Response {
        Response::Ok(serde_json::to_value(reply).expect("a reply is plain data"))
    }

    /// A failure.
    pub fn error(kind: ErrorKind, message: impl Into<String>) -> Response {
        Response::Error(Failure::new(kind, message))
    }

    /// A refusal.
    pub fn refused(kind: ErrorKind, message: impl Into<String>) -> Response {
        Response::Refused(Failure::new(kind, message))
    }

    /// The line that a daemon sends.
    pub fn encode(self) -> Vec<u8> {
        let (key, why) = match self {
            Response::Ok(reply) => return line(&Object::from_iter([("ok".into(), reply)])),
            Response::Error(why) => ("error", why),
            Response::Refused(why) => ("refused", why),
        };
        let mut object = Object::from_iter([(key.to_owned(), why.message.into())]);
        record::put(&mut object, "kind", &why.kind);
        record::optional::put(&mut object, "condition", &why.condition);
        line(&object)
    }

    /// The response in a line.
    pub fn decode(line: &str) -> Decoded<Response> {
        let mut object: Object = serde_json::from_str(line)?;
        if let Some(reply) = object.remove("ok") {
            return Ok(Response::Ok(reply));
        }
        let kind: Option<ErrorKind> = record::take(&mut object, "kind")?;
        let condition = record::take(&mut object, "condition")?;
        let failure = |message: String| Failure {
            condition,
            kind: kind.unwrap_or(ErrorKind::Failed),
            message,
        };
        match (record::take(&mut object, "error")?, record::take(&mut object, "refused")?) {
            (Some(message), _) => Ok(Response::Error(failure(message))),
            (None, Some(message)) => Ok(Response::Refused(failure(message))),
            (None, None) => Err(serde_json::Error::custom("it has no `ok`, `error` or `refused`")),
        }
    }
}

fn line(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("requests and responses are plain data");
    line.push(b'\n');
    line
}

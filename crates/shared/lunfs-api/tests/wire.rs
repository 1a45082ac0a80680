//! The wire format, which older versions and scripts rely on.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use lunfs_api::record::Record as _;
use lunfs_api::reply::*;
use lunfs_api::request::{Protocol, SnapshotName};
use lunfs_api::{Dialect, ErrorKind, Request, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_str, from_value, json};

fn text(line: Vec<u8>) -> String {
    String::from_utf8(line).unwrap()
}

fn failure_kind(line: &str) -> ErrorKind {
    match Response::decode(line).unwrap() {
        Response::Error(failure) | Response::Refused(failure) => failure.kind,
        Response::Ok(reply) => panic!("{reply}"),
    }
}

/// Decodes a reply, and checks that it is encoded as it came.
fn unchanged<T: Serialize + DeserializeOwned>(reply: Value) -> T {
    let decoded: T = from_value(reply.clone()).unwrap();
    assert_eq!(json!(decoded), reply);
    decoded
}

#[test]
fn requests_are_plain_json() {
    let cases = [
        (r#"{"op":"info"}"#, Request::Info),
        (r#"{"op":"locks"}"#, Request::Locks { path: None }),
        (r#"{"op":"locks","path":"a/b"}"#, Request::Locks { path: Some("a/b".into()) }),
        (r#"{"op":"range_locks"}"#, Request::RangeLocks { path: None }),
        (r#"{"op":"unmount"}"#, Request::Unmount { force: false, deadline_ms: 0 }),
        (
            r#"{"op":"unmount","force":true,"deadline_ms":500}"#,
            Request::Unmount { force: true, deadline_ms: 500 },
        ),
        (
            r#"{"op":"export","protocol":"nbd","path":"a/b","socket":"/run/b.sock"}"#,
            Request::Export {
                protocol: Protocol::Nbd,
                path: "a/b".into(),
                socket: "/run/b.sock".into(),
                read_only: false,
                snapshot: None,
                since: None,
                queues: None,
                shared: false,
                raw: false,
                uid: None,
                gid: None,
                mode: None,
                mount_id: None,
                incoming: false,
                managed: false,
                tpm: false,
                pid_file: None,
            },
        ),
        (r#"{"op":"exports"}"#, Request::Exports),
        (
            r#"{"op":"unexport","path":"a/b"}"#,
            Request::Unexport { socket: None, path: Some("a/b".into()), force: false },
        ),
        (
            r#"{"op":"create_disk","path":"a/b","size":512}"#,
            Request::CreateDisk { path: "a/b".into(), size: 512 },
        ),
        (
            r#"{"op":"disks","path":""}"#,
            Request::Disks { path: String::new(), after: 0, space: false, is_brief: false },
        ),
        (
            r#"{"op":"clone_disk","source":"a/b","path":"c"}"#,
            Request::CloneDisk {
                source: "a/b".into(),
                snapshot: None,
                path: "c".into(),
                accepts_damage: false,
            },
        ),
        (
            r#"{"op":"create_snapshots","all":[{"path":"a/b","name":"n"}]}"#,
            Request::CreateSnapshots {
                all: vec![SnapshotName { path: "a/b".into(), name: "n".into() }],
            },
        ),
    ];
    for (line, request) in cases {
        assert_eq!(from_str::<Request>(line).unwrap(), request);
        // The daemon ignores the keys of the dialect.
        assert_eq!(from_str::<Request>(&text(request.encode())).unwrap(), request);
    }
    assert!(from_str::<Request>(r#"{"op":"format"}"#).is_err());
}

#[test]
fn a_response_keeps_its_kind_and_a_daemon_of_the_last_release_is_asked_for_that() {
    assert_eq!(from_str::<Value>(&text(Request::Info.encode())).unwrap()["error_kind"], true);
    for response in [
        Response::Ok(Value::Null),
        Response::error(ErrorKind::NoSpace, "full"),
        Response::refused(ErrorKind::Busy, "busy"),
    ] {
        assert_eq!(Response::decode(&text(response.clone().encode())).unwrap(), response);
    }
}

#[test]
fn only_a_client_that_asks_gets_keepalives() {
    let gets = |line: &str| Request::decode(line).1.keepalive().is_some();
    assert!(gets(&text(Request::Sync.encode())));
    assert!(!gets(r#"{"op":"sync"}"#) && !gets(&text(Request::Info.encode())));
}

#[test]
fn the_text_of_an_error_never_gives_its_kind() {
    let not_a_disk = "/m/a is a plain file, not a disk; nothing was done. Disks are made by";
    for (response, kind) in [
        (json!({ "error": not_a_disk }), ErrorKind::Failed),
        (json!({ "error": not_a_disk, "kind": "not_found" }), ErrorKind::NotFound),
        (json!({ "refused": "", "kind": "new", "more": 1 }), ErrorKind::Other("new".into())),
    ] {
        assert_eq!(failure_kind(&response.to_string()), kind, "{response}");
    }
    for invalid in ["{}", "[]", r#"{"error":1}"#] {
        assert!(Response::decode(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn an_unknown_request_differs_from_an_invalid_one() {
    let kind = |line: &str| Request::decode(line).0.unwrap_err().kind;
    assert_eq!(kind(r#"{"op":"later"}"#), ErrorKind::UnknownRequest);
    assert_eq!(kind(r#"{"op":"export","protocol":"x"}"#), ErrorKind::Invalid);
    assert_eq!(Request::decode("[").1, Dialect::default());
}

#[test]
fn absent_null_and_unknown_keys_stay_as_they_are() {
    let corrupt: Host = unchanged(json!({ "slot": 4, "state": "corrupt", "is_self": false }));
    assert_eq!((corrupt.name(), &corrupt.state), (None, &HostState::Corrupt));
    unchanged::<Host>(json!({ "slot": 4, "state": "later", "known_by": null, "later": [1] }));
    unchanged::<ListedDisk>(json!({ "path": "a", "error": "damaged" }));
    let snapshot = json!({ "name": "s", "id": "1-2", "created": "", "size": 512 });
    assert_eq!(unchanged::<ListedSnapshot>(snapshot).space, None);
    let disk: Disk = unchanged(json!({
        "path": "a", "size": 512, "allocated": 0, "kept": null, "shared_max": null, "serial": "x",
        "writer": null, "multi_writer": false, "anchored": false, "flush_log": 0, "thick": false,
        "snapshots": [{
            "name": "s", "id": "1-2", "created": "", "size": 512, "allocated": 4096,
            "freed_min": 0, "freed_max": null, "later": true,
        }],
    }));
    assert_eq!(disk.snapshots[0].space.as_ref().map(|space| space.allocated), Some(4096));
}

#[test]
fn missing_and_hidden_keys_have_their_defaults() {
    let info: Overview = from_value(json!({ "pid": 7, "label": null, "pulse_ms": 9 })).unwrap();
    assert_eq!((info.mount.pid, info.properties.pulse_ms, &*info.properties.label), (7, 9, ""));
    assert_eq!((info.mount.program_replaced, info.unknown.0.len()), (false, 0));
    let new: NewExport = from_value(json!({ "socket": "/s", "not_yet": "used" })).unwrap();
    assert_eq!((new.not_yet.as_deref(), new.export.state), (Some("used"), None));
    assert_eq!(from_value::<Done>(json!({ "later": 1 })).unwrap(), Done);
    let wrong = from_value::<Disk>(json!({ "size": "large" })).unwrap_err().to_string();
    assert!(wrong.starts_with("size: "), "{wrong}");
}

#[test]
fn a_record_describes_its_keys() {
    let keys = [Overview::keys(), Host::keys()].concat();
    let described = |path: &str| {
        let key = keys.iter().find(|key| key.path == path).expect(path);
        (key.kind, key.unit, key.is_optional, key.is_nullable, key.meaning.as_str())
    };
    let silence = "how long this host has seen no new heartbeat of it";
    assert_eq!(described("silence_ms"), ("integer", "ms", true, true, silence));
    assert_eq!(described("reservation.unproven[]"), ("string", "", false, false, "a sentence"));
    assert_eq!(described("reservation.lun").4, "SCSI or NVMe identifier of the LUN");
    assert!(described("reservation.machines[].host").3);
}

#[test]
fn contiguous_equal_runs_are_joined() {
    let run = |start, length, offset: Option<u64>| MappedRun {
        start,
        length,
        offset,
        data: offset.is_some(),
        ..MappedRun::default()
    };
    assert_eq!(run(0, 5, None).joined(&run(5, 7, None)), Some(run(0, 12, None)));
    assert_eq!(run(0, 5, Some(9)).joined(&run(5, 7, Some(14))), Some(run(0, 12, Some(9))));
    assert_eq!(run(0, 5, Some(9)).joined(&run(5, 7, Some(15))), None, "elsewhere");
    assert_eq!(run(0, 5, None).joined(&run(6, 7, None)), None, "a gap");
    assert_eq!(run(0, 5, None).joined(&run(5, 7, Some(2))), None, "another kind");
    let run = |offset, length, data| ChangedRun { offset, length, data, ..ChangedRun::default() };
    assert_eq!(run(0, 5, true).joined(&run(5, 7, true)), Some(run(0, 12, true)));
    assert_eq!(run(0, 5, true).joined(&run(5, 7, false)), None);
    assert_eq!(run(0, 5, true).joined(&run(6, 7, true)), None);
}

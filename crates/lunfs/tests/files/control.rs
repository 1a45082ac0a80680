//! The control socket with misbehaving clients.

use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use lunfs_api::Request;
use lunfs_harness::{Fixture, Host, LIMIT};
use lunfs_needs::test_needs;
use lunfs_testkit::XorShift;
use serde_json::Value;

use super::send_request;

/// The connection limit of control/server.rs.
const CALLERS_MAX: usize = 64;

fn connect(host: &Host) -> UnixStream {
    let device = fs::metadata(&host.point).unwrap().dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stream = UnixStream::connect(format!("/run/lunfs/{major}-{minor}.sock")).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.set_write_timeout(Some(LIMIT)).unwrap();
    stream
}

/// Sends bytes and returns the whole response. The server cuts off overlong lines, so errors in
/// either direction are expected.
fn send_raw(host: &Host, bytes: &[u8]) -> String {
    let mut stream = connect(host);
    let _cut_off = stream.write_all(bytes);
    let _gone_already = stream.shutdown(Shutdown::Write);
    let mut response = Vec::new();
    let _cut_off = stream.read_to_end(&mut response);
    String::from_utf8(response).unwrap()
}

/// Checks that the control socket and file I/O still work.
fn assert_alive(host: &Host) {
    let info: Value = send_request(&host.point, &Request::Info).unwrap();
    assert!(info["stopped"].is_null(), "{info}");
    fs::write(host.path("alive"), b"yes").unwrap();
    assert_eq!(fs::read(host.path("alive")).unwrap(), b"yes");
}

#[test_needs(fuse)]
fn a_mount_survives_malformed_requests() {
    let fixture = Fixture::public();
    let host = fixture.mount("a");
    let deep = [b"[".repeat(50_000), b"\n".to_vec()].concat();
    let long = [b"x".repeat(3 << 20), b"\n".to_vec()].concat();
    let path = format!("{{\"op\":\"locks\",\"path\":\"{}\"}}\n", "a/".repeat(30_000));
    let far = r#"{"op":"unmount","force":1e99,"deadline_ms":18446744073709551616}"#;
    let inputs: [&[u8]; 8] = [
        b"",
        b"\n",
        b"\xff\xfe\n",
        b"{\"op\":\"info\"",
        &deep,
        &long,
        path.as_bytes(),
        far.as_bytes(),
    ];
    for bytes in inputs {
        let response = send_raw(&host, bytes);
        assert!(!response.contains("\"ok\""), "{response}");
    }
    let noise = XorShift::default();
    let request = br#"{"op":"locks","path":"a/b"}"#;
    for round in 0..300 {
        let mut line = request.to_vec();
        for _ in 0..=round % 4 {
            let at = noise.below(line.len() as u64) as usize;
            line[at] = noise.below(256) as u8;
        }
        send_raw(&host, &[line, b"\n".to_vec()].concat());
    }
    assert_alive(&host);
    fixture.unmount(host);
}

/// Each client used a descriptor and a buffer, forever if it never read its response.
#[test_needs(fuse)]
fn idle_clients_are_limited_and_release_their_connections() {
    let fixture = Fixture::public();
    let host = fixture.mount("a");
    let mut idle: Vec<UnixStream> = (0..CALLERS_MAX).map(|_| connect(&host)).collect();
    for stream in idle.iter_mut().take(20) {
        stream.write_all(b"{\"op\":\"in").unwrap();
    }
    let refused = send_raw(&host, b"{\"op\":\"info\"}\n");
    assert!(refused.contains("64 clients are connected"), "{refused}");
    fs::write(host.path("alive"), b"yes").unwrap();
    drop(idle);
    let mut response = String::new();
    while !response.contains("\"ok\"") {
        response = send_raw(&host, b"{\"op\":\"info\"}\n");
    }
    assert_alive(&host);
    fixture.unmount(host);
}

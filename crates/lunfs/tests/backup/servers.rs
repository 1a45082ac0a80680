//! Servers with their own certificates, rules and regions.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use lunfs_harness::wait_until;
use lunfs_needs::test_needs;

use super::proxy::Server;
use super::site::Site;

#[test_needs(fuse, restic)]
fn a_pin_that_a_self_signed_append_only_server_keeps_is_reported() {
    let mut site = Site::new("append-only");
    site.ok("for name in own other; do openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=nas \
         -addext subjectAltName=IP:127.0.0.1 -keyout $name.key -out $name; done");
    let serve =
        "exec rclone serve restic --config /dev/null --append-only --cert own --key own.key";
    let (_server, port) =
        Server::start(|port| site.shell(&format!("{serve} --addr 127.0.0.1:{port} served")));
    site.repository = format!("rest:https://127.0.0.1:{port}/");
    site.refused("RESTIC_CACERT=other lunfs backup init", "certificate");
    site.ok("export RESTIC_CACERT=$PWD/own; lunfs backup init; lunfs disk create a/d --size 3M
         put a/d 0 768; lunfs backup create a/d; lunfs backup mount a/d a/e; cmp a/d a/e; rm a/e");
    wait_until("the finding", || site.codes() == "pin_unused");
}

#[test_needs(fuse)]
fn s3_gets_its_region_and_a_checksum_and_is_quoted() {
    let (site, listener) = (Site::new("region"), TcpListener::bind("127.0.0.1:0").unwrap());
    let init = format!("lunfs backup init -r s3:http://{}/b", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten().map(BufReader::new) {
            let lines = client.by_ref().lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
            let len =
                head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            client.read_exact(&mut vec![0; len.unwrap_or(0)]).unwrap();
            let (status, body) = match ["/far/s3/", "/config", "PUT /b/keys", "content-md5"]
                .map(|part| head.contains(part))
            {
                [false, ..] => {
                    (400, "<Code>AuthorizationHeaderMalformed</Code><Region>far</Region>")
                }
                [_, true, ..] => (404, "<Code>NoSuchKey</Code>"),
                [.., true, true] => (403, "<Code>AccessDenied</Code><Message>unpaid</Message>"),
                _ => (200, ""),
            };
            let root = if status == 200 { "ListBucketResult" } else { "Error" };
            let head = format!("HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n");
            // In one write: the client of a HEAD closes as soon as it has the head.
            let reply = format!("{head}<{root}>{body}</{root}>");
            client.get_mut().write_all(reply.as_bytes()).unwrap();
        }
    });
    site.refused(&init, "unpaid");
}

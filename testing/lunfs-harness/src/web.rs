//! A web server for images: HEAD, GET and ranges, as nbdkit and qemu-img ask for them.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;

/// Serves a directory on localhost until the process exits. For files named `torn*`, range requests
/// that include `TORN_AT` fail.
pub fn serve(dir: &Path) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its number");
    let dir = dir.to_owned();
    thread::spawn(move || {
        for client in listener.incoming() {
            let (client, dir) = (client.expect("a client"), dir.clone());
            // A client may disconnect during a response.
            thread::spawn(move || drop(serve_client(&client, &dir)));
        }
    });
    address
}

pub const TORN_AT: usize = 1 << 20;

fn serve_client(client: &TcpStream, dir: &Path) -> std::io::Result<()> {
    let mut lines = BufReader::new(client).lines();
    while let Some(request) = lines.next().transpose()? {
        let mut range = None;
        for line in lines.by_ref() {
            let line = line?.to_lowercase();
            if line.is_empty() {
                break;
            }
            range = line.strip_prefix("range: bytes=").map(str::to_owned).or(range);
        }
        respond(client, dir, &request, range.as_deref())?;
    }
    Ok(())
}

fn respond(
    mut client: &TcpStream,
    dir: &Path,
    request: &str,
    range: Option<&str>,
) -> std::io::Result<()> {
    let mut words = request.split(' ');
    let (method, path) = (words.next(), words.next().unwrap_or_default());
    let path = path.split('?').next().unwrap_or_default();
    let file: PathBuf = dir.join(path.trim_start_matches('/'));
    let Ok(all) = fs::read(file) else {
        return client.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    };
    let part = range.and_then(|range| {
        let (first, last) = range.split_once('-')?;
        let first = first.parse::<usize>().ok()?;
        Some((first, last.parse().map_or(all.len(), |last: usize| all.len().min(last + 1))))
    });
    let (first, end) = part.unwrap_or((0, all.len()));
    if path.starts_with("/torn") && part.is_some() && (first..end).contains(&TORN_AT) {
        return client.write_all(b"HTTP/1.1 503 Overloaded\r\nContent-Length: 0\r\n\r\n");
    }
    let status = if part.is_some() { "206 Partial Content" } else { "200 OK" };
    write!(client, "HTTP/1.1 {status}\r\nAccept-Ranges: bytes\r\n")?;
    if part.is_some() {
        write!(client, "Content-Range: bytes {first}-{}/{}\r\n", end - 1, all.len())?;
    }
    write!(client, "Content-Length: {}\r\n\r\n", end - first)?;
    if method == Some("GET") {
        client.write_all(&all[first..end])?;
    }
    Ok(())
}

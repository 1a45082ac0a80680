//! A repository behind rclone's REST server and a slow link, on the loopback.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use xtask::shell;

use crate::prove::wait_until;

const BYTES_PER_SECOND: f64 = 20e6;
const ROUND_TRIP: Duration = Duration::from_millis(30);
/// A thread that has overslept makes up for this much.
const SLACK: Duration = Duration::from_millis(5);

/// It ends on drop.
pub struct SlowRepository {
    server: Child,
    port: u16,
}

impl SlowRepository {
    /// Serves a directory.
    pub fn serve(directory: &Path) -> Result<SlowRepository> {
        let behind = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut rclone = shell::command("rclone", ["serve", "restic", "--config=/dev/null"]);
        rclone.arg(format!("--addr={behind}")).arg(directory).stderr(Stdio::null());
        let (server, link) = (rclone.spawn().context("rclone")?, TcpListener::bind("127.0.0.1:0")?);
        let repository = SlowRepository { server, port: link.local_addr()?.port() };
        wait_until("rclone", || Ok(TcpStream::connect(behind).is_ok()))?;
        let free_at = Arc::new(Mutex::new(Instant::now()));
        thread::spawn(move || -> io::Result<()> {
            loop {
                let (client, server) = (link.accept()?.0, TcpStream::connect(behind)?);
                forward(client.try_clone()?, server.try_clone()?, |_| ROUND_TRIP);
                let free_at = Arc::clone(&free_at);
                forward(server, client, move |len| {
                    let (mut free_at, now) = (free_at.lock().expect("no panic"), Instant::now());
                    let start = now.checked_sub(SLACK).unwrap_or(now).max(*free_at);
                    *free_at = start + Duration::from_secs_f64(len as f64 / BYTES_PER_SECOND);
                    free_at.saturating_duration_since(now)
                });
            }
        });
        Ok(repository)
    }

    /// Its `RESTIC_REPOSITORY`.
    pub fn location(&self) -> String {
        format!("rest:http://127.0.0.1:{}/", self.port)
    }
}

impl Drop for SlowRepository {
    fn drop(&mut self) {
        drop((self.server.kill(), self.server.wait()));
    }
}

/// Copies one direction of a connection, each part after a delay.
fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    delay: impl Fn(usize) -> Duration + Send + 'static,
) {
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        drop(to.set_nodelay(true));
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            thread::sleep(delay(len));
            if to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both)
    });
}

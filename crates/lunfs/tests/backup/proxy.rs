//! A server on the loopback, and a proxy before it that spoils some of its answers.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lunfs_harness::wait_until;

/// One in this many answers is spoilt.
const PERIOD: u64 = 17;
/// Longer than the `--timeout` of the tests.
const STALL: Duration = Duration::from_secs(4);

/// Counts the answers.
pub static ANSWERS: AtomicU64 = AtomicU64::new(0);

/// A process that is killed on drop.
pub struct Server {
    process: Child,
}

impl Server {
    /// Starts the command that `command` makes for a free port, and waits for that.
    pub fn start(command: impl Fn(u16) -> Command) -> (Server, u16) {
        let attempt = |_| {
            let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            Some((Server::at(&mut command(port), port)?, port))
        };
        // Another test may take the port.
        (0..10).find_map(attempt).unwrap()
    }

    /// Starts a command, and waits until it listens at `port`. `None`: it has ended.
    fn at(command: &mut Command, port: u16) -> Option<Server> {
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let mut server = Server { process };
        let listens = || TcpStream::connect(("127.0.0.1", port)).is_ok();
        wait_until("the server", || server.process.try_wait().unwrap().is_some() || listens());
        server.process.try_wait().unwrap().is_none().then_some(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop((self.process.kill(), self.process.wait()));
    }
}

/// Returns the port of a proxy for the server at `port`.
pub fn spoiling(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || {
                drop((std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
            });
            std::thread::spawn(move || {
                drop((answer(&server, &client), client.shutdown(Shutdown::Both)));
            });
        }
    });
    own
}

/// The server has done the work of a request whose answer is spoilt.
fn answer(mut server: &TcpStream, mut client: &TcpStream) -> std::io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    client.set_nodelay(true)?;
    loop {
        let len = server.read(&mut buffer)?;
        let is_first = buffer[..len].starts_with(b"HTTP/1.1 ");
        let number = if is_first { ANSWERS.fetch_add(1, Ordering::Relaxed) + 1 } else { 1 };
        match (len, number % PERIOD, number / PERIOD % 8) {
            (0, ..) => return Ok(()),
            (_, 1.., _) => client.write_all(&buffer[..len])?,
            (_, _, 2) => {
                std::thread::sleep(STALL);
                return Ok(());
            }
            (_, _, 1 | 3 | 5) => return client.write_all(&buffer[..len - 1]),
            _ => return client.write_all(b"HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n"),
        }
    }
}

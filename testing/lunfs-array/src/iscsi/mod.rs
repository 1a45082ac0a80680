//! The iSCSI target (RFC 7143). It listens on 127.0.0.1 only, because it has no authentication.
//!
//! Each portal is a portal group and target port of its own, numbered from 1. All of them lead to
//! one logical unit, LUN 0.

mod connection;
mod login;
mod network;
mod pdu;
mod sender;
mod session;
mod transfer;

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crate::scsi::{Nexus, Paths};
use crate::server::PORTALS_MAX;
use crate::unit::Unit;
use connection::Connection;
use network::Network;

/// The name and the portals of a target.
#[derive(Clone, Debug)]
pub struct TargetConfig {
    /// The iSCSI name.
    pub name: String,
    /// The portals; the first has the number 1.
    pub portals: Vec<Portal>,
}

impl TargetConfig {
    /// The default iSCSI name.
    pub const NAME: &str = "iqn.2026-01.test.lunfs:array";

    /// A target with the default name and `count` portals on free ports.
    pub fn with_portals(count: usize) -> Self {
        Self { name: Self::NAME.into(), portals: vec![Portal::default(); count] }
    }
}

/// A TCP port of the target.
#[derive(Clone, Debug, Default)]
pub struct Portal {
    /// The port on 127.0.0.1; 0 chooses a free one.
    pub port: u16,
    /// `HOST` or `HOST:PORT` for SendTargets, if initiators reach the portal by another address.
    pub advertise: Option<String>,
}

impl Portal {
    fn address(&self) -> String {
        match self.advertise.as_deref().unwrap_or("127.0.0.1") {
            address if address.contains(':') => address.into(),
            host => format!("{host}:{}", self.port),
        }
    }
}

/// A running target. Dropping it closes its ports and connections.
pub struct Target {
    shared: Arc<Shared>,
    listeners: Vec<JoinHandle<()>>,
}

struct Shared {
    unit: Unit,
    name: String,
    portals: Vec<Portal>,
    network: Network,
}

impl Target {
    /// Serves `unit`. The portals accept connections on return.
    pub fn start(unit: Unit, config: TargetConfig) -> io::Result<Self> {
        let TargetConfig { name, mut portals } = config;
        if !(1..=PORTALS_MAX.into()).contains(&portals.len()) {
            let problem = format!("a target has 1 to {PORTALS_MAX} portals");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        let sockets = portals.iter_mut().map(listen).collect::<io::Result<Vec<_>>>()?;
        let shared = Arc::new(Shared { unit, name, portals, network: Network::default() });
        let listeners = (1..).zip(sockets).map(|(portal, socket)| {
            let shared = shared.clone();
            thread::spawn(move || accept_connections(&shared, portal, &socket))
        });
        Ok(Self { listeners: listeners.collect(), shared })
    }

    /// The logical unit, for its faults, state and log.
    pub fn unit(&self) -> &Unit {
        &self.shared.unit
    }

    /// The iSCSI name.
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// The TCP ports, in the order of the portals.
    pub fn ports(&self) -> Vec<u16> {
        self.shared.portals.iter().map(|portal| portal.port).collect()
    }

    /// The nexuses that are logged in.
    pub fn sessions(&self) -> Vec<Nexus> {
        self.shared.network.sessions()
    }

    /// Makes `paths` a black hole, for new logins too. Commands in the array still execute. What
    /// either side sends arrives when the paths are restored, if its session still exists.
    pub fn cut(&self, paths: Paths) {
        self.shared.network.cut(paths);
    }

    /// Undoes every cut that lies wholly within `paths`.
    pub fn restore(&self, paths: &Paths) {
        self.shared.network.restore(paths);
    }

    /// Closes the sessions on `paths`, which aborts their commands. Initiators may log in again.
    pub fn disconnect(&self, paths: &Paths) {
        self.shared.network.disconnect(paths);
    }

    /// Closes all connections, then does [`Unit::power_loss`].
    pub fn power_loss(&self) -> io::Result<()> {
        self.shared.network.while_disconnected(|| self.unit().power_loss())
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        self.shared.network.stop();
        for (portal, listener) in self.shared.portals.iter().zip(self.listeners.drain(..)) {
            // Only a connection wakes a thread in `accept`.
            if !listener.is_finished()
                && TcpStream::connect((Ipv4Addr::LOCALHOST, portal.port)).is_ok()
            {
                let _ = listener.join();
            }
        }
    }
}

impl Shared {
    /// The answer to `SendTargets=wanted`.
    fn send_targets(&self, wanted: &str) -> Vec<(String, String)> {
        if !["All", "", &self.name].contains(&wanted) {
            return Vec::new();
        }
        let addresses = (1..)
            .zip(&self.portals)
            .map(|(tag, portal)| ("TargetAddress".into(), format!("{},{tag}", portal.address())));
        [("TargetName".into(), self.name.clone())].into_iter().chain(addresses).collect()
    }
}

/// Binds the portal's port and notes which one was chosen.
fn listen(portal: &mut Portal) -> io::Result<TcpListener> {
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, portal.port))
        .map_err(|error| io::Error::new(error.kind(), format!("port {}: {error}", portal.port)))?;
    portal.port = socket.local_addr()?.port();
    Ok(socket)
}

fn accept_connections(target: &Arc<Shared>, portal: u16, socket: &TcpListener) {
    for stream in socket.incoming().take_while(|_| !target.network.is_stopped()).flatten() {
        if let Ok(link) = target.network.add(&stream) {
            let connection = Connection { target: target.clone(), link, portal, stream };
            thread::spawn(move || connection.serve());
        }
    }
}

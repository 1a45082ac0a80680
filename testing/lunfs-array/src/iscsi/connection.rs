//! The thread of one TCP connection, from the login to the loss of its nexus.

use std::io::{self, BufReader};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use super::Shared;
use super::login::{Login, Parameters, Progress};
use super::network::LinkId;
use super::pdu::{Pdu, field, protocol_error};
use super::sender::Sender;
use super::session::Session;
use crate::scsi::Nexus;

const LOGIN_REQUESTS_MAX: usize = 16;
/// How often a login on a cut path checks whether the path is back.
const CUT_POLL: Duration = Duration::from_millis(50);

pub struct Connection {
    pub target: Arc<Shared>,
    pub link: LinkId,
    pub portal: u16,
    pub stream: TcpStream,
}

/// Also after a panic: a later login and the end of the target wait for the removal.
impl Drop for Connection {
    fn drop(&mut self) {
        self.target.network.remove(self.link);
    }
}

impl Connection {
    /// Serves the connection until it ends.
    pub fn serve(self) {
        let result = self.log_in_and_serve();
        if let Some(error) = result.err().filter(|e| e.kind() == io::ErrorKind::InvalidData) {
            eprintln!("lunfs-array: closed a connection to portal {}: {error}", self.portal);
        }
    }

    fn log_in_and_serve(&self) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        let mut reader = BufReader::with_capacity(64 << 10, &self.stream);
        let mut sender = Sender::new(self.stream.try_clone()?);
        let parameters = self.log_in(&mut reader, &mut sender)?;
        let (nexus, is_discovery) = (self.nexus(&parameters), parameters.is_discovery);
        let session = Session::new(self, nexus.clone(), parameters, sender);
        let result = session.serve(&mut reader);
        if !is_discovery {
            self.target.unit.lose_nexus(&nexus);
        }
        result
    }

    fn log_in(&self, reader: &mut impl io::Read, sender: &mut Sender) -> io::Result<Parameters> {
        let mut login = Login::new(&self.target.name, self.portal);
        for _ in 0..LOGIN_REQUESTS_MAX {
            let request = Pdu::read(reader)?;
            sender.exp_cmd_sn = request.get(field::CMD_SN);
            let (response, progress) = login.respond(&request);
            let nexus = self.nexus(&login.parameters);
            self.wait_while_cut(&nexus)?;
            if progress == Progress::Complete {
                if !login.parameters.is_discovery {
                    self.target.network.bind(self.link, &nexus)?;
                }
                let tsih = (self.link % u64::from(u16::MAX)) as u16 + 1;
                sender.send([response.with_bytes(14, &tsih.to_be_bytes())])?;
                return Ok(login.parameters);
            }
            sender.send([response])?;
            if progress == Progress::Failed {
                return Err(protocol_error("the login was refused"));
            }
        }
        Err(protocol_error("the login takes too many requests"))
    }

    /// Fails if the initiator gives up first: when the path is restored, an abandoned login must
    /// not reinstate the session of a later one.
    fn wait_while_cut(&self, nexus: &Nexus) -> io::Result<()> {
        self.stream.set_read_timeout(Some(CUT_POLL))?;
        while self.target.network.is_cut(nexus) {
            match self.stream.peek(&mut [0]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        }
        self.stream.set_read_timeout(None)
    }

    fn nexus(&self, parameters: &Parameters) -> Nexus {
        Nexus::new(&parameters.initiator, parameters.isid, self.portal)
    }
}

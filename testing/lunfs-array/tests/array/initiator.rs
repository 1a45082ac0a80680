//! An iSCSI initiator that is just large enough for the tests.

use std::io::{Read, Write};
use std::net::TcpStream;

use lunfs_array::TargetConfig;

use crate::cdb::{self, Command};
use crate::fixture::{Code, GOOD, PATIENCE, number};

const SEGMENT_LEN: usize = 4096;
pub const BURST_LEN: usize = 16384;

#[derive(Clone, Debug, PartialEq)]
pub struct Pdu {
    pub header: [u8; 48],
    pub data: Vec<u8>,
}

impl Pdu {
    pub fn new(opcode: u8, flags: u8, data: &[u8]) -> Self {
        let mut header = [0; 48];
        header[..2].copy_from_slice(&[opcode, flags]);
        Self { header, data: data.into() }.with(4, data.len() as u32)
    }

    pub fn with(mut self, offset: usize, value: u32) -> Self {
        self.header[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
        self
    }

    pub fn get(&self, offset: usize) -> u32 {
        number(&self.header[offset..offset + 4]) as u32
    }

    pub fn text(&self) -> Vec<&str> {
        str::from_utf8(&self.data).unwrap().split_terminator('\0').collect()
    }
}

pub struct Answer {
    pub tag: u32,
    pub code: Code,
    pub data: Vec<u8>,
    pub response: Pdu,
}

pub struct Initiator {
    pub stream: TcpStream,
    pub lun: u8,
    pub cmd_sn: u32,
    last_tag: u32,
}

impl Initiator {
    pub fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        // The command numbers wrap around during most tests.
        Self { stream, lun: 0, cmd_sn: u32::MAX - 2, last_tag: 0 }
    }

    /// A normal session with the ISID 1.
    pub fn log_in(port: u16, name: &str) -> Self {
        let mut initiator = Self::connect(port);
        initiator.start_login(name);
        assert_eq!(initiator.receive().unwrap().get(36), 0);
        initiator
    }

    /// A session whose unit attentions are cleared.
    pub fn ready(port: u16, name: &str) -> Self {
        let mut initiator = Self::log_in(port, name);
        assert!((0..4).any(|_| initiator.send(&cdb::test_unit_ready()) == GOOD));
        initiator
    }

    pub fn start_login(&mut self, name: &str) {
        let target = TargetConfig::NAME;
        let limits = format!("MaxRecvDataSegmentLength={SEGMENT_LEN} MaxBurstLength={BURST_LEN}");
        self.request_login(0x87, &format!("InitiatorName={name} TargetName={target} {limits}"));
    }

    /// `keys` are separated by spaces.
    pub fn request_login(&mut self, flags: u8, keys: &str) {
        let text = keys.replace(' ', "\0") + "\0";
        self.request(Pdu::new(0x43, flags, text.as_bytes()).with(12, 1 << 16));
    }

    /// Numbers a request, sends it and returns its task tag.
    pub fn request(&mut self, pdu: Pdu) -> u32 {
        self.last_tag += 1;
        let pdu = pdu.with(16, self.last_tag).with(24, self.cmd_sn);
        self.cmd_sn = self.cmd_sn.wrapping_add((pdu.header[0] & 0x40 == 0).into());
        self.transmit(&pdu);
        self.last_tag
    }

    pub fn transmit(&mut self, pdu: &Pdu) {
        let mut bytes = [&pdu.header[..], &pdu.data].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        self.stream.write_all(&bytes).unwrap();
    }

    /// The next PDU, or `None` if the target has closed the connection.
    pub fn receive(&mut self) -> Option<Pdu> {
        let mut header = [0; 48];
        if let Err(error) = self.stream.read_exact(&mut header) {
            assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the target is silent");
            return None;
        }
        let len = number(&header[5..8]) as usize;
        assert!(len <= SEGMENT_LEN);
        let mut data = vec![0; len.next_multiple_of(4)];
        self.stream.read_exact(&mut data).unwrap();
        data.truncate(len);
        Some(Pdu { header, data })
    }

    /// Sends a command with one segment of immediate data, or for a megabyte of data-in.
    pub fn start(&mut self, command: &Command) -> u32 {
        let (flags, len) = match command.data.len() {
            0 => (0xc1, 1 << 20),
            len => (0xa1, len),
        };
        let immediate = &command.data[..command.data.len().min(SEGMENT_LEN)];
        let mut pdu = Pdu::new(0x01, flags, immediate).with(20, len as u32);
        pdu.header[9] = self.lun;
        pdu.header[32..32 + command.cdb.len()].copy_from_slice(&command.cdb);
        self.request(pdu)
    }

    pub fn send_burst(&mut self, r2t: &Pdu, data: &[u8]) {
        let (start, len) = (r2t.get(40) as usize, r2t.get(44) as usize);
        assert!(len <= BURST_LEN);
        for (index, segment) in data[start..start + len].chunks(SEGMENT_LEN).enumerate() {
            let flags = if (index + 1) * SEGMENT_LEN >= len { 0x80 } else { 0 };
            let pdu = Pdu::new(0x05, flags, segment).with(16, r2t.get(16)).with(20, r2t.get(20));
            let offset = start + index * SEGMENT_LEN;
            self.transmit(&pdu.with(36, index as u32).with(40, offset as u32));
        }
    }

    /// Transfers data until the next SCSI Response.
    pub fn finish(&mut self, data_out: &[u8]) -> Answer {
        let mut data = Vec::new();
        loop {
            let pdu = self.receive().unwrap();
            match (pdu.header[0], &pdu.data[..]) {
                (0x31, _) => self.send_burst(&pdu, data_out),
                (0x25, segment) => {
                    assert_eq!(pdu.get(40) as usize, data.len());
                    data.extend(segment);
                    assert!(data.len() % BURST_LEN != 0 || pdu.header[1] == 0x80);
                }
                (0x21, sense) => {
                    let code = match pdu.header[3] {
                        0x02 => Code::from_be_bytes([0, sense[4], sense[14], sense[15]]),
                        status => status.into(),
                    };
                    return Answer { tag: pdu.get(16), code, data, response: pdu };
                }
                (other, _) => panic!("unexpected opcode {other:#x}"),
            }
        }
    }

    /// Fails if another command is answered first.
    pub fn execute(&mut self, command: &Command) -> Answer {
        let tag = self.start(command);
        let answer = self.finish(&command.data);
        assert_eq!(answer.tag, tag);
        answer
    }

    pub fn send(&mut self, command: &Command) -> Code {
        self.execute(command).code
    }

    /// Requests a task management function and returns the response code.
    pub fn manage(&mut self, function: u8, tag: u32) -> u8 {
        let request = Pdu::new(0x42, 0x80 | function, &[]).with(20, tag);
        self.request(request.with(32, self.cmd_sn.wrapping_sub(1)));
        let response = self.receive().unwrap();
        assert_eq!(response.header[0], 0x22);
        response.header[2]
    }
}

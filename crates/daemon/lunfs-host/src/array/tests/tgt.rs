//! The probe against tgt, a target that announces COMPARE AND WRITE without having it, and whose
//! reservations admit UNMAP. The paths are iSCSI sessions of a minimal initiator.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{self, Child, Stdio};
use std::sync::Mutex;

use lunfs_harness::needs::TGT;

use super::probe::{examine, faults};
use super::*;
use crate::array::probe::Subject;

const TARGET: &str = "iqn.2026-01.test.lunfs:tgt";

/// A tgtd on the loopback, with an image as LUN 1.
struct Tgt {
    daemon: Child,
    port: u16,
}

fn program(name: &str) -> process::Command {
    let mut command = process::Command::new(format!("{TGT}/usr/sbin/{name}"));
    command.env(
        "LD_LIBRARY_PATH",
        format!("{TGT}/usr/lib/x86_64-linux-gnu:{TGT}/lib/x86_64-linux-gnu"),
    );
    command
}

impl Tgt {
    fn start(image: &Scratch) -> Tgt {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let mut daemon = program("tgtd");
        daemon.args(format!("-f -C {} --iscsi portal=127.0.0.1:{port}", port % 32768).split(' '));
        let tgt = Tgt { daemon: daemon.stderr(Stdio::null()).spawn().unwrap(), port };
        let is_up = (0..600).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            tgt.admin(&format!("--mode target --op new --targetname {TARGET}"))
        });
        let image = image.path().display();
        assert!(is_up && tgt.admin(&format!("--mode logicalunit --op new --lun 1 -b {image}")));
        assert!(tgt.admin("--mode logicalunit --op update --lun 1 --params thin_provisioning=1"));
        assert!(tgt.admin("--mode target --op bind --initiator-address 127.0.0.1"));
        tgt
    }

    fn admin(&self, request: &str) -> bool {
        let line = format!("-C {} --lld iscsi --tid 1 {request}", self.port % 32768);
        program("tgtadm").args(line.split(' ')).output().unwrap().status.success()
    }
}

impl Drop for Tgt {
    fn drop(&mut self) {
        drop((self.daemon.kill(), self.daemon.wait()));
        for suffix in ["", ".lock"] {
            drop(std::fs::remove_file(format!(
                "/var/run/tgtd/socket.{}{suffix}",
                self.port % 32768
            )));
        }
    }
}

impl Topology for Tgt {
    fn list(&self) -> Vec<PathName> {
        [1, 2].map(|instance| PathName { device: format!("sd{instance}"), instance }).into()
    }

    fn transport(&self, path: &PathName) -> Box<dyn Transport> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        let keys =
            format!("InitiatorName={TARGET}-client\0TargetName={TARGET}\0SessionType=Normal\0");
        let mut login = [0; 48];
        (login[0], login[1], login[8], login[13]) = (0x43, 0x87, 0x80, path.instance as u8);
        transmit(&mut stream, login, keys.as_bytes());
        assert_eq!(receive(&mut stream).0[36..38], [0, 0]);
        Box::new(Session(Mutex::new((stream, 0))))
    }

    fn ports(&self, path: &PathName) -> Vec<Port> {
        vec![Port::new(path.device.clone(), "running", "")]
    }

    fn is_removed(&self) -> bool {
        false
    }
}

/// A connection and its next command number. One command at a time, with immediate data only.
struct Session(Mutex<(TcpStream, u32)>);

impl Transport for Session {
    fn execute(&self, command: &Command) -> Outcome {
        let (stream, number) = &mut *self.0.lock().unwrap();
        let (flags, len, out) = match &command.transfer {
            Transfer::None => (0x81, 0, &[][..]),
            Transfer::In(len) => (0xc1, *len, &[][..]),
            Transfer::Out(data) => (0xa1, data.len(), &data[..]),
        };
        let mut header = [0; 48];
        (header[0], header[1], header[9]) = (0x01, flags, 1);
        header[16..28]
            .copy_from_slice(&[*number, len as u32, *number].map(u32::to_be_bytes).concat());
        header[32..32 + command.bytes.len()].copy_from_slice(&command.bytes);
        *number += 1;
        transmit(stream, header, out);
        let mut response = Response::default();
        loop {
            let (header, segment) = receive(stream);
            match header[0] & 0x3f {
                0x25 => response.data.extend(segment),
                0x21 => response.sense = segment.get(2..).unwrap_or_default().into(),
                other => panic!("unexpected opcode {other:#x}"),
            }
            if header[0] & 0x3f == 0x21 || header[1] & 1 != 0 {
                return Outcome::of(Response { status: header[3], ..response });
            }
        }
    }
}

fn transmit(stream: &mut TcpStream, mut header: [u8; 48], data: &[u8]) {
    header[4..8].copy_from_slice(&(data.len() as u32).to_be_bytes());
    let mut bytes = [&header[..], data].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    stream.write_all(&bytes).unwrap();
}

fn receive(stream: &mut TcpStream) -> ([u8; 48], Vec<u8>) {
    let mut header = [0; 48];
    stream.read_exact(&mut header).unwrap();
    let len = u32::from_be_bytes([0, header[5], header[6], header[7]]) as usize;
    let mut data = vec![0; len.next_multiple_of(4)];
    stream.read_exact(&mut data).unwrap();
    data.truncate(len);
    (header, data)
}

#[test_needs(tgt)]
fn the_probe_finds_what_tgt_lacks() {
    let image = Scratch::image("tgt", SIZE);
    let source = Arc::new(Source::open(image.path(), Access::ReadWrite).unwrap());
    let findings = block_on(async {
        let support = Array::over(Box::new(Tgt::start(&image)), &source, crate::array::scsi::probe);
        examine(&array(support.await.unwrap()), true).await
    });
    let expected = [
        Subject::UnregisteredUnmap,
        Subject::Preempt,
        Subject::Persistence,
        Subject::CompareAndWrite,
    ];
    // Whether tgt answers an UNMAP with an error depends on a race between its threads.
    let mut found = faults(&findings);
    found.retain(|subject| *subject != Subject::Unmap);
    assert_eq!((found, &findings.error), (expected.into(), &None), "{findings:#?}");
    assert_eq!(findings.verdict().text, "one machine only: the array has no PREEMPT AND ABORT");
}

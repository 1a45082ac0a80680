//! A connection to QEMU's monitor, in the QEMU Machine Protocol (QMP).

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

/// The monitor does not reply while QEMU completes a migration.
const REPLY_LIMIT: Duration = Duration::from_secs(120);

/// A monitor that accepts commands.
pub struct Qmp {
    stream: BufReader<UnixStream>,
    /// When QEMU last stopped its guest, as of the last reply.
    pub stopped: Option<SystemTime>,
}

impl Qmp {
    /// The options that make QEMU listen on `socket`.
    pub fn arguments(socket: &Path) -> [String; 2] {
        ["-qmp".into(), format!("unix:{},server=on,wait=off", socket.display())]
    }

    /// Connects to a running QEMU.
    pub fn connect(socket: &Path) -> Result<Qmp> {
        let stream = UnixStream::connect(socket).with_context(|| socket.display().to_string())?;
        stream.set_read_timeout(Some(REPLY_LIMIT))?;
        let mut qmp = Qmp { stream: BufReader::new(stream), stopped: None };
        qmp.execute("qmp_capabilities", json!({}))?;
        Ok(qmp)
    }

    /// Executes a command and returns its result.
    pub fn execute(&mut self, command: &str, arguments: Value) -> Result<Value> {
        let request = json!({ "execute": command, "arguments": arguments });
        let context = || format!("QMP command {command}");
        self.stream.get_mut().write_all(format!("{request}\n").as_bytes()).with_context(context)?;
        for line in (&mut self.stream).lines() {
            let mut reply: Value = serde_json::from_str(&line.with_context(context)?)?;
            if reply["event"] == "STOP" {
                self.stopped = time_of(&reply["timestamp"]);
            }
            if let Some(why) = reply["error"]["desc"].as_str() {
                bail!("QEMU refused {command}: {why}");
            }
            if let Some(result) = reply.get_mut("return") {
                return Ok(result.take());
            }
        }
        bail!("QEMU ended during {command}")
    }
}

fn time_of(timestamp: &Value) -> Option<SystemTime> {
    let seconds = Duration::from_secs(timestamp["seconds"].as_u64()?);
    let rest = Duration::from_micros(timestamp["microseconds"].as_u64()?);
    Some(SystemTime::UNIX_EPOCH + seconds + rest)
}

//! A logical unit in a directory of its own, and hosts that send commands to it in-process.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lunfs_array::{Completion, Config, Lost, Nexus, Status, Unit};

use crate::cdb::{self, Command};

pub const BLOCKS: u64 = 8192;
/// The bound of waits that end at once unless the array is broken.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A status code, or for CHECK CONDITION the sense key, ASC and ASCQ as one number.
pub type Code = u32;
pub const GOOD: Code = 0x00;
pub const CONFLICT: Code = 0x18;
pub const TASK_ABORTED: Code = 0x40;
pub const INVALID_OPCODE: Code = 0x05_2000;
pub const INVALID_CDB: Code = 0x05_2400;
pub const INVALID_PARAMETER: Code = 0x05_2600;
pub const POWER_ON: Code = 0x06_2900;
pub const UNIT_RESET: Code = 0x06_2903;
pub const NEXUS_LOSS: Code = 0x06_2907;
pub const RESERVATIONS_PREEMPTED: Code = 0x06_2a03;
pub const RESERVATIONS_RELEASED: Code = 0x06_2a04;
pub const REGISTRATIONS_PREEMPTED: Code = 0x06_2a05;

pub fn code(completion: &Completion) -> Code {
    match &completion.sense[..] {
        _ if completion.status != Status::CheckCondition => completion.status as Code,
        sense => Code::from_be_bytes([0, sense[2], sense[12], sense[13]]),
    }
}

pub fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number * 256 + u64::from(*byte))
}

pub struct Directory(PathBuf);

impl Directory {
    pub fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("lunfs-array-{}-{count}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub struct Array {
    pub unit: Unit,
    pub directory: Directory,
}

impl Array {
    pub fn new() -> Self {
        Self::with(Config::default())
    }

    pub fn with(config: Config) -> Self {
        let directory = Directory::new();
        let unit = Unit::create(&directory.path().join("lun"), BLOCKS * 512, config).unwrap();
        Self { unit, directory }
    }

    pub fn image(&self) -> PathBuf {
        self.directory.path().join("lun")
    }

    /// A host that has seen the power on.
    pub fn host(&self, name: &str) -> Host {
        self.path(Nexus::new(name, 1, 1))
    }

    pub fn path(&self, nexus: Nexus) -> Host {
        let host = Host { unit: self.unit.clone(), nexus };
        assert_eq!(host.attentions(), [POWER_ON]);
        host
    }

    /// Hosts `a`, `b` and `c` with the keys 1, 2 and 3. `a` has reserved with the type `kind`.
    pub fn reserved(&self, kind: u8) -> [Host; 3] {
        let hosts = ["a", "b", "c"].map(|name| self.host(name));
        for (key, host) in (1..).zip(&hosts) {
            host.ok(&cdb::register(key));
        }
        hosts[0].ok(&cdb::reserve(kind, 1));
        hosts
    }
}

#[derive(Clone)]
pub struct Host {
    pub unit: Unit,
    pub nexus: Nexus,
}

impl Host {
    pub fn execute(&self, command: &Command) -> Result<Completion, Lost> {
        self.unit.execute(&self.nexus, &command.cdb, &command.data)
    }

    pub fn send(&self, command: &Command) -> Code {
        code(&self.execute(command).unwrap())
    }

    /// Lets a command arrive, and returns the function that lets it continue.
    pub fn delayed(&self, command: Command) -> impl FnOnce() -> Result<Code, Lost> + use<> {
        let task = self.unit.submit(&self.nexus, &command.cdb);
        move || task.run(&command.data).map(|completion| code(&completion))
    }

    #[track_caller]
    pub fn ok(&self, command: &Command) -> Vec<u8> {
        let completion = self.execute(command).unwrap();
        assert_eq!(code(&completion), GOOD);
        completion.data_in
    }

    pub fn first_byte(&self, lba: u64) -> u8 {
        self.ok(&cdb::read(lba, 1))[0]
    }

    /// Clears and returns the pending unit attentions.
    pub fn attentions(&self) -> Vec<Code> {
        let codes = (0..16).map(|_| self.send(&cdb::test_unit_ready()));
        codes.take_while(|code| *code != GOOD).collect()
    }

    pub fn keys(&self) -> Vec<u64> {
        self.ok(&cdb::reserve_in(cdb::READ_KEYS))[8..].chunks(8).map(number).collect()
    }

    pub fn generation(&self) -> u64 {
        number(&self.ok(&cdb::reserve_in(cdb::READ_KEYS))[..4])
    }

    /// The key and the type of the reservation.
    pub fn reservation(&self) -> Option<(u64, u8)> {
        let data = self.ok(&cdb::reserve_in(cdb::READ_RESERVATION));
        (number(&data[4..8]) == 16).then(|| (number(&data[8..16]), data[21]))
    }
}

//! The properties of a logical unit, including the switches that make it a lesser array.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

/// What the logical unit supports. The default is an array with every feature and no write cache.
#[derive(Clone, Debug)]
pub struct Config {
    /// The logical block length in bytes: 512 or 4096.
    pub block_size: u32,
    /// Whether writes stay in a volatile cache until FUA or SYNCHRONIZE CACHE. The cache is lost at
    /// a simulated power loss and when the unit or its process ends.
    pub write_cache: bool,
    /// The DPOFUA bit. Without it, a command with DPO or FUA is refused.
    pub fua: bool,
    /// MAXIMUM COMPARE AND WRITE LENGTH in blocks. With 0 the command is unknown.
    pub compare_and_write_blocks: u8,
    /// Whether PERSISTENT RESERVE IN and OUT are known.
    pub reservations: bool,
    /// What happens to reservations at a power loss.
    pub persistence: Persistence,
    /// The TAS bit: a command aborted through another I_T nexus ends with TASK ABORTED. Without
    /// it, the command gets no answer and its nexus a unit attention.
    pub task_aborted_status: bool,
    /// Reports every unit attention before a reservation conflict, as LIO does. SAM-5 puts only
    /// those for resets and nexus loss (ASC 29h) first.
    pub attention_before_conflict: bool,
    /// How long PREEMPT AND ABORT waits for writes in the backing store. Then it answers ABORTED
    /// COMMAND, with the key removed and the writes still running, as SPDK does.
    pub abort_limit: Option<Duration>,
    /// To whom a registration gives access.
    pub admission: Admission,
    /// Reports asymmetric access (ALUA). Odd portals belong to controller 1, even ones to 2.
    pub alua: bool,
    /// Makes the two controllers gateways: they share the store, but no key and no reservation.
    pub gateways: Option<Gateways>,
    /// How much later the other controller learns of a preemption. Until then it lists the
    /// victim's key, admits its writes and aborts nothing.
    pub late_preempt: Option<Duration>,
    /// How long PERSISTENT RESERVE IN blocks the unit, with the deadlock that SCST has there.
    pub scst_deadlock: Option<Duration>,
    /// Makes the unit thin, with UNMAP and a pool of this many bytes.
    pub thin_pool: Option<u64>,
    /// The size of the table of registrations.
    pub registrations_max: usize,
    /// Where the unit does not behave as it says.
    pub lies: Vec<Lie>,
    /// T10 VENDOR IDENTIFICATION, at most 8 ASCII characters.
    pub vendor: String,
    /// PRODUCT IDENTIFICATION, at most 16 ASCII characters.
    pub product: String,
    /// The first hexadecimal digits of the NAA designator, at most 16.
    pub naa_prefix: String,
    /// The source of the unit serial number and the NAA designator.
    pub serial: u64,
    /// A file to which the log is appended as JSON lines.
    pub log_file: Option<PathBuf>,
}

/// Support for persist through power loss (PTPL).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// With APTPL, registrations and the reservation survive a power loss.
    Kept,
    /// PTPL_C is 0, and APTPL is refused.
    Unsupported,
    /// APTPL is accepted and reported as active, but nothing survives.
    Forgotten,
}

/// The state in which two gateways start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Gateways {
    /// Both serve I/O.
    Active,
    /// The second is in standby, which needs [`Config::alua`].
    Standby,
}

/// To whom a registration gives access under a reservation that admits registrants.
///
/// LIO keeps one flag for each initiator and portal group. Any new registration there sets it, any
/// removal clears it, and a change of key does neither. Its exception for the initiator that
/// created the reservation is not imitated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Admission {
    /// Its own I_T nexus, as the standard says.
    Nexus,
    /// LIO with one portal group.
    Initiator,
    /// LIO with a portal group for each portal.
    InitiatorAndPortal,
}

/// A difference between what the unit announces or answers, and what it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lie {
    /// COMPARE AND WRITE is announced but unknown, as in tgt.
    CompareAndWriteMissing,
    /// It writes without comparing.
    CompareAndWriteBlind,
    /// Other commands run between its comparison and its write.
    CompareAndWriteRaces,
    /// The same from the first one that meets a conflict or a unit attention until the next power
    /// on, as in LIO.
    CompareAndWriteRacesAfterRefusal,
    /// A preemption succeeds and changes nothing.
    PreemptKeepsKey,
    /// PREEMPT AND ABORT only preempts: it aborts nothing and awaits nothing, as in LIO.
    PreemptDoesNotAbort,
    /// No reservation refuses a write.
    UnregisteredWrites,
    /// No reservation refuses UNMAP, as in tgt.
    UnregisteredUnmap,
    /// APTPL is announced and accepted, but never becomes active.
    PersistenceInactive,
    /// DPOFUA is set, but FUA is refused.
    FuaRejected,
    /// LBPRZ is set, but unmapped blocks keep their data.
    UnmapKeepsData,
    /// Transfers above 32 KiB and COMPARE AND WRITE of several blocks are refused, whatever the
    /// block limits page says.
    LimitsNotKept,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            block_size: 512,
            write_cache: false,
            fua: true,
            compare_and_write_blocks: 1,
            reservations: true,
            persistence: Persistence::Kept,
            task_aborted_status: true,
            attention_before_conflict: false,
            abort_limit: None,
            admission: Admission::Nexus,
            alua: false,
            gateways: None,
            late_preempt: None,
            scst_deadlock: None,
            thin_pool: None,
            registrations_max: 1024,
            lies: Vec::new(),
            vendor: "LUNFS".into(),
            product: "TEST ARRAY".into(),
            naa_prefix: "6".into(),
            serial: 1,
            log_file: None,
        }
    }
}

impl Config {
    pub(crate) fn tells(&self, lie: Lie) -> bool {
        self.lies.contains(&lie)
    }

    /// The first half of the NAA designator.
    pub(crate) fn naa(&self) -> Option<u64> {
        let digits = format!("{:0<16}", self.naa_prefix);
        let is_valid = digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        u64::from_str_radix(&digits, 16).ok().filter(|_| is_valid)
    }

    pub(crate) fn check(&self) -> io::Result<()> {
        let problem = if ![512, 4096].contains(&self.block_size) {
            "the block size must be 512 or 4096"
        } else if self.vendor.len() > 8 || !self.vendor.is_ascii() {
            "the vendor must be at most 8 ASCII characters"
        } else if self.product.len() > 16 || !self.product.is_ascii() {
            "the product must be at most 16 ASCII characters"
        } else if self.naa().is_none() {
            "the NAA prefix must be at most 16 hexadecimal digits"
        } else if self.gateways == Some(Gateways::Standby) && !self.alua {
            "a standby gateway needs --alua"
        } else if self.gateways.is_some() && self.late_preempt.is_some() {
            "a gateway never learns of the other's preemptions: omit --late-preempt"
        } else {
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, problem))
    }
}

//! The login phase (RFC 7143, 6 and 13): stages and the negotiation of keys. No I/O.
//!
//! Every session has one connection, no authentication, no digests, ErrorRecoveryLevel 0, and no
//! unsolicited data other than immediate data.

use super::pdu::{self, Pdu, SEGMENT_LEN_MAX, opcode};
use crate::scsi::big_endian;

const TRANSIT: u8 = 0x80;
const CONTINUE: u8 = 0x40;
const OPERATIONAL_STAGE: u8 = 1;
const FULL_FEATURE_PHASE: u8 = 3;
const BURST_LEN_MAX: usize = 1 << 20;
const NAME_LEN_MAX: usize = 223;

/// Status-Class and Status-Detail of a failed login.
#[derive(Clone, Copy)]
enum Failure {
    InitiatorError = 0x0200,
    NotAuthenticated = 0x0201,
    NotFound = 0x0203,
    UnsupportedVersion = 0x0205,
    MissingParameter = 0x0207,
    SessionDoesNotExist = 0x020a,
}

/// What the initiator declared and the two sides negotiated.
#[derive(Clone)]
pub struct Parameters {
    pub initiator: String,
    pub isid: u64,
    pub is_discovery: bool,
    /// The initiator's MaxRecvDataSegmentLength.
    pub segment_len: usize,
    /// MaxBurstLength.
    pub burst_len: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Negotiating,
    Complete,
    Failed,
}

pub struct Login<'a> {
    pub parameters: Parameters,
    target_name: &'a str,
    portal: u16,
    requested_target: Option<String>,
    /// The text of requests with the C bit.
    text: Vec<u8>,
    has_declared_portal: bool,
    has_declared_segment_len: bool,
}

impl<'a> Login<'a> {
    pub fn new(target_name: &'a str, portal: u16) -> Self {
        let parameters = Parameters {
            initiator: String::new(),
            isid: 0,
            is_discovery: false,
            segment_len: 8192,
            burst_len: 256 << 10,
        };
        Self {
            parameters,
            target_name,
            portal,
            requested_target: None,
            text: Vec::new(),
            has_declared_portal: false,
            has_declared_segment_len: false,
        }
    }

    /// The response to a request. The caller adds the sequence numbers and the TSIH.
    pub fn respond(&mut self, request: &Pdu) -> (Pdu, Progress) {
        let response = Pdu::new(opcode::LOGIN_RESPONSE, request.task_tag())
            .with_bytes(8, &request.header[8..14]);
        match self.negotiate(request) {
            Ok((flags, text)) => {
                let is_complete = flags & TRANSIT != 0 && flags & 3 == FULL_FEATURE_PHASE;
                let progress = if is_complete { Progress::Complete } else { Progress::Negotiating };
                (response.with_flags(flags).with_data(text), progress)
            }
            Err(failure) => {
                let status = (failure as u16).to_be_bytes();
                (response.with_flags(0).with_bytes(36, &status), Progress::Failed)
            }
        }
    }

    /// The flags and the text of the response.
    fn negotiate(&mut self, request: &Pdu) -> Result<(u8, Vec<u8>), Failure> {
        check_header(request)?;
        self.parameters.isid = big_endian(&request.header[8..14]);
        self.text.extend(&request.data);
        let flags = request.flags();
        let stage = flags >> 2 & 3;
        if flags & CONTINUE != 0 {
            return Ok((stage << 2, Vec::new()));
        }
        let mut answers = Vec::new();
        for (key, offer) in pdu::decode_text(&std::mem::take(&mut self.text)) {
            answers.extend(self.answer(&key, &offer)?.map(|answer| (key, answer)));
        }
        self.check_names()?;
        self.declare(stage, &mut answers);
        let flags = if flags & TRANSIT != 0 { flags & (TRANSIT | 0x0f) } else { stage << 2 };
        Ok((flags, pdu::encode_text(&answers)))
    }

    /// The answer to one key; declarations have none.
    fn answer(&mut self, key: &str, offer: &str) -> Result<Option<String>, Failure> {
        match key {
            "InitiatorName" => self.parameters.initiator = offer.into(),
            "TargetName" => self.requested_target = Some(offer.into()),
            "SessionType" => self.parameters.is_discovery = offer == "Discovery",
            "MaxRecvDataSegmentLength" => self.parameters.segment_len = length(offer)?,
            "InitiatorAlias" => {}
            "MaxBurstLength" => {
                self.parameters.burst_len = length(offer)?.min(BURST_LEN_MAX);
                return Ok(Some(self.parameters.burst_len.to_string()));
            }
            "FirstBurstLength" => return Ok(Some(length(offer)?.min(SEGMENT_LEN_MAX).to_string())),
            _ => return fixed_answer(key, offer).map(|answer| Some(answer.into())),
        }
        Ok(None)
    }

    fn check_names(&self) -> Result<(), Failure> {
        match &self.requested_target {
            _ if self.parameters.initiator.is_empty() => Err(Failure::MissingParameter),
            _ if self.parameters.initiator.len() > NAME_LEN_MAX => Err(Failure::InitiatorError),
            _ if self.parameters.is_discovery => Ok(()),
            None => Err(Failure::MissingParameter),
            Some(name) if name != self.target_name => Err(Failure::NotFound),
            Some(_) => Ok(()),
        }
    }

    fn declare(&mut self, stage: u8, answers: &mut Vec<(String, String)>) {
        if !self.has_declared_portal && !self.parameters.is_discovery {
            self.has_declared_portal = true;
            answers.push(("TargetPortalGroupTag".into(), self.portal.to_string()));
        }
        if !self.has_declared_segment_len && stage == OPERATIONAL_STAGE {
            self.has_declared_segment_len = true;
            answers.push(("MaxRecvDataSegmentLength".into(), SEGMENT_LEN_MAX.to_string()));
        }
    }
}

fn check_header(request: &Pdu) -> Result<(), Failure> {
    let (stage, next) = (request.flags() >> 2 & 3, request.flags() & 3);
    let goes_forward = request.flags() & TRANSIT == 0 || (next > stage && next != 2);
    let (lowest_version, tsih) = (request.header[3], &request.header[14..16]);
    if request.opcode() != opcode::LOGIN || stage > OPERATIONAL_STAGE || !goes_forward {
        Err(Failure::InitiatorError)
    } else if lowest_version != 0 {
        Err(Failure::UnsupportedVersion)
    } else if tsih != [0, 0] {
        Err(Failure::SessionDoesNotExist)
    } else {
        Ok(())
    }
}

/// The answer to a key whose result the target does not need to remember.
fn fixed_answer<'a>(key: &str, offer: &'a str) -> Result<&'a str, Failure> {
    let offers_none = offer.split(',').any(|method| method == "None");
    Ok(match key {
        "AuthMethod" | "HeaderDigest" | "DataDigest" if offers_none => "None",
        "AuthMethod" => return Err(Failure::NotAuthenticated),
        "HeaderDigest" | "DataDigest" => "Reject",
        "ImmediateData" | "DefaultTime2Wait" => offer,
        "InitialR2T" | "DataPDUInOrder" | "DataSequenceInOrder" => "Yes",
        "IFMarker" | "OFMarker" => "No",
        "MaxConnections" | "MaxOutstandingR2T" => "1",
        "ErrorRecoveryLevel" | "DefaultTime2Retain" => "0",
        _ => "NotUnderstood",
    })
}

fn length(text: &str) -> Result<usize, Failure> {
    let number = match text.strip_prefix("0x") {
        Some(digits) => usize::from_str_radix(digits, 16),
        None => text.parse(),
    };
    number.ok().filter(|len| (512..1 << 24).contains(len)).ok_or(Failure::InitiatorError)
}

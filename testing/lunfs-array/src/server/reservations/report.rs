//! The parameter data of PERSISTENT RESERVE IN. Length fields state the full length, also when the
//! caller cuts the data to the allocation length.

use super::{Registration, Reservations};
use crate::Persistence;
use crate::scsi::Nexus;

impl Reservations {
    pub fn read_keys(&self) -> Vec<u8> {
        let keys = self.registrations.iter().flat_map(|entry| entry.key.to_be_bytes());
        self.with_header(&keys.collect::<Vec<_>>())
    }

    pub fn read_reservation(&self) -> Vec<u8> {
        let Some((key, kind)) = self.reservation_key().zip(self.kind()) else {
            return self.with_header(&[]);
        };
        self.with_header(&[key.to_be_bytes(), [0, 0, 0, 0, 0, kind as u8, 0, 0]].concat())
    }

    pub fn capabilities(&self, persistence: Persistence) -> Vec<u8> {
        const TYPE_MASK_VALID: u8 = 0x80;
        // ALLOW COMMANDS 011b: TEST UNIT READY passes all types, MODE SENSE write exclusive ones.
        const ALLOW_COMMANDS: u8 = 0x30;
        const ALL_SIX_TYPES: [u8; 2] = [0xea, 0x01];
        let capable = u8::from(persistence != Persistence::Unsupported);
        let flags = TYPE_MASK_VALID | ALLOW_COMMANDS | u8::from(self.aptpl);
        [[0, 8], [capable, flags], ALL_SIX_TYPES, [0, 0]].concat()
    }

    pub fn full_status(&self) -> Vec<u8> {
        let descriptors = self.registrations.iter().flat_map(|entry| self.descriptor(entry));
        self.with_header(&descriptors.collect::<Vec<_>>())
    }

    fn descriptor(&self, entry: &Registration) -> Vec<u8> {
        const R_HOLDER: u8 = 0x01;
        let id = transport_id(&entry.nexus);
        let mut descriptor = vec![0; 24];
        descriptor[0..8].copy_from_slice(&entry.key.to_be_bytes());
        if let Some(kind) = self.kind().filter(|_| self.is_holder(&entry.nexus)) {
            descriptor[12] = R_HOLDER;
            descriptor[13] = kind as u8;
        }
        descriptor[18..20].copy_from_slice(&entry.nexus.portal.to_be_bytes());
        descriptor[20..24].copy_from_slice(&(id.len() as u32).to_be_bytes());
        [descriptor, id].concat()
    }

    fn with_header(&self, body: &[u8]) -> Vec<u8> {
        [&self.generation.to_be_bytes(), &(body.len() as u32).to_be_bytes(), body].concat()
    }
}

/// The TransportID of an iSCSI initiator port: name and ISID, null-terminated and padded.
fn transport_id(nexus: &Nexus) -> Vec<u8> {
    const PORT_FORMAT_AND_ISCSI: u8 = 0x45;
    let mut name = format!("{},i,0x{:012x}\0", nexus.initiator, nexus.isid).into_bytes();
    name.resize(name.len().next_multiple_of(4), 0);
    [&[PORT_FORMAT_AND_ISCSI, 0][..], &(name.len() as u16).to_be_bytes(), &name].concat()
}

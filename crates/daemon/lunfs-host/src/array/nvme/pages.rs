//! Decodes the data that NVMe commands return. No I/O, and no panic on any input.

use std::fmt;
use std::time::Duration;

use lunfs_core::env::{Reservation, ReservationType};
use lunfs_format::ReservationKey;
use lunfs_sys::text::hex;

use crate::array::scsi::pages::printable;

/// The size of the header of an extended reservation report, and of each entry.
const ENTRY: usize = 64;

/// The identity of a machine, to which its registration belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostId(pub u128);

impl HostId {
    /// From the form of a UUID.
    pub fn parse(text: &str) -> Option<HostId> {
        u128::from_str_radix(&text.replace('-', ""), 16).ok().map(HostId)
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:032x}", self.0);
        f.write_str(&[0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-"))
    }
}

/// From Identify Namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespace {
    pub block_size: usize,
    pub has_metadata: bool,
    /// Of both types that lunfs uses.
    pub has_reservations: bool,
    pub can_persist: bool,
}

/// From Identify Controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Controller {
    pub model: String,
    /// It has a volatile write cache (VWC).
    pub has_cache: bool,
    /// Any command restarts its keep-alive timer (TBKAS).
    has_traffic_based_keep_alive: bool,
    /// How long it needs to stop all commands, once it has noticed a lost host (CQT).
    quiesce_time: Duration,
}

impl Controller {
    /// How long it may execute commands after the host has given up the connection. These are the
    /// bounds of the base specification for the handling of a loss of communication.
    pub fn linger(&self, keep_alive: Duration) -> Duration {
        keep_alive * if self.has_traffic_based_keep_alive { 3 } else { 2 } + self.quiesce_time
    }
}

/// From Reservation Report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReservationReport {
    pub generation: u32,
    /// Each registered host once, however many controllers it has.
    pub hosts: Vec<(HostId, ReservationKey)>,
    pub reservation: Option<Reservation>,
}

fn bytes<const N: usize>(data: &[u8], at: usize) -> Option<[u8; N]> {
    data.get(at..)?.first_chunk().copied()
}

/// `None`: the namespace is inactive, or its blocks have a size that Linux does not support.
pub fn namespace(data: &[u8]) -> Option<Namespace> {
    let (formatted, capabilities) = (*data.get(26)?, *data.get(31)?);
    let format = usize::from(formatted & 0x0f | (formatted & 0x60) >> 1);
    let [metadata_low, metadata_high, shift] = bytes(data, 128 + 4 * format)?;
    (9..=16).contains(&shift).then(|| Namespace {
        block_size: 1 << shift,
        has_metadata: [metadata_low, metadata_high] != [0, 0],
        has_reservations: capabilities & 0x28 == 0x28,
        can_persist: capabilities & 1 != 0,
    })
}

/// The NGUID or else the EUI-64, from Identify Namespace.
pub fn identity(data: &[u8]) -> Option<String> {
    let mut ids = [104..120, 120..128].into_iter().filter_map(|field| data.get(field));
    ids.find(|id| is_set(id)).map(|id| format!("eui.{}", hex(id)))
}

/// The UUID in a list of namespace identification descriptors.
pub fn uuid(mut list: &[u8]) -> Option<String> {
    loop {
        let [kind, len] = bytes(list, 0).filter(|[_, len]| *len > 0)?;
        let (id, rest) = list.get(4..)?.split_at_checked(len.into())?;
        if kind == 3 && len == 16 && is_set(id) {
            return Some(format!("uuid.{}", hex(id)));
        }
        list = rest;
    }
}

fn is_set(id: &[u8]) -> bool {
    id.iter().any(|byte| *byte != 0)
}

pub fn controller(data: &[u8]) -> Option<Controller> {
    Some(Controller {
        model: printable(data.get(24..64)?),
        has_cache: data.get(525)? & 1 != 0,
        has_traffic_based_keep_alive: data.get(96)? & 0x40 != 0,
        quiesce_time: Duration::from_millis(u16::from_le_bytes(bytes(data, 386)?).into()),
    })
}

/// The length of the whole report.
pub fn report_len(data: &[u8]) -> Option<usize> {
    Some(ENTRY * (1 + usize::from(u16::from_le_bytes(bytes(data, 5)?))))
}

/// `None`: incomplete, so that a key may be missing.
pub fn reservation_report(data: &[u8]) -> Option<ReservationReport> {
    let (mut hosts, mut holder) = (Vec::new(), None);
    for entry in data.get(ENTRY..report_len(data)?)?.chunks_exact(ENTRY) {
        let key = ReservationKey::new(u64::from_le_bytes(bytes(entry, 8)?));
        let id = HostId(u128::from_be_bytes(bytes(entry, 16)?));
        hosts.extend(key.map(|key| (id, key)));
        holder = holder.or(key.filter(|_| entry[2] & 1 != 0));
    }
    hosts.sort();
    hosts.dedup();
    let generation = u32::from_le_bytes(bytes(data, 0)?);
    Some(ReservationReport { generation, hosts, reservation: reservation(data[4], holder) })
}

fn reservation(code: u8, holder: Option<ReservationKey>) -> Option<Reservation> {
    let (kind, holder) = match code {
        0 => return None,
        3 if holder.is_some() => (ReservationType::RegistrantsOnly, holder),
        5 => (ReservationType::AllRegistrants, None),
        // By their SCSI codes. Only other software holds a reservation under the key zero.
        2 => (ReservationType::Other(3), holder),
        3 => (ReservationType::Other(5), None),
        4 => (ReservationType::Other(6), holder),
        6 => (ReservationType::Other(8), None),
        other => (ReservationType::Other(other), holder),
    };
    Some(Reservation { kind, holder })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A report of this type. Each entry is a host ID, a key, and whether it holds the reservation.
    pub fn report(code: u8, entries: &[(u128, u64, bool)]) -> Vec<u8> {
        let mut data = vec![0; ENTRY * (1 + entries.len())];
        data[4] = code;
        data[5..7].copy_from_slice(&(entries.len() as u16).to_le_bytes());
        for (entry, (id, key, is_holder)) in data[ENTRY..].chunks_mut(ENTRY).zip(entries) {
            entry[2] = u8::from(*is_holder);
            entry[8..16].copy_from_slice(&key.to_le_bytes());
            entry[16..32].copy_from_slice(&id.to_be_bytes());
        }
        data
    }

    #[test]
    fn a_host_is_listed_once_and_a_truncated_report_is_no_result() {
        let data = report(3, &[(1, 10, false), (2, 20, true), (1, 10, false)]);
        let ReservationReport { hosts, reservation, .. } = reservation_report(&data).unwrap();
        let [first, second] = [10, 20].map(|key| ReservationKey::new(key).unwrap());
        assert_eq!(hosts, [(HostId(1), first), (HostId(2), second)]);
        let kind = ReservationType::RegistrantsOnly;
        assert_eq!(reservation, Some(Reservation { kind, holder: Some(second) }));
        assert_eq!(reservation_report(&data[..data.len() - 1]), None);
    }

    /// Without a holder, a reservation of the wanted type counts as ours.
    #[test]
    fn a_reservation_under_the_key_zero_is_foreign() {
        let found = reservation_report(&report(3, &[(1, 0, true)])).unwrap().reservation;
        assert_eq!(found.map(|it| it.kind), Some(ReservationType::Other(5)));
    }

    #[test]
    fn the_identity_is_the_nguid_the_eui_or_the_uuid() {
        let mut data = [0; 128];
        assert_eq!(identity(&data), None);
        data[127] = 1;
        assert_eq!(identity(&data).as_deref(), Some("eui.0000000000000001"));
        data[104..120].fill(0xab);
        assert_eq!(identity(&data), Some(format!("eui.{}", "ab".repeat(16))));
        let list = [&[4, 1, 0, 0, 0, 3, 16, 0, 0][..], &[0xcd; 16], &[0; 8]].concat();
        assert_eq!(uuid(&list), Some(format!("uuid.{}", "cd".repeat(16))));
        let id = "01234567-89ab-cdef-0123-456789abcdef";
        assert_eq!(HostId::parse(id).unwrap().to_string(), id);
    }

    #[test]
    fn a_controller_lingers_for_two_or_three_timeouts_and_its_quiesce_time() {
        let mut data = [0; 4096];
        let linger = |data: &[u8]| controller(data).unwrap().linger(Duration::from_secs(5));
        assert_eq!(linger(&data), Duration::from_secs(10));
        (data[96], data[387]) = (0x40, 1);
        assert_eq!(linger(&data), Duration::from_millis(15_256));
    }

    #[test]
    fn no_prefix_of_arbitrary_data_panics() {
        for fill in [0, 1, 3, 9, 16, 0xff] {
            let mut data = [fill; 400];
            data[6] = 0;
            for data in (0..=data.len()).map(|len| &data[..len]) {
                let _ = (namespace(data), identity(data), uuid(data), controller(data));
                assert!(data.len() >= ENTRY || reservation_report(data).is_none());
                let _ = reservation_report(data);
            }
        }
    }
}

//! Decides what the keys and the reservation of a LUN mean for one process. No I/O.

use lunfs_format::ReservationKey;

use crate::env::{Reservation, ReservationStatus, ReservationType};

/// The next step towards a complete registration and a reservation of the wanted type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Both are in place.
    Nothing,
    /// The key is missing on a path.
    Register,
    /// The LUN has no reservation, so every machine can write.
    Reserve,
    /// Our key holds a reservation of another type.
    Convert,
    /// The reservation is not ours.
    Wait(Reservation),
}

/// Decides the next step for `key`, which the array should list at least `listed` times. A foreign
/// reservation comes first: registering would allow writes under it.
pub fn decide_need(
    status: &ReservationStatus,
    key: ReservationKey,
    listed: usize,
    wanted: ReservationType,
) -> Need {
    let is_ours = |reservation: Reservation| match reservation.holder {
        None => reservation.kind == wanted,
        Some(holder) => holder == key,
    };
    match status.reservation {
        Some(reservation) if !is_ours(reservation) => Need::Wait(reservation),
        _ if registrations(status, key) < listed.max(1) => Need::Register,
        None => Need::Reserve,
        Some(reservation) if reservation.kind != wanted => Need::Convert,
        Some(_) => Need::Nothing,
    }
}

/// How often the array lists `key`.
pub fn registrations(status: &ReservationStatus, key: ReservationKey) -> usize {
    status.keys.iter().filter(|listed| **listed == key).count()
}

/// The reservation, if it keeps a process from joining. `local`: the keys on this machine's paths.
/// A format or repair that held them has ended, or the caller could not have locked the paths.
pub fn obstacle(status: &ReservationStatus, local: &[ReservationKey]) -> Option<Reservation> {
    status.reservation.filter(|reservation| match reservation.kind {
        ReservationType::AllRegistrants => false,
        ReservationType::RegistrantsOnly => !reservation.holder.is_some_and(|k| local.contains(&k)),
        ReservationType::Other(_) => true,
    })
}

/// Who may hold a reservation that is not for hosts, and how to end it.
pub fn describe(reservation: Reservation) -> String {
    let key = reservation.holder.map_or(String::new(), |key| format!(" with key {key}"));
    match reservation.kind {
        ReservationType::RegistrantsOnly => format!(
            "another machine has reserved the LUN{key}, as `lunfs format`, `tune` and `check \
             --repair` do. Wait for it. If it was interrupted, repeat that command there, or run \
             it here with --others-are-gone"
        ),
        ReservationType::AllRegistrants => "other machines have reserved the LUN".into(),
        ReservationType::Other(code) => format!(
            "other software has reserved the LUN{key} (type {code}); `sg_persist \
             --read-full-status` names the machine. Check that this is the right LUN, then \
             release the reservation there"
        ),
    }
}

#[cfg(test)]
mod tests {
    use ReservationType::{AllRegistrants, Other, RegistrantsOnly};

    use super::*;

    fn key(number: u64) -> ReservationKey {
        ReservationKey::new(number).unwrap()
    }

    fn reserved(kind: ReservationType, holder: u64) -> Reservation {
        Reservation { kind, holder: ReservationKey::new(holder) }
    }

    fn status(keys: &[u64], reservation: Option<Reservation>) -> ReservationStatus {
        ReservationStatus { keys: keys.iter().copied().map(key).collect(), reservation }
    }

    #[test]
    fn a_registration_is_complete_only_with_all_paths_and_the_wanted_reservation() {
        let (hosts, own, foreign) = (
            reserved(AllRegistrants, 0),
            reserved(RegistrantsOnly, 1),
            reserved(RegistrantsOnly, 2),
        );
        let rows = [
            (status(&[1, 2, 1], Some(hosts)), 2, AllRegistrants, Need::Nothing),
            (status(&[1, 2], Some(hosts)), 2, AllRegistrants, Need::Register),
            (status(&[2], Some(hosts)), 0, AllRegistrants, Need::Register),
            (status(&[], None), 1, AllRegistrants, Need::Register),
            (status(&[1], None), 1, AllRegistrants, Need::Reserve),
            (status(&[1], Some(own)), 1, AllRegistrants, Need::Convert),
            (status(&[1], Some(own)), 1, RegistrantsOnly, Need::Nothing),
            (status(&[1], Some(hosts)), 1, RegistrantsOnly, Need::Wait(hosts)),
            (status(&[2], Some(foreign)), 1, AllRegistrants, Need::Wait(foreign)),
            (status(&[1, 2], Some(foreign)), 1, RegistrantsOnly, Need::Wait(foreign)),
        ];
        for (status, listed, wanted, need) in rows {
            assert_eq!(decide_need(&status, key(1), listed, wanted), need, "{status:?}");
        }
    }

    #[test]
    fn only_a_reservation_for_hosts_or_of_an_ended_local_tool_admits_a_host() {
        for (reservation, is_obstacle) in [
            (None, false),
            (Some(reserved(AllRegistrants, 0)), false),
            (Some(reserved(RegistrantsOnly, 1)), false),
            (Some(reserved(RegistrantsOnly, 2)), true),
            (Some(reserved(Other(1), 1)), true),
        ] {
            let found = obstacle(&status(&[1, 2], reservation), &[key(1)]);
            assert_eq!(found, reservation.filter(|_| is_obstacle));
        }
    }
}

//! Recognises the software of an array from its INQUIRY data. No I/O.
//!
//! LIO and SCST let an appliance choose its vendor, product and NAA prefix, but not the layout of
//! the device identification page. Taking another array for one of them only costs speed.

use super::pages::{designators, device_identity, model, printable};
use crate::array::protocol::Firmware;

/// Association and type of designators.
const T10: u8 = 0x01;
const EUI: u8 = 0x02;
const NAA: u8 = 0x03;
const UNIT_GROUP: u8 = 0x06;
const PORT: u8 = 0x14;
const PORT_GROUP: u8 = 0x15;
const PORT_NAME: u8 = 0x18;
const TARGET_NAME: u8 = 0x28;

const LIO_VENDORS: [&str; 3] = ["LIO-ORG", "QNAP", "SYNOLOGY"];
const LIO_PREFIX: &str = "naa.6001405";

/// The start of vendor and product of arrays with their vendor's own firmware, which are sold for
/// VMFS with hardware-assisted locking; and of `lunfs-array`.
const KNOWN: [&str; 21] = [
    "3PARdata VV",
    "COMPELNT Compellent Vol",
    "DGC VRAID",
    "DellEMC ME",
    "DellEMC PowerStore",
    "EMC SYMMETRIX",
    "FUJITSU ETERNUS_DX",
    "HITACHI OPEN-",
    "HP MSA 2",
    "HP OPEN-",
    "HPE MSA ",
    "HPE OPEN-",
    "HUAWEI XSG1",
    "IBM 2107900",
    "IBM 2145",
    "IBM 2810XIV",
    "LUNFS TEST ARRAY",
    "NETAPP INF-01-00",
    "NETAPP LUN",
    "Nimble Server",
    "PURE FlashArray",
];

/// From the standard INQUIRY data and the device identification page.
pub fn recognise(inquiry: &[u8], page: &[u8]) -> Firmware {
    let model = model(inquiry).unwrap_or_default();
    let product = printable(inquiry.get(16..32).unwrap_or_default());
    if LIO_VENDORS.iter().any(|vendor| model.starts_with(vendor))
        || device_identity(page).is_some_and(|identity| identity.starts_with(LIO_PREFIX))
        || has_layout_of_lio(page, &product)
    {
        Firmware::Lio
    } else if model.starts_with("SCST_") || has_layout_of_scst(page) {
        Firmware::Scst
    } else if KNOWN.iter().any(|known| model.starts_with(known)) {
        Firmware::Known
    } else {
        Firmware::Unknown
    }
}

/// The kinds of designators in their order, without those that depend on settings or versions.
fn layout(page: &[u8]) -> Vec<u8> {
    let kinds = designators(page).into_iter().map(|(kind, _)| kind);
    kinds.filter(|kind| ![PORT_GROUP, TARGET_NAME].contains(kind)).collect()
}

/// LIO's T10 designator is the vendor, the product, a colon and the serial number.
fn has_layout_of_lio(page: &[u8], product: &str) -> bool {
    let is_lios = |(kind, text): &(u8, &[u8])| {
        *kind == T10
            && printable(text.get(8..).unwrap_or_default()).starts_with(&format!("{product}:"))
    };
    designators(page).iter().any(is_lios)
        || layout(page).ends_with(&[T10, PORT, UNIT_GROUP, PORT_NAME])
}

/// SCST names the logical unit before the port, and again after it.
fn has_layout_of_scst(page: &[u8]) -> bool {
    matches!(layout(page)[..], [T10, PORT, EUI] | [T10, PORT, NAA] | [T10, PORT, EUI, NAA])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::array::scsi::pages::tests::page;

    fn inquiry(vendor: &str, product: &str) -> Vec<u8> {
        format!("{:8}{vendor:8}{product:16}0001", "").into_bytes()
    }

    #[test]
    fn lio_and_scst_are_recognised_under_any_name() {
        let naa: (u8, &[u8]) = (NAA, b"\x65\x89\xcf\xc0\0\0\0\0");
        let [port, group, unit_group, port_name, target_name] =
            [0x94, 0x95, UNIT_GROUP, 0x98, 0xa8].map(|kind| (kind, &b"1234"[..]));
        let (t10, lios_t10) = ((T10, &b"TrueNAS 4711"[..]), (T10, &b"TrueNAS iSCSI Disk:47\0"[..]));
        let lio = page(&[naa, t10, port, group, unit_group, port_name, target_name]);
        let scst = page(&[t10, port, (EUI, b"47114711")]);
        assert_eq!(device_identity(&scst).as_deref(), Some("eui.3437313134373131"));
        for (vendor, product, page, firmware) in [
            ("TrueNAS", "iSCSI Disk", page(&[naa, lios_t10]), Firmware::Lio),
            ("NETAPP", "LUN", lio, Firmware::Lio),
            ("SYNOLOGY", "Storage", page(&[naa]), Firmware::Lio),
            ("ACME", "Disk", page(&[(NAA, b"\x60\x01\x40\x50\0\0\0\0")]), Firmware::Lio),
            ("PURE", "FlashArray", scst, Firmware::Scst),
            ("TrueNAS", "iSCSI Disk", page(&[t10, port, group, naa]), Firmware::Scst),
            ("SCST_BIO", "disk", page(&[naa]), Firmware::Scst),
            ("TrueNAS", "iSCSI Disk", page(&[t10, naa, port]), Firmware::Unknown),
            ("NETAPP", "LUN C-Mode", page(&[t10, naa, port, group]), Firmware::Known),
        ] {
            assert_eq!(recognise(&inquiry(vendor, product), &page), firmware, "{vendor} {page:?}");
        }
    }
}

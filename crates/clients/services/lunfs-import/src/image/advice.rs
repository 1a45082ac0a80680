//! What to do about an error of an import.

use lunfs_image::refusal::Reason;

use crate::source::NbdkitMissing;
use crate::{chains, qemu_img};

/// Fragments of the errors of qemu-img and nbdkit, and the advice to append.
const ADVICE: &[(&str, &str)] = &[
    ("\" lock", chains::STOP_VM),
    ("'range'", DOWNLOAD),
    ("SSL certificate", "Add the certificate to this server's trust store, or download the image"),
    ("cannot open plugin 'curl'", INSTALL_CURL),
    ("Unknown protocol 'ssh'", INSTALL_SSH),
    ("Unable to load module ssh", INSTALL_SSH),
    ("Unknown protocol", DOWNLOAD),
];
const DOWNLOAD: &str = "Download the image, and import the file";
const INSTALL_CURL: &str = "Install the qemu-img driver (Debian: qemu-block-extra, Fedora: \
     qemu-block-curl), or nbdkit with its curl plugin";
const INSTALL_SSH: &str =
    "Install the qemu-img driver (Debian: qemu-block-extra, Fedora: qemu-block-ssh)";

/// A sentence of advice for an error; empty if there is none.
pub fn advice(error: &anyhow::Error) -> String {
    let advice = match Reason::of(error) {
        Some(reason) => Some(advice_for(reason)),
        None if error.is::<NbdkitMissing>() => Some(INSTALL_CURL),
        None => {
            let known = ADVICE.iter().find(|(fragment, _)| qemu_img::has_printed(error, fragment));
            known.map(|(_, advice)| *advice)
        }
    };
    advice.map(|advice| format!(". {advice}")).unwrap_or_default()
}

fn advice_for(reason: Reason) -> &'static str {
    match reason {
        Reason::ExternalFiles => "Download the image with all its files, and import it locally",
        Reason::TrailingData => "Unpack it manually and import its contents",
        Reason::Truncated => "Copy or download it again",
        Reason::NotPacked => {
            "Unpack it manually to see which. If it is a raw disk, add --from-format raw"
        }
        Reason::Outdated => {
            "Import that, or the whole VM with `lunfs import`. For the old contents, add \
             --from-as-is"
        }
        Reason::Manifest => "Copy or download it again. If you have changed it, add --from-as-is",
        Reason::Capacity => "Restore the right files. If it is meant so, add --from-as-is",
        Reason::Changed => "Import it again when nothing writes to it",
    }
}

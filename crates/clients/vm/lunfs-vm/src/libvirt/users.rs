//! The users as which libvirt runs the programs of a domain. `None` stands for root.

use anyhow::Result;
use lunfs_client::accounts::Account;
use lunfs_client::local_files::read_note;

use super::xml::{Xml, child};
use crate::qemu_conf::{self, SETTINGS};

/// The users of swtpm if the settings name none: that of Ubuntu, and libvirt's own default.
const TPM_USERS: [&str; 2] = ["swtpm", "tss"];
/// Those of QEMU: of Debian, and of Red Hat and SUSE.
pub(super) const QEMU_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];

/// The ID of a user, as libvirt names one.
pub fn id_of(user: &str) -> Result<u32> {
    Account::User.id(user.strip_prefix('+').unwrap_or(user))
}

fn configured(key: &str, defaults: [&str; 2]) -> Result<Option<u32>> {
    let settings = read_note(SETTINGS.as_ref())?.unwrap_or_default();
    match qemu_conf::string(settings.as_bytes(), key) {
        Some(user) => id_of(&user).map(Some),
        None => defaults.iter().find_map(|user| Account::User.find(user).transpose()).transpose(),
    }
}

/// The user of swtpm.
pub(super) fn of_tpm() -> Result<Option<u32>> {
    configured("swtpm_user", TPM_USERS)
}

/// The user of a domain's QEMU. That of a single device is the machine's default.
pub(super) fn of_qemu(xml: &Xml<'_>) -> Result<Option<u32>> {
    let mut labels = xml.domain().children().filter(|part| {
        part.has_tag_name("seclabel")
            && (part.attribute("type"), part.attribute("model")) == (Some("static"), Some("dac"))
    });
    match labels.find_map(|label| child(label, "label")?.text()?.split(':').next()) {
        Some(user) => id_of(user.trim()).map(Some),
        None => configured("user", QEMU_USERS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_may_name_its_user() {
        let label = "<seclabel type='static' model='dac'><label>+7:+8</label></seclabel>";
        let xml = format!("<domain>{label}</domain>");
        assert_eq!(of_qemu(&Xml::parse(&xml).unwrap()).unwrap(), Some(7));
        let xml = xml.replace("+7", "no such user");
        assert!(of_qemu(&Xml::parse(&xml).unwrap()).is_err(), "root is no substitute");
    }
}

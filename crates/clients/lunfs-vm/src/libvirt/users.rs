//! The users as which libvirt runs the programs of a domain. `None` stands for root.

use anyhow::Result;
use lunfs_client::accounts::Account;
use lunfs_client::local_files::read_note;

use super::xml::{Xml, child};

pub(super) const SETTINGS: &str = "/etc/libvirt/qemu.conf";
/// The users of swtpm if the settings name none: that of Ubuntu, and libvirt's own default.
const TPM_USERS: [&str; 2] = ["swtpm", "tss"];
/// Those of QEMU: of Debian, and of Red Hat and SUSE.
pub(super) const QEMU_USERS: [&str; 2] = ["libvirt-qemu", "qemu"];

/// The ID of a user, as libvirt names one.
pub fn id_of(user: &str) -> Result<u32> {
    Account::User.id(user.strip_prefix('+').unwrap_or(user))
}

/// The value of a key in libvirt's settings, of which the first one counts.
fn setting<'s>(settings: &'s str, key: &str) -> Option<&'s str> {
    let pairs = settings.lines().filter_map(|line| line.split_once('='));
    let mut values = pairs.filter(|(name, _)| name.trim() == key).map(|(_, value)| value);
    values.find_map(|value| value.split(['"', '\'']).nth(1))
}

fn configured(key: &str, defaults: [&str; 2]) -> Result<Option<u32>> {
    let settings = read_note(SETTINGS.as_ref())?.unwrap_or_default();
    match setting(&settings, key) {
        Some(user) => id_of(user).map(Some),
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
    fn the_first_setting_counts_unless_the_domain_names_its_user() {
        let settings = "#user = \"d\"\nswtpm_user = \"e\"\n user='b' # \"c\"\nuser = \"a\"";
        assert_eq!(setting(settings, "user"), Some("b"));
        let label = "<seclabel type='static' model='dac'><label>+7:+8</label></seclabel>";
        let xml = format!("<domain>{label}</domain>");
        assert_eq!(of_qemu(&Xml::parse(&xml).unwrap()).unwrap(), Some(7));
        let xml = xml.replace("+7", "no such user");
        assert!(of_qemu(&Xml::parse(&xml).unwrap()).is_err(), "root is no substitute");
    }
}

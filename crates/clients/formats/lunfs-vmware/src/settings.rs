//! The keys of a VMX that an import may skip. Any other key is read, or reported.
//!
//! Keys are in lower case. Those of drives and their controllers are listed one by one, since they
//! may change what a disk holds; the others by their first word.

use crate::Controller;
use crate::value::shown;

/// The most names in one message.
const NAMED_MAX: usize = 12;

/// Settings of the console, of VMware's own tools and management, and of devices without data.
const FAMILIES: &str = "acpi annotation answer autoprotect bios checkpoint chipset cleanshutdown \
    config cpuid ctkenabled debug displayname ehci ethernet evccompatibilitymode \
    extendedconfigfile featmask firmware floppy ft ftcpt guest guestcpuid guestinfo guestos \
    guestosaltname gui hbr_filter hgfs hostcpuid hot-add hpet hypervisor isolation keyboard \
    keyboardandmouseprofile log logging mainmem mem memallowautoscaledown memtrimrate messagebus \
    migrate mks monitor monitor_control mouse msg numa nvram parallel pcibridge pcihole \
    pcipassthru policy powertype priority proxyapps remotedisplay replay rtc sched sensor serial \
    sharedfolder smc snapshot softpoweroff sound suspend svga tagging templatevm time timetracker \
    tools toolscripts toolsinstallmanager uefi ulm unity usb usb_xhci usercpuid uuid vc vcpu vhv \
    virtualhw viv vm vmci vmkernel vmotion vmware vmx vmxstats vpmc vtpm vvtd wwn";

/// Settings of a drive or a controller: its place, its tracking of changes, its caches.
const OF_DRIVES: &str = "allowguestconnectioncontrol autodetect cbt clientdevice ctkenabled \
    digest exclusive hbr_filter.rdid hbr_filter.persistent pcislotnumber present saswwid \
    startconnected subnqnuuid virtualdev virtualssd writethrough";

fn has_word(words: &str, wanted: &str) -> bool {
    words.split_whitespace().any(|word| word == wanted)
}

/// `scsi` for `scsi0:1.mode`.
fn family(key: &str) -> &str {
    let first = key.split('.').next().unwrap_or_default();
    first.trim_end_matches(|c: char| c.is_ascii_digit() || c == ':')
}

/// Whether a key belongs to a drive or a controller.
pub fn is_of_drive(key: &str) -> bool {
    Controller::BUSES.contains(&family(key))
}

/// Whether a key that was not read has no effect on the disks.
pub fn is_harmless(key: &str, value: &str) -> bool {
    let setting = key.split_once('.').map_or("", |(_, setting)| setting);
    match family(key) {
        _ if is_of_drive(key) => value.is_empty() || has_word(OF_DRIVES, setting),
        // A device of an unknown kind may have a disk.
        _ if value.to_ascii_lowercase().ends_with(".vmdk") => false,
        "" => key == ".encoding",
        "disk" => setting == "enableuuid",
        "workingdir" | "filesearchpath" => matches!(value, "" | "."),
        family => has_word(FAMILIES, family),
    }
}

/// The loss of these settings, if there are any.
pub fn loss(kind: &str, names: &[String]) -> Option<String> {
    let some = Vec::from_iter(names.iter().take(NAMED_MAX).map(|name| shown(name))).join(", ");
    let more = if names.len() > NAMED_MAX { " and more" } else { "" };
    (!names.is_empty()).then(|| format!("{kind}: {some}{more}"))
}

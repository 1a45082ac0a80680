//! Knowledge that one place owns: the managers of VMs, and what a path leads to.
//!
//! Comments and tests may name anything.

use super::{File, Finding};

/// Words that code may use only in some files.
struct Rule {
    words: &'static [&'static str],
    /// The beginnings of the paths that it applies to.
    within: &'static [&'static str],
    /// The beginnings of those that own the words.
    owners: &'static [&'static str],
    cure: &'static str,
}

const RULES: [Rule; 4] = [
    Rule {
        words: &["virsh", "\"qm", "`qm ", " qm ", "/etc/pve", "/etc/libvirt", "/run/libvirt"],
        within: &["crates/"],
        // The advice of the pure rules cannot ask a client.
        owners: &["crates/clients/vm/lunfs-vm/", "crates/shared/lunfs-rules/src/ha/health.rs"],
        cure: "ask lunfs-vm",
    },
    Rule {
        words: &["<domain", "roxmltree"],
        within: &["crates/"],
        owners: &[
            "crates/clients/vm/lunfs-vm/",
            "crates/clients/formats/lunfs-vmware/src/ovf",
            "crates/clients/formats/lunfs-restic/",
        ],
        cure: "only lunfs-vm reads and writes the XML of a domain",
    },
    Rule {
        words: &["containing_mount"],
        within: &["crates/clients/"],
        owners: &["crates/clients/client/lunfs-client/", "crates/clients/disks/lunfs-paths/"],
        cure: "use `lunfs_paths::resolve`",
    },
    Rule {
        words: &["NotADirectory"],
        within: &["crates/clients/", "crates/lunfs/"],
        // lunfs-image reads devices, and depends on no client.
        owners: &[
            "crates/clients/client/lunfs-client/src/failure.rs",
            "crates/clients/formats/lunfs-image/",
        ],
        cure: "use `lunfs_client::failure::is_absent`",
    },
];

/// Finds the words of each rule outside their owners.
pub fn check(files: &[File]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.is_rust() && file.path.contains("/src/")) {
        let is_in = |starts: &[&str]| starts.iter().any(|start| file.path.starts_with(start));
        let rules = RULES.iter().filter(|rule| is_in(rule.within) && !is_in(rule.owners));
        for rule in rules {
            for word in rule.words.iter().filter(|word| file.text.contains(**word)) {
                let code = file.lines().take_while(|(_, line)| *line != "#[cfg(test)]");
                let mut code = code.filter(|(_, line)| !line.trim_start().starts_with("//"));
                let found = code.find(|(_, line)| line.contains(word));
                let what = format!("{word} does not belong here: {}", rule.cure);
                findings.extend(found.map(|(number, _)| file.finding(number, what)));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_code_of_its_owner_knows_a_manager() {
        for (package, text, is_allowed) in [
            ("services/lunfs-ha", "run(\"virsh\");", false),
            ("services/lunfs-backup", "read(\"/etc/pve/x\");", false),
            ("services/lunfs-import", "use roxmltree::Node;", false),
            ("vm/lunfs-vm", "run(\"virsh\");", true),
            ("services/lunfs-ha", "// As after `virsh domrename`.", true),
            ("services/lunfs-ha", "#[cfg(test)]\nconst XML: &str = \"<domain/>\";", true),
        ] {
            let path = format!("crates/clients/{package}/src/lib.rs");
            assert_eq!(check(&[File { path, text: text.into() }]).is_empty(), is_allowed, "{text}");
        }
    }
}

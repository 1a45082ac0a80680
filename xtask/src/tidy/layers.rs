//! The layers within the larger crates: imports point down only.
//!
//! Code that cannot name a higher layer cannot hold or call it either.

use super::{File, Finding};

const ARCHITECTURE: &str = "docs/reference/architecture.md";

/// The modules of each layer, lowest first.
type Layers = &'static [&'static [&'static str]];

const CRATES: [(&str, Layers); 12] = [
    ("crates/daemon/lunfs-core/src/", CORE),
    ("crates/daemon/lunfs-host/src/", HOST),
    ("crates/clients/client/lunfs-client/src/", CLIENT),
    ("crates/clients/services/lunfs-import/src/", IMPORT),
    ("crates/clients/vm/lunfs-vm/src/", VM),
    ("crates/clients/services/lunfs-ha/src/", HA),
    ("crates/clients/disks/lunfs-mover/src/", MOVER),
    ("crates/clients/formats/lunfs-restic/src/", RESTIC),
    ("crates/clients/services/lunfs-cli/src/", CLI),
    ("crates/clients/services/lunfs-operations/src/", OPERATIONS),
    ("crates/clients/services/lunfs-backup/src/", BACKUP),
    ("crates/lunfs/src/", PROGRAM),
];

const CORE: Layers = &[
    &["env", "error", "token", "types", "counters", "waits", "interrupt", "lifecycle", "overlay"],
    &["sync"],
    &["budget", "units"],
    &["placement", "log_buffer"],
    &["map_cache"],
    &["reservation"],
    &["intent"],
    &["device", "format", "traces"],
    &["journal", "board"],
    &["membership", "resignature", "base", "offline"],
    &["lock"],
    &["store"],
    &["inode"],
    &["chain"],
    &["data"],
    &["file"],
    &["directory"],
    &["range_lock"],
    &["vdisk"],
    &["volume", "upcalls", "tasks", "join", "leave", "survey", "superblocks"],
    &["upgrade", "grow", "fence_order"],
    &["damage"],
    &["export"],
    &["lib"],
];

const HOST: Layers = &[
    &["sys", "scratch", "privacy"],
    &["lun"],
    &["machine"],
    &["array"],
    &["fuse_wire"],
    &["fuse", "export"],
    &["config"],
    &["observe"],
    &["control"],
    &["daemon"],
    &["lib"],
];

const CLIENT: Layers = &[
    &["terminal"],
    &["control", "failure"],
    &["local_files", "process", "accounts"],
    &["fstab"],
    &["runtime", "wait", "long_waits"],
    &["location", "volume", "force"],
    &["disk", "records"],
    &["background", "job"],
    &["monitor", "watchlist"],
    &["lib"],
];

const IMPORT: Layers = &[
    &["qemu_img", "source"],
    &["partial", "origins"],
    &["chains", "files"],
    &["image"],
    &["job", "instant"],
    &["create"],
    &["vm"],
    &["lib"],
];

const MOVER: Layers = &[
    &["pipeline", "throttle", "plan"],
    &["stream"],
    &["prune", "lost", "new_file"],
    &["pairs", "points"],
    &["overlay", "room"],
    &["job", "reader", "traits"],
    &["scrub"],
    &["snapshots", "eviction"],
    &["target", "import", "supply"],
    &["instant", "nbd"],
    &["offload", "archived"],
    &["promotion"],
    &["mirror", "send", "receive"],
    &["copy"],
    &["relocate"],
    &["lib"],
];

const RESTIC: Layers = &[
    &["id"],
    &["key", "format"],
    &["backend"],
    &["repository"],
    &["index", "lock"],
    &["writer"],
    &["lib"],
];

const CLI: Layers = &[
    &["name", "help", "selection", "vm_output", "env_file"],
    &["waiting", "consent"],
    &["transfer", "program"],
    &["backup", "replicate"],
    &["vm"],
    &["lib"],
];

const OPERATIONS: Layers = &[
    &["daemons", "paths", "stored"],
    &["vm_files"],
    &["managed"],
    &["source"],
    &["subjects"],
    &["placement", "upkeep"],
    &["saved_vm", "power"],
    &["replicate"],
    &["vm"],
    &["lib"],
];

const BACKUP: Layers = &[
    &["manifest"],
    &["variables", "spellings", "restored_vm"],
    &["chunks", "anchored", "catalogue"],
    &["monitor"],
    &["settings"],
    &["pin", "damage"],
    &["watch"],
    &["retention", "restored_disks"],
    &["init", "create", "exclude", "restore", "inspect", "supply", "archive", "mend"],
    &["guest_files"],
    &["vm_restore"],
    &["lib"],
];

const VM: Layers = &[
    &["command"],
    &["vm", "translate"],
    &["attach", "autostart"],
    &["manager", "setup", "qemu_conf"],
    &["libvirt", "proxmox"],
    &["managers"],
    &["summary", "users"],
    &["records"],
    &["still", "install", "survey"],
    &["lib"],
];

const HA: Layers = &[
    &["mount_points", "cgroup"],
    &["domain_lock"],
    &["site", "ticket"],
    &["table", "reaper"],
    &["storage", "machines"],
    &["merge", "snapshots"],
    &["guard"],
    &["locks"],
    &["view", "markers"],
    &["vm_records"],
    &["pools", "domains"],
    &["rehoming"],
    &["agent"],
    &["guarded"],
    &["admin"],
    &["lib"],
];

const PROGRAM: Layers = &[
    &["http", "runs", "version"],
    &["environment", "logging"],
    &["source", "systemd"],
    &["commands"],
    &["programs"],
    &["main"],
];

/// Modules of one layer that do not import each other.
const APART: [[&str; 2]; 2] = [["fuse", "export"], ["libvirt", "proxmox"]];

/// The checker shares no code with the layers that it checks: it uses only this of the core.
const CHECKER: &str = "crates/daemon/lunfs-check/src/";
const CHECKER_MAY_USE: &[&str] = &[
    "env",
    "journal",
    "claim",
    "offline",
    "ensure_may_write",
    "first_identity",
    "Boxed",
    "Error",
    "FormatOptions",
    "Identity",
    "Kind",
    "Overlay",
    "Result",
    "TracedVolume",
    "Traces",
];

/// Finds imports that point up, and modules that are in no layer.
pub fn check(files: &[File]) -> Vec<Finding> {
    let of_file = |file: &File| {
        if file.path.starts_with(CHECKER) {
            return check_checker(file);
        }
        let found =
            CRATES.iter().find_map(|(src, layers)| Some((file.path.strip_prefix(src)?, layers)));
        found.map_or_else(Vec::new, |(path, layers)| check_file(file, path, layers))
    };
    files.iter().filter(|file| file.is_rust()).flat_map(of_file).collect()
}

/// Finds the modules of the core, the host crate and the program that the architecture omits.
pub fn undescribed(files: &[File]) -> Vec<Finding> {
    let Some(document) = files.iter().find(|file| file.path == ARCHITECTURE) else {
        return Vec::new();
    };
    let is_named = |module: &str| {
        [format!("`{module}`"), format!("`{module}/`"), format!("`{module}.rs`")]
            .iter()
            .any(|name| document.text.contains(name))
    };
    let modules = [CORE, HOST, PROGRAM].into_iter().flatten().copied().flatten();
    let omitted = modules.filter(|module| !["lib", "main"].contains(module) && !is_named(module));
    omitted.map(|module| document.finding(1, format!("the module {module} is missing"))).collect()
}

/// `path`: of the file within its crate's sources.
fn check_file(file: &File, path: &str, layers: Layers) -> Vec<Finding> {
    let rank = |module: &str| layers.iter().position(|modules| modules.contains(&module));
    let module = first_name(path);
    let Some(own) = rank(module) else {
        return vec![file.finding(1, format!("{module} is in no layer: add it to tidy/layers.rs"))];
    };
    let is_allowed = |used: &str| {
        let is_apart = APART.iter().any(|pair| pair.contains(&module) && pair.contains(&used));
        used == module || !is_apart && rank(used).is_some_and(|used| used <= own)
    };
    // As many `super::` as the module is deep lead to the crate's root, too.
    let to_root = "super::".repeat(path.trim_end_matches("/mod.rs").split('/').count());
    let mut findings = Vec::new();
    for (number, line) in file.lines() {
        let code = line.split("//").next().unwrap_or_default();
        let absolute = code.split("crate::").skip(1).flat_map(first_names);
        let relative = code.split(&to_root).skip(1).flat_map(first_names);
        let used = absolute.chain(relative.filter(|used| rank(used).is_some()));
        let upward = used.filter(|used| !is_allowed(used));
        findings.extend(upward.map(|used| file.finding(number, complaint(module, used))));
    }
    findings
}

fn check_checker(file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (number, line) in file.lines() {
        let used = line.split("lunfs_core::").skip(1).flat_map(first_names);
        let forbidden = used.filter(|used| !CHECKER_MAY_USE.contains(used));
        findings.extend(forbidden.map(|used| {
            file.finding(number, format!("the checker must not rely on lunfs_core::{used}"))
        }));
    }
    findings
}

fn first_name(path: &str) -> &str {
    path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// The first name of a path, or of each path in a group.
fn first_names(paths: &str) -> Vec<&str> {
    match paths.strip_prefix('{') {
        Some(group) => group.split(',').map(|path| first_name(path.trim_start())).collect(),
        None => vec![first_name(paths)],
    }
}

fn complaint(module: &str, used: &str) -> String {
    format!(
        "{module} uses crate::{used}, which is not a module of its own or a lower layer: return a \
         value, or declare a small trait that the higher layer implements ({ARCHITECTURE})"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(path: &str, text: &str) -> usize {
        check(&[File { path: format!("crates/daemon/lunfs-core/src/{path}"), text: text.into() }])
            .len()
    }

    #[test]
    fn a_layer_uses_only_lower_layers() {
        assert_eq!(findings("membership/leave.rs", "use crate::device::Device;\n"), 0);
        assert_eq!(findings("lock/mod.rs", "use crate::store::Store;\n"), 1);
        assert_eq!(findings("vdisk/mod.rs", "    crate::volume::Volume::new();\n"), 1);
        assert_eq!(findings("volume.rs", "use crate::membership::Membership;\n"), 0);
    }

    #[test]
    fn relative_paths_and_re_exports_do_not_bypass_the_rule() {
        assert_eq!(findings("lock/mod.rs", "use super::store::Store;\n"), 1);
        assert_eq!(findings("lock/table.rs", "use super::super::store::Store;\n"), 1);
        assert_eq!(findings("lock/table.rs", "use crate::Volume;\n"), 1);
    }

    #[test]
    fn the_host_crate_and_the_program_have_layers_too() {
        for (path, text, count) in [
            ("daemon/lunfs-host/src/export/raw.rs", "use crate::{array, lun};", 0),
            ("daemon/lunfs-host/src/export/raw.rs", "use crate::{control, lun};", 1),
            ("daemon/lunfs-host/src/export/raw.rs", "use crate::fuse::mount;", 1),
            ("lunfs/src/logging/sink.rs", "use crate::commands::info;", 1),
        ] {
            let file = File { path: format!("crates/{path}"), text: text.into() };
            assert_eq!(check(&[file]).len(), count, "{path}: {text}");
        }
    }

    #[test]
    fn a_module_that_the_architecture_omits_is_found() {
        let document = File { path: ARCHITECTURE.into(), text: "`budget`, `lock/`".into() };
        let found = Vec::from_iter(undescribed(&[document]).into_iter().map(|found| found.what));
        let is_missing = |module| found.contains(&format!("the module {module} is missing"));
        assert_eq!(["budget", "lock", "store"].map(is_missing), [false, false, true]);
    }

    #[test]
    fn a_new_module_must_be_given_a_layer() {
        assert_eq!(findings("quota.rs", ""), 1);
    }

    #[test]
    fn comments_may_name_higher_layers() {
        assert_eq!(findings("device/mod.rs", "//! See `crate::volume`.\n"), 0);
    }

    #[test]
    fn the_checker_uses_no_code_that_it_checks() {
        for (text, count) in [("use lunfs_core::{Error, Store};", 1), ("use lunfs_core::Error;", 0)]
        {
            let file = File { path: format!("{CHECKER}run.rs"), text: text.into() };
            assert_eq!(check(&[file]).len(), count, "{text}");
        }
    }
}

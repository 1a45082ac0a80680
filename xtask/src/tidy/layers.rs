//! The layers of lunfs-core: imports point down only.
//!
//! A layer is a struct with a folder of its own. Code that cannot name a higher layer cannot hold
//! or call it either.

use super::{File, Finding};

const CORE: &str = "crates/lunfs-core/src/";

/// The modules of each layer, lowest first.
const LAYERS: &[&[&str]] = &[
    &["env", "error", "types", "counters", "waits", "interrupt", "lifecycle", "overlay"],
    &["map_cache"],
    &["reservation"],
    &["intent"],
    &["device", "format"],
    &["journal"],
    &["membership", "resignature", "base"],
    &["lock"],
    &["store"],
    &["inode"],
    &["chain"],
    &["data"],
    &["file"],
    &["directory"],
    &["range_lock"],
    &["vdisk"],
    &["volume", "upcalls", "tasks", "join", "leave", "survey", "lib"],
];

/// The checker shares no code with the layers that it checks: it uses none above this one.
const CHECKER_MAY_USE: &str = "membership";

/// Finds imports that point up, and modules that are in no layer.
pub fn check(files: &[File]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.is_rust()) {
        let Some(path) = file.path.strip_prefix(CORE) else { continue };
        let module = first_name(path);
        let Some(own) = rank(if module == "check" { CHECKER_MAY_USE } else { module }) else {
            findings.push(file.finding(1, format!("{module} is in no layer: add it to LAYERS")));
            continue;
        };
        // As many `super::` as the module is deep lead to the crate's root, too.
        let to_root = "super::".repeat(path.trim_end_matches("/mod.rs").split('/').count());
        for (number, line) in file.lines() {
            let code = line.split("//").next().unwrap_or_default();
            let absolute = code.split("crate::").skip(1).map(first_name);
            let relative = code.split(&to_root).skip(1).map(first_name);
            for used in absolute.chain(relative.filter(|used| rank(used).is_some())) {
                if used != module && rank(used).is_none_or(|used| used > own) {
                    findings.push(file.finding(number, complaint(module, used)));
                }
            }
        }
    }
    findings
}

fn first_name(path: &str) -> &str {
    path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

fn rank(module: &str) -> Option<usize> {
    LAYERS.iter().position(|modules| modules.contains(&module))
}

fn complaint(module: &str, used: &str) -> String {
    format!(
        "{module} uses crate::{used}, which is not a module of its own or a lower layer: return a \
         value, or declare a small trait and implement it in upcalls.rs (docs/architecture.md)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(path: &str, text: &str) -> usize {
        check(&[File { path: format!("{CORE}{path}"), text: text.into() }]).len()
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
    fn a_new_module_must_be_given_a_layer() {
        assert_eq!(findings("quota.rs", ""), 1);
    }

    #[test]
    fn comments_may_name_higher_layers() {
        assert_eq!(findings("device/mod.rs", "//! See `crate::volume`.\n"), 0);
    }

    #[test]
    fn the_checker_uses_no_code_that_it_checks() {
        assert_eq!(findings("check/run.rs", "use crate::store::tree::insert;\n"), 1);
        assert_eq!(findings("check/run.rs", "use crate::check::report::Report;\n"), 0);
    }
}

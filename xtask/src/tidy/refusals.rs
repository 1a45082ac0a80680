//! Rejects the macros of anyhow in the clients, since their errors have no kind for scripts.

use super::{File, Finding};

const MACROS: [&str; 3] = ["anyhow!(", "bail!(", "ensure!("];
/// These lie below the kinds of errors, and know no daemon.
const BELOW: [&str; 2] =
    ["crates/clients/formats/", "crates/clients/client/lunfs-client/src/terminal"];

/// Finds errors that are made from text alone.
pub fn check(files: &[File]) -> Vec<Finding> {
    let what = "this error has no kind: use refusal!, refuse! or require! of lunfs_client::failure";
    let findings = |file: &File| {
        Vec::from_iter(lines_without_kind(file).map(|number| file.finding(number, what)))
    };
    files.iter().filter(|file| is_client(file)).flat_map(findings).collect()
}

fn is_client(file: &File) -> bool {
    let is_below = BELOW.iter().any(|start| file.path.starts_with(start));
    let is_of_client = file.path.starts_with("crates/clients/") && !is_below;
    let is_of_program = file.path.starts_with("crates/lunfs/");
    (is_of_client || is_of_program) && file.is_rust() && !file.path.contains("tests")
}

fn lines_without_kind(file: &File) -> impl Iterator<Item = usize> {
    let code = file.lines().take_while(|(_, line)| *line != "mod tests {");
    code.filter(|(_, line)| MACROS.iter().any(|name| line.contains(name))).map(|(number, _)| number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_shipped_code_of_a_client_needs_kinds() {
        for (path, text, count) in [
            ("crates/clients/disks/lunfs-paths/src/a.rs", "bail!(\"no\");", 1),
            ("crates/lunfs/src/a.rs", "anyhow::ensure!(a, \"no\");", 1),
            ("crates/lunfs/src/a.rs", "mod tests {\nbail!(\"no\");", 0),
            ("crates/clients/formats/lunfs-image/src/a.rs", "bail!(\"no\");", 0),
        ] {
            let file = File { path: path.into(), text: text.into() };
            assert_eq!(check(&[file]).len(), count, "{path}: {text}");
        }
    }
}

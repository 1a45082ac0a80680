//! The checks that run no code of the project.

use anyhow::{Result, bail};

use crate::{TaskResult, root, shell, tools};

pub fn fmt() -> Result<String> {
    fmt_of(&["--all".into()])
}

/// Checks the format of the packages that these arguments of cargo select.
pub fn fmt_of(packages: &[String]) -> Result<String> {
    shell::run(shell::cargo(["fmt", "--check"]).args(packages)).map(|()| String::new())
}

pub fn clippy() -> Result<String> {
    clippy_of(&["--workspace".into()])
}

/// Runs clippy on the packages that these arguments of cargo select.
pub fn clippy_of(packages: &[String]) -> Result<String> {
    let mut clippy = shell::cargo(["clippy", "--all-targets", "--quiet"]);
    shell::run(clippy.args(packages).args(["--", "-D", "warnings"])).map(|()| String::new())
}

pub fn tidy() -> Result<String> {
    match crate::tidy::run()? {
        TaskResult::Passed => Ok(String::new()),
        _ => bail!("see the findings above"),
    }
}

pub fn typos() -> Result<String> {
    let typos = tools::wheel("typos")?;
    shell::run(&mut shell::command(typos, ["--format", "brief", "--color", "never"]))
        .map(|()| String::new())
}

pub fn doc() -> Result<String> {
    let mut doc = shell::cargo(["doc", "--workspace", "--no-deps", "--quiet"]);
    shell::run(doc.args(["--document-private-items"]).env("RUSTDOCFLAGS", "-D warnings"))
        .map(|()| String::new())
}

pub fn shellcheck() -> Result<String> {
    let is_script = |path: &String| {
        let text = std::fs::read_to_string(root().join(path)).unwrap_or_default();
        text.lines().next().is_some_and(|line| line.starts_with("#!") && line.ends_with("sh"))
    };
    let scripts = crate::tidy::tracked()?.into_iter().filter(is_script);
    shell::run(&mut shell::command("shellcheck", scripts)).map(|()| String::new())
}

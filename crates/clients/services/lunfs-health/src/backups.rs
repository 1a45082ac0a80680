//! The problems of repositories.

use lunfs_api::backup::{Code, Finding};

use crate::problem::{Level, Problem};

/// A finding as a problem.
pub fn problem_of(finding: &Finding) -> Problem {
    let level = if finding.is_critical() { Level::Critical } else { Level::Warning };
    let code =
        Code::NAMES.iter().find(|name| **name == finding.code.as_str()).unwrap_or(&"backup_failed");
    level.problem(code, &finding.what, &finding.advice).about(&finding.name)
}

//! The problems of disks whose data has not all arrived.

use lunfs_api::source::InUse;

use crate::problem::{Level, Problem};

/// A request that has waited this long for a source is stuck, even without an error.
const WAIT_MAX_MS: u64 = 10_000;

/// What is wrong with a source of the mount at `point`, if anything.
pub fn examine(point: &str, source: &InUse) -> Option<Problem> {
    let disk = source
        .path
        .as_ref()
        .map_or("a disk".into(), |path| format!("{}/{path}", point.trim_end_matches('/')));
    let why = source
        .fault
        .as_ref()
        .filter(|why| !why.is_empty())
        .map_or(String::new(), |why| format!(": {why}"));
    let remedy = "no write is lost, and the work goes on by itself once the cause has ended. \
                  `lunfs disk fill --from` takes a source that was moved or copied; if its VM has \
                  run, only a copy from before will do (docs/instant.md)";
    let (level, code, what, advice): (_, _, _, String) = match source {
        InUse { waited_ms: WAIT_MAX_MS.., .. }
        | InUse { waited_ms: 1000.., fault: Some(_), .. } => {
            let what = format!(
                "reads of {disk} have waited {} s for its source{why}",
                source.waited_ms / 1000
            );
            (Level::Critical, "source_unreachable", what, remedy.into())
        }
        InUse { fault: Some(_), left: Some(_), .. } => (
            Level::Warning,
            "fill_stalled",
            format!("the data of {disk} does not arrive{why}"),
            remedy.into(),
        ),
        InUse { is_paused: true, .. } => {
            let what = format!("the fill of {disk} is paused, so it still needs its source");
            (Level::Warning, "fill_paused", what, "`lunfs disk fill` continues it".into())
        }
        _ => return None,
    };
    Some(level.problem(code, what, advice).about(&disk))
}

//! What a repair does and loses, for people, scripts and its undo file.

use lunfs_api::record;
use lunfs_check::{Loss, Plan};
use lunfs_client::terminal::out::outln;
use lunfs_client::terminal::size::Size;
use lunfs_rules::advice;
use lunfs_sys::text::printable;

/// Maximum length of a list in the text output, other than that of the losses.
pub const PRINTED_MAX: usize = 100;

record! {
    /// The changes made by `--repair`.
    pub struct Changes {
        /// What --repair has fixed.
        #[each("for people")]
        pub mended: Vec<String>,
        /// What --repair could not bring back; with --dry-run, what it could not if it ran.
        pub lost: Vec<LossRow>,
        /// The journals that --give-up-journals has discarded.
        pub given_up: Vec<JournalRow>,
        /// The file for --undo, if anything was changed.
        pub undo_file: Option<String>,
    }

    /// A loss in the output.
    pub struct LossRow {
        /// A path from the volume's root, after the repair.
        pub path: String,
        /// Null for the current state.
        pub snapshot: Option<String>,
        /// `data`, `writes`, `doubtful`, `inode`, `attributes`, `links`, `names`, `snapshots`,
        /// `source`, `all`.
        pub kind: String,
        /// For people.
        pub what: String,
        /// The parts that `data`, `writes` and `doubtful` can affect.
        pub ranges: Vec<RangeRow>,
    }

    /// A range of a file in the output.
    pub struct RangeRow {
        /// Its start.
        #[unit(bytes)]
        pub offset: u64,
        /// Its length.
        #[unit(bytes)]
        pub length: u64,
    }

    /// A discarded journal in the output.
    pub struct JournalRow {
        /// Slot of the dead host.
        #[unit(id)]
        pub slot: u32,
        /// Its name.
        pub host: String,
        /// The damage.
        pub why: String,
        /// Files that may have lost synced changes.
        #[each("a path from the volume's root")]
        pub in_doubt: Vec<String>,
    }
}

impl LossRow {
    fn of(loss: &Loss) -> LossRow {
        let Loss { path, snapshot, what, ranges } = loss.clone();
        let [kind, what] = what.describe().map(String::from);
        let ranges = ranges
            .iter()
            .map(|range| RangeRow { offset: range.start, length: range.end - range.start });
        LossRow { path, snapshot, kind, what, ranges: ranges.collect() }
    }

    fn print(&self) {
        let snapshot = self.snapshot.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
        let amount = match self.ranges.iter().map(|range| range.length).sum() {
            0 => String::new(),
            total => format!("; up to {}, at these offsets and lengths:", Size(total)),
        };
        outln!("lost: {}: {}{amount}", printable(&format!("{}{snapshot}", self.path)), self.what);
        print_some(
            "  ",
            self.ranges.iter().map(|range| format!("{}+{}", range.offset, range.length)),
        );
    }
}

impl Changes {
    pub fn of(plan: &Plan) -> Changes {
        let given_up = plan.given_up.iter().cloned().map(|journal| JournalRow {
            slot: journal.slot.0,
            host: journal.host,
            why: journal.why,
            in_doubt: journal.in_doubt,
        });
        Changes {
            mended: plan.repairs.iter().map(ToString::to_string).collect(),
            lost: plan.losses.iter().map(LossRow::of).collect(),
            given_up: given_up.collect(),
            undo_file: None,
        }
    }

    pub fn print_plan(&self) {
        print_some("to mend: ", self.mended.iter());
        for JournalRow { slot, host, why, in_doubt } in &self.given_up {
            outln!(
                "given up: the unreadable part of the journal of slot {slot} (host {host:?}): {why}"
            );
            outln!(
                "that host had locked these files; their last synced changes may be lost. Compare \
                 them with a backup:"
            );
            print_some("  ", in_doubt.iter().map(|path| printable(path)));
        }
        self.lost.iter().for_each(LossRow::print);
    }

    pub fn print_result(&self) {
        let Some(file) = &self.undo_file else { return };
        outln!("mended: all of the above");
        if !self.lost.is_empty() || !self.given_up.is_empty() {
            outln!(
                "not everything could be kept: before VMs or backups start, look into lost+found, \
                 run `lunfs scrub`, and `lunfs backup mend` or restore the disks above"
            );
        }
        outln!("the data was not read: after the next mount, `lunfs scrub` verifies snapshots");
        outln!(
            "until that mount, {command} reverts the repair",
            command = advice!("--undo {}", printable(file))
        );
    }
}

/// Prints the first lines of a list.
pub fn print_some(prefix: &str, lines: impl ExactSizeIterator<Item = impl std::fmt::Display>) {
    let left_out = lines.len().saturating_sub(PRINTED_MAX);
    lines.take(PRINTED_MAX).for_each(|line| outln!("{prefix}{line}"));
    if left_out > 0 {
        outln!("{prefix}and {left_out} more; `--json` lists all");
    }
}

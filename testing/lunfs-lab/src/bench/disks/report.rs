//! Collects the samples of all rounds, and prints their medians as Markdown tables.

use super::SNAPSHOTS;
use super::statistics::{self, Pairs};
use super::target::{Protocol, Sample, Side};
use super::workload::Point;
use crate::prove::median;

const HEAD: &str = "bare file, IOPS | lunfs, IOPS | qsd, IOPS | lunfs / bare | lunfs / qsd \
                    | lunfs, CPU us | qsd, CPU us | bare, p99 us | lunfs, p99 us | qsd, p99 us |";
const LEGEND: &str = "Medians. qsd is qemu-storage-daemon; CPU is the server's time per I/O.";

/// A name, a side and its baseline.
type Comparison = (&'static str, Side, Side);
const COMPARISONS: [Comparison; 2] = [
    ("lunfs / qsd", Side::Lunfs, Side::Qemu),
    ("snapshots / none", Side::LargeWithSnapshots, Side::Large),
];

/// Rows in the order of their first samples.
#[derive(Default)]
pub struct Report(Vec<Row>);

struct Row {
    protocol: Protocol,
    point: Point,
    samples: Vec<(Side, Sample)>,
}

impl Report {
    /// Records the sample of the next round.
    pub fn add(&mut self, protocol: Protocol, point: Point, side: Side, sample: Sample) {
        match self.0.iter_mut().find(|row| (row.protocol, row.point) == (protocol, point)) {
            Some(row) => row.samples.push((side, sample)),
            None => self.0.push(Row { protocol, point, samples: vec![(side, sample)] }),
        }
    }

    pub fn markdown(&self) -> String {
        let section = |rows| {
            let summaries = COMPARISONS.iter().filter_map(|it| summary(rows, it));
            table(rows) + &summaries.collect::<String>()
        };
        let sections: String =
            self.0.chunk_by(|a, b| a.protocol == b.protocol).map(section).collect();
        format!("{LEGEND}\n\n{sections}")
    }
}

/// `None` if one of the sides was not measured.
fn summary(rows: &[Row], comparison: &Comparison) -> Option<String> {
    let &(name, side, baseline) = comparison;
    let rows = rows.iter().filter_map(|row| Some((row, row.ratio(side, baseline)?)));
    let (lowest, ratio) = rows.clone().min_by(|a, b| a.1.total_cmp(&b.1))?;
    let points: Vec<Pairs> = rows.map(|(row, _)| row.pairs(side, baseline)).collect();
    let (mean, (low, high)) = (statistics::mean_ratio(&points), statistics::interval(&points));
    Some(format!(
        "{name}, geometric mean of {} points: {mean:.2} (95 % interval {low:.2} to {high:.2}); \
         lowest: {ratio:.2}, {}\n\n",
        points.len(),
        lowest.point.name()
    ))
}

/// The table of one protocol.
fn table(rows: &[Row]) -> String {
    let mut head = format!("| {} | {HEAD}", rows[0].protocol.name());
    if rows.iter().any(|row| row.iops(Side::Large).is_some()) {
        head += &format!(" 64 GiB / small | {SNAPSHOTS} snapshots / 0 |");
    }
    let columns = head.matches('|').count() - 2;
    let lines: String = rows.iter().map(|row| row.markdown(columns)).collect();
    format!("{head}\n|---|{}\n{lines}\n", "--:|".repeat(columns))
}

impl Row {
    fn markdown(&self, columns: usize) -> String {
        let cpu = |side| self.median(side, |sample| sample.cpu_micros);
        let p99 = |side| (self.median(side, |sample| sample.p99_micros), 0);
        let cells = [
            (self.iops(Side::Bare), 0),
            (self.iops(Side::Lunfs), 0),
            (self.iops(Side::Qemu), 0),
            (self.ratio(Side::Lunfs, Side::Bare), 2),
            (self.ratio(Side::Lunfs, Side::Qemu), 2),
            (cpu(Side::Lunfs), 1),
            (cpu(Side::Qemu), 1),
            p99(Side::Bare),
            p99(Side::Lunfs),
            p99(Side::Qemu),
            (self.ratio(Side::Large, Side::Lunfs), 2),
            (self.ratio(Side::LargeWithSnapshots, Side::Large), 2),
        ];
        let cells = cells.map(|(value, digits)| {
            value.map_or(String::new(), |value| format!("{value:.digits$}"))
        });
        format!("| {} | {} |\n", self.point.name(), cells[..columns].join(" | "))
    }

    fn samples(&self, side: Side) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |(of, _)| *of == side).map(|(_, sample)| sample)
    }

    fn median(&self, side: Side, value: fn(&Sample) -> f64) -> Option<f64> {
        let mut values: Vec<f64> = self.samples(side).map(value).collect();
        (!values.is_empty()).then(|| median(&mut values))
    }

    fn iops(&self, side: Side) -> Option<f64> {
        self.median(side, |sample| sample.iops)
    }

    fn ratio(&self, side: Side, baseline: Side) -> Option<f64> {
        Some(self.iops(side)? / self.iops(baseline)?)
    }

    fn pairs(&self, side: Side, baseline: Side) -> Pairs {
        let rates = |side| self.samples(side).map(|sample| sample.iops);
        rates(side).zip(rates(baseline)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::workload::POINTS;
    use super::*;

    #[test]
    fn disks_with_snapshots_are_compared_with_the_one_without() {
        let mut report = Report::default();
        for (side, iops) in
            [(Side::Lunfs, 20.0), (Side::Large, 10.0), (Side::LargeWithSnapshots, 9.0)]
        {
            report.add(
                Protocol::Nbd,
                POINTS[0],
                side,
                Sample { iops, cpu_micros: 3.0, p99_micros: 7.0 },
            );
        }
        let text = report.markdown();
        assert!(text.contains("snapshots / none, geometric mean of 1 points: 0.90"), "{text}");
        assert!(text.contains("| 0.50 | 0.90 |\n"), "{text}");
    }

    #[test]
    fn the_summary_covers_only_points_with_both_servers() {
        let mut report = Report::default();
        for (protocol, point, side, iops) in [
            (Protocol::Nbd, 0, Side::Lunfs, 80.0),
            (Protocol::Nbd, 0, Side::Qemu, 10.0),
            (Protocol::Nbd, 1, Side::Lunfs, 5.0),
            (Protocol::Nbd, 1, Side::Qemu, 10.0),
            (Protocol::File, 0, Side::Lunfs, 1.0),
        ] {
            report.add(
                protocol,
                POINTS[point],
                side,
                Sample { iops, cpu_micros: 3.0, p99_micros: 7.0 },
            );
        }
        let text = report.markdown();
        let row = "read at depth 1 |  | 80 | 10 |  | 8.00 | 3.0 | 3.0 |  | 7 | 7 |\n";
        assert!(text.contains(row), "{text}");
        assert!(text.contains("of 2 points: 2.00 (95 % interval 2.00 to 2.00)"), "{text}");
        assert!(text.contains("lowest: 0.50, 4 KiB random write at depth 1\n"), "{text}");
        assert_eq!(text.matches("lowest").count(), 1, "{text}");
    }
}

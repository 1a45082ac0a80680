//! Collects the rates of all rounds, and prints their medians as a Markdown table.

use crate::prove::median;

/// The column of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Lunfs,
    Baseline,
}

struct Row {
    name: String,
    /// The rates of each side.
    samples: [Vec<f64>; 2],
}

/// Rows in the order of their first samples.
#[derive(Default)]
pub struct Table(Vec<Row>);

impl Table {
    /// Records a rate per second.
    pub fn add(&mut self, name: &str, side: Side, rate: f64) {
        println!("{name}: {side:?} {rate:.0}/s");
        if !self.0.iter().any(|row| row.name == name) {
            self.0.push(Row { name: name.into(), samples: Default::default() });
        }
        for row in self.0.iter_mut().filter(|row| row.name == name) {
            row.samples[side as usize].push(rate);
        }
    }

    pub fn markdown(&self) -> String {
        let head = "| per second | lunfs | baseline | ratio |\n|---|--:|--:|--:|\n".to_owned();
        self.0.iter().fold(head, |text, row| text + &row.markdown())
    }
}

impl Row {
    fn markdown(&self) -> String {
        let [ours, theirs] =
            self.samples.clone().map(|mut rates| (!rates.is_empty()).then(|| median(&mut rates)));
        let ratio = ours.zip(theirs).map_or(String::new(), |(a, b)| format!("{:.2}", a / b));
        let [ours, theirs] =
            [ours, theirs].map(|rate| rate.map_or(String::new(), |r| format!("{r:.0}")));
        format!("| {} | {ours} | {theirs} | {ratio} |\n", self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_compares_medians_and_needs_both_sides() {
        let mut table = Table::default();
        for (ours, theirs) in [(10.0, 4.0), (900.0, 40.0), (30.0, 41.0)] {
            table.add("a", Side::Lunfs, ours);
            table.add("a", Side::Baseline, theirs);
        }
        table.add("b", Side::Lunfs, 5.0);
        assert!(table.markdown().ends_with("| a | 30 | 40 | 0.75 |\n| b | 5 |  |  |\n"));
    }
}

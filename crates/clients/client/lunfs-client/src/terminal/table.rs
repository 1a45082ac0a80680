//! Tables, whose columns are as wide as their cells.

use std::fmt::Display;

use comfy_table::{CellAlignment, presets};
use lunfs_sys::text::printable;

use crate::terminal::out::outln;

/// Titles and rows.
pub struct Table(comfy_table::Table);

impl Table {
    /// A `>` before a title aligns its column to the right.
    pub fn new(titles: &[&str]) -> Table {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(titles.iter().map(|title| title.trim_start_matches('>')));
        for (column, title) in table.column_iter_mut().zip(titles) {
            column.set_padding((0, 2));
            if title.starts_with('>') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        Table(table)
    }

    /// Adds a row. A cell stays on its line, whatever it has.
    pub fn add(&mut self, cells: &[&dyn Display]) {
        self.0.add_row(cells.iter().map(|cell| printable(&cell.to_string())));
    }

    /// The titles, and a line for each row.
    pub fn lines(&self) -> Vec<String> {
        self.0.lines().map(|line| line.trim_end().to_owned()).collect()
    }

    /// Prints those lines.
    pub fn print(&self) {
        self.lines().iter().for_each(|line| outln!("{line}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_wide_and_escaped_cells() {
        let mut table = Table::new(&["name", ">size", "note"]);
        table.add(&[&"\u{65e5}\u{672c}\u{8a9e}", &7, &""]);
        table.add(&[&"a\nb", &12345, &"x"]);
        let expected =
            ["name     size  note", "\u{65e5}\u{672c}\u{8a9e}      7", "a\\nb    12345  x"];
        assert_eq!(table.lines(), expected);
    }
}

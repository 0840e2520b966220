//! Formats tables for people to read.

use std::fmt::Write as _;

use crate::printable::printable;

/// Alignment of the cells in a column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Align {
    /// Cells with text begin at the left.
    Left,
    /// Cells with numbers end at the right.
    Right,
}

/// A column of a table: its heading, its alignment, and the function that returns the cell of a row.
pub type Column<T> = (&'static str, Align, fn(&T) -> String);

/// Formats rows below a header, with printable cells. Cuts lines that are longer than `width`.
pub fn table<T>(columns: &[Column<T>], rows: &[T], width: usize) -> String {
    let mut lines: Vec<Vec<String>> = vec![columns.iter().map(|(name, ..)| (*name).to_owned()).collect()];
    lines.extend(rows.iter().map(|row| columns.iter().map(|(.., cell)| printable(cell(row))).collect()));
    let column = |at: usize| lines.iter().filter_map(|line| line.get(at)).map(|cell| cell.chars().count()).max();
    let widths: Vec<_> = (0..columns.len()).map(|at| column(at).unwrap_or_default()).collect();
    let mut text = String::new();
    for line in &lines {
        let mut shown = String::new();
        for ((cell, (_, align, _)), width) in line.iter().zip(columns).zip(&widths) {
            // Writing to a string cannot fail.
            let _ = match align {
                Align::Left => write!(shown, "{cell:width$}  "),
                Align::Right => write!(shown, "{cell:>width$}  "),
            };
        }
        text.extend(shown.trim_end().chars().take(width));
        text.push('\n');
    }
    text
}

/// Formats a number with `show`, or returns `?` when the number is unknown.
pub fn or_unknown(number: Option<u64>, show: fn(u64) -> String) -> String {
    number.map_or_else(|| "?".to_owned(), show)
}

/// The key to sort nodes by their names, so that `n2` comes before `n10`.
pub fn name_order(name: &str) -> (&str, usize, &str) {
    (name.trim_end_matches(|c: char| c.is_ascii_digit()), name.len(), name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_at_the_end_of_names_sort_by_value() {
        let mut names = ["n10", "east", "n2", "b", "n1"];
        names.sort_by_key(|name| name_order(name));
        assert_eq!(names, ["b", "east", "n1", "n2", "n10"]);
    }

    #[test]
    fn columns_line_up_and_long_lines_are_cut() {
        let columns: [Column<(&str, u32)>; 2] =
            [("name", Align::Left, |row| row.0.to_owned()), ("n", Align::Right, |row| row.1.to_string())];
        let rows = [("a", 1000), ("long", 7)];
        let shown = table(&columns, &rows, 9);
        assert_eq!(shown, "name     \na     100\nlong     \n");
        assert_eq!(table(&columns, &rows, 80), "name     n\na     1000\nlong     7\n");
    }
}

//! Text tables with aligned columns.

use std::io::{self, Write};

/// Horizontal alignment of a table column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Align {
    Left,
    Right,
}

/// Writes a header and rows, padding each column to its widest cell.
pub(crate) fn write_table<const N: usize>(
    out: &mut impl Write,
    header: [&str; N],
    rows: &[[String; N]],
    align: [Align; N],
) -> io::Result<()> {
    let header = header.map(str::to_owned);
    let all_rows = std::iter::once(&header).chain(rows);

    let mut widths = [0; N];
    for row in all_rows.clone() {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }

    for row in all_rows {
        let mut line = String::new();
        for ((cell, width), side) in row.iter().zip(widths).zip(align) {
            line += &match side {
                Align::Left => format!("{cell:<width$}  "),
                Align::Right => format!("{cell:>width$}  "),
            };
        }
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

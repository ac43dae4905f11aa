//! Prints the records of standard input that have an exception or several lines, as JSON lines.
//!
//! ```sh
//! cargo run -p skald-records --example records < app.log
//! ```

use std::io::{self, BufRead as _, Write as _};

use serde_json::json;
use skald_model::LabelsRef;
use skald_records::{Joiner, Record, Scope};

fn main() -> io::Result<()> {
    let lines: Vec<_> = io::stdin().lock().split(b'\n').collect::<io::Result<_>>()?;
    let mut joiner = Joiner::new(Scope::Record, 1 << 20);
    let mut groups = Vec::new();
    for (line, number) in lines.iter().zip(1..) {
        if !joiner.push(line, || number, &mut groups) {
            groups.push(vec![number]);
        }
    }
    joiner.close_while(|_| true, &mut groups);

    for group in groups {
        let texts: Vec<_> =
            group.iter().map(|number: &usize| String::from_utf8_lossy(&lines[number - 1])).collect();
        let record = Record::read(&texts.join("\n"), LabelsRef::EMPTY);
        let types: Vec<_> = record.exceptions.iter().map(|exception| &exception.kind).collect();
        if group.len() > 1 || !types.is_empty() {
            writeln!(
                io::stdout(),
                "{}",
                json!({ "lines": group, "types": types, "signature": record.signature() })
            )?;
        }
    }
    Ok(())
}

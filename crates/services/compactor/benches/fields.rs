//! Measures the CPU time to write a block of JSON lines, by the number of distinct keys. The cost of field
//! columns, which store the values that the `json` stage would extract, must not grow with key cardinality.

#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

use std::fmt::Write as _;

use skald_compactor::Config;
use skald_model::time::SECOND;
use skald_model::{Labels, LabelsRef, StreamId, TenantId};
use skald_storage::block::{BlockOptions, BlockWriter};

type BenchResult<T> = Result<T, Box<dyn std::error::Error>>;

/// The same allocator as in the server.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const LINES: usize = 200_000;
const KEYS_PER_LINE: usize = 12;
/// The fastest round is reported.
const ROUNDS: usize = 7;
/// 2026-01-15
const START: i64 = 1_768_471_200 * SECOND;

fn main() -> BenchResult<()> {
    println!("{:>8} {:>10} {:>16} {:>14}", "keys", "MB", "CPU ms, columns", "CPU ms, none");
    for keys in [KEYS_PER_LINE, 100, 1000, 10_000, 100_000] {
        let lines = generate_lines(keys);
        let mut best = [f64::INFINITY; 2];
        for _ in 0..ROUNDS {
            for (has_columns, best) in [true, false].into_iter().zip(&mut best) {
                let before = thread_cpu_ms()?;
                write_block(&lines, has_columns)?;
                *best = best.min(thread_cpu_ms()? - before);
            }
        }
        let bytes: usize = lines.iter().map(String::len).sum();
        println!("{keys:>8} {:>10.1} {:>16.0} {:>14.0}", bytes as f64 / 1e6, best[0], best[1]);
    }
    Ok(())
}

/// Generates JSON lines with small numbers and words as values. Each line draws its keys at random from
/// `keys` distinct ones. If `keys` equals `KEYS_PER_LINE`, all lines have the same keys in the same order.
fn generate_lines(keys: usize) -> Vec<String> {
    let mut rng = fastrand::Rng::with_seed(keys as u64);
    let mut line = || {
        let mut line = String::from("{");
        for position in 0..KEYS_PER_LINE {
            let key = rng.usize(..keys);
            let value = rng.usize(..1000);
            let key = if keys == KEYS_PER_LINE { position } else { key };
            let comma = if position > 0 { "," } else { "" };
            let _ = match key % 2 {
                0 => write!(line, r#"{comma}"service_{key}_ms":{value}"#),
                _ => write!(line, r#"{comma}"state_of_{key}":"s{}""#, value % 9),
            };
        }
        line + "}"
    };
    (0..LINES).map(|_| line()).collect()
}

fn write_block(lines: &[String], has_columns: bool) -> BenchResult<()> {
    let labels = Labels::from_pairs([("app", "a")]);
    let mut writer = BlockWriter::new(&BlockOptions::default())?;
    if has_columns {
        writer.enable_field_columns(
            Config::default().field_options().ok_or("field columns are disabled by default")?,
        );
    }
    writer.begin_stream(&labels, StreamId::new(&TenantId::new("bench")?, labels.as_ref()))?;
    for (index, line) in lines.iter().enumerate() {
        writer.add_row(START + index as i64, line.as_bytes(), LabelsRef::EMPTY)?;
    }
    writer.finish()?;
    Ok(())
}

/// Returns the CPU time of this thread. The first value in `schedstat` is in nanoseconds.
fn thread_cpu_ms() -> BenchResult<f64> {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(schedstat.split(' ').next().ok_or("failed to parse schedstat")?.parse::<f64>()? / 1e6)
}

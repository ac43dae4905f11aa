//! Output formatting for metric query results.

use std::io::{self, Write};

use serde::Serialize;

use crate::flags::OutputFormat;
use crate::output::{format_label_map, write_csv};
use crate::response::{LabelMap, QueryResult, RangeSeries};
use crate::table::{Align, write_table};
use crate::time::{self, Zone};

#[derive(Serialize)]
struct JsonSample<'a> {
    timestamp: String,
    labels: &'a LabelMap,
    value: &'a str,
}

/// Writes the result of a metric query.
pub(crate) fn write(
    out: &mut impl Write,
    format: OutputFormat,
    zone: Zone,
    data: QueryResult,
) -> io::Result<()> {
    let is_matrix = matches!(data, QueryResult::Matrix(_));
    let series = data.into_series();
    match format {
        OutputFormat::Jsonl => write_jsonl(out, &series),
        OutputFormat::Raw => write_raw(out, &series),
        OutputFormat::Csv => write_csv_samples(out, &series),
        OutputFormat::Default if is_matrix => write_matrix(out, zone, &series),
        OutputFormat::Default => write_vector(out, &series),
    }
}

fn write_jsonl(out: &mut impl Write, series: &[RangeSeries]) -> io::Result<()> {
    for RangeSeries { metric: labels, values: samples } in series {
        for sample in samples {
            let timestamp = time::format_exact(sample.timestamp());
            let line = JsonSample { timestamp, labels, value: &sample.value };
            serde_json::to_writer(&mut *out, &line).map_err(io::Error::from)?;
            out.write_all(b"\n")?;
        }
    }
    Ok(())
}

fn write_csv_samples(out: &mut impl Write, series: &[RangeSeries]) -> io::Result<()> {
    write_csv(out, ["timestamp", "labels", "value"])?;
    for RangeSeries { metric: labels, values: samples } in series {
        let labels = format_label_map(labels);
        for sample in samples {
            write_csv(out, [&*time::format_exact(sample.timestamp()), &labels, &sample.value])?;
        }
    }
    Ok(())
}

fn write_raw(out: &mut impl Write, series: &[RangeSeries]) -> io::Result<()> {
    for sample in series.iter().flat_map(|series| &series.values) {
        writeln!(out, "{}", sample.value)?;
    }
    Ok(())
}

/// Writes one row per series: its value and its labels.
fn write_vector(out: &mut impl Write, series: &[RangeSeries]) -> io::Result<()> {
    let mut rows = Vec::new();
    for RangeSeries { metric: labels, values: samples } in series {
        rows.extend(samples.iter().map(|sample| [sample.value.clone(), format_label_map(labels)]));
    }
    write_table(out, ["VALUE", "LABELS"], &rows, [Align::Right, Align::Left])
}

/// Writes one table per series, with one row per sample.
fn write_matrix(out: &mut impl Write, zone: Zone, series: &[RangeSeries]) -> io::Result<()> {
    for (index, RangeSeries { metric: labels, values: samples }) in series.iter().enumerate() {
        if index > 0 {
            writeln!(out)?;
        }
        writeln!(out, "{}", format_label_map(labels))?;
        let rows: Vec<_> = samples
            .iter()
            .map(|sample| [time::format_millis(sample.timestamp(), zone), sample.value.clone()])
            .collect();
        write_table(out, ["TIME", "VALUE"], &rows, [Align::Left, Align::Right])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(format: OutputFormat, data: &str) -> String {
        let result = crate::response::parse(format!("{{\"data\":{data}}}").as_bytes()).unwrap();
        let mut out = Vec::new();
        write(&mut out, format, Zone::Utc, result).unwrap();
        String::from_utf8(out).unwrap()
    }

    const MATRIX: &str = r#"{"resultType":"matrix","result":[{"metric":{"a":"b"},"values":[[60,"1"],[120,"23.5"]]},
        {"metric":{},"values":[[60,"7"]]}]}"#;
    const VECTOR: &str = r#"{"resultType":"vector","result":[{"metric":{"a":"b"},"value":[60,"1"]},
        {"metric":{"a":"c"},"value":[60,"1234"]}]}"#;

    #[test]
    fn renders_tables_by_default() {
        assert_eq!(
            render(OutputFormat::Default, MATRIX),
            "{a=\"b\"}\nTIME                      VALUE\n1970-01-01T00:01:00.000Z      1\n\
             1970-01-01T00:02:00.000Z   23.5\n\n{}\nTIME                      VALUE\n1970-01-01T00:01:00.000Z      7\n"
        );
        assert_eq!(
            render(OutputFormat::Default, VECTOR),
            "VALUE  LABELS\n    1  {a=\"b\"}\n 1234  {a=\"c\"}\n"
        );
        assert_eq!(
            render(OutputFormat::Default, r#"{"resultType":"scalar","result":[1,"2"]}"#),
            "VALUE  LABELS\n    2  {}\n"
        );
    }

    #[test]
    fn renders_csv_samples() {
        let csv = render(OutputFormat::Csv, VECTOR);
        let expected = ["timestamp,labels,value", r#"1970-01-01T00:01:00.000000000Z,"{a=""b""}",1"#];
        assert_eq!(csv.lines().take(2).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn renders_raw_and_jsonl_samples() {
        assert_eq!(render(OutputFormat::Raw, MATRIX), "1\n23.5\n7\n");
        assert_eq!(
            render(OutputFormat::Jsonl, VECTOR).lines().next().unwrap(),
            r#"{"timestamp":"1970-01-01T00:01:00.000000000Z","labels":{"a":"b"},"value":"1"}"#
        );
    }
}

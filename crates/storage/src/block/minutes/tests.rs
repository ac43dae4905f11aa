use proptest::prelude::*;

use super::*;
use crate::block::page::Compressor;

/// Seconds, additional nanoseconds, and line length.
type TestRow = (i64, i64, usize);

fn timestamp(row: &TestRow) -> Timestamp {
    let (seconds, nanos, _) = row;
    seconds * 1_000_000_000 + nanos
}

fn build_section(groups: &[Vec<Vec<TestRow>>]) -> Option<Vec<u8>> {
    let (mut builder, mut compressor) = (MinuteIndexBuilder::default(), Compressor::new(1).unwrap());
    for streams in groups {
        for rows in streams {
            builder.begin_stream();
            rows.iter().for_each(|row| builder.add_row(timestamp(row), row.2));
        }
        builder.finish_group(&mut compressor).unwrap();
    }
    builder.finish()
}

/// Generates streams whose rows are sorted by timestamp.
fn arb_streams() -> impl Strategy<Value = Vec<Vec<TestRow>>> {
    let row = (-900i64..900, -1i64..2, 0usize..300);
    let stream = prop::collection::vec(row, 1..30).prop_map(|mut rows| {
        rows.sort_unstable();
        rows
    });
    prop::collection::vec(stream, 1..4)
}

proptest! {
    #[test]
    fn round_trips_minutes_and_sums(
        groups in prop::collection::vec(arb_streams(), 1..4), from in -4i64..4, to in -4i64..4,
    ) {
        let index = MinuteIndex::open(build_section(&groups).unwrap().into(), groups.len()).unwrap();
        let (mut minutes, mut decompressor) = (GroupMinutes::default(), Decompressor::default());
        let mut first = 0;
        for (group, streams) in groups.iter().enumerate() {
            prop_assert!(index.has_minutes(group) && index.has_sums(group));
            let rows = first..first + streams.iter().map(Vec::len).sum::<usize>() as u32;
            minutes.load_group(&index, group, rows.clone(), rows.clone(), true, &mut decompressor).unwrap();
            for stream in streams {
                let stream_rows = first..first + stream.len() as u32;
                first = stream_rows.end;
                let ends = minutes.minute_ends(&stream_rows);
                let mut partial = GroupMinutes::default();
                partial.load_group(&index, group, rows.clone(), stream_rows.clone(), false, &mut decompressor).unwrap();
                prop_assert_eq!(partial.minute_ends(&stream_rows), ends);
                for (row, end) in stream.iter().zip(ends) {
                    let timestamp = timestamp(row);
                    prop_assert!(end % MINUTE == 0 && end - MINUTE < timestamp && timestamp <= *end, "{} {}", timestamp, end);
                }
                let in_window = |timestamp: i64| from * SUM_INTERVAL_NANOS < timestamp && timestamp <= to * SUM_INTERVAL_NANOS;
                let expected: usize = stream.iter().filter(|row| in_window(timestamp(row))).map(|row| row.2).sum();
                let decoded = ends.iter().zip(minutes.lengths(&stream_rows)).filter(|(end, _)| in_window(**end));
                prop_assert_eq!(decoded.map(|(_, length)| *length as usize).sum::<usize>(), expected);
            }
        }
    }

    #[test]
    fn corrupt_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        let mut rows = DecodedMinutes::default();
        let _ = rows.read_minutes(&bytes, 500, 20..300);
        let _ = rows.read_sums(&bytes);
        let _ = take_compressed(&bytes);
    }
}

#[test]
fn omits_index_for_sparse_rows() {
    let mut seconds = 0;
    let rows = (0..4000i64).map(|row| {
        seconds += 60 * (row.wrapping_mul(0x9e37_79b9_7f4a_7c15_u64 as i64) >> 40).rem_euclid(1000);
        (seconds, 0, 100)
    });
    assert!(build_section(&[vec![rows.collect()]]).is_none());
}

#[test]
fn omits_sums_on_overflow() {
    let row = (7, 0, u32::MAX as usize);
    let index = |rows| MinuteIndex::open(build_section(&[vec![rows]]).unwrap().into(), 1).unwrap();
    assert!(index(vec![row]).has_sums(0));
    let two = index(vec![row, row]);
    assert!(two.has_minutes(0) && !two.has_sums(0));
}

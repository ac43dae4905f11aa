//! Tests of the queue between sources and their job.

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::*;
use crate::decode::decode_batch;
use crate::feed::{BatchConfig, ClientLabels, Delivery};
use crate::metrics::JobMetrics;
use crate::pipeline::Pipeline;

/// Opens a queue with a spool below `dir`, and a feed for its lines.
fn open(dir: &Path, max_bytes: u64) -> (Outbox, Inbox, Feed) {
    let spool = ReceiverSpool::create(dir, &SpooledJob::default(), max_bytes).unwrap();
    let (outbox, inbox) = channel(&Arc::default(), Some(spool));
    let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
    let pipeline = Pipeline::compile(&[], &metrics, false).unwrap();
    let config =
        BatchConfig { clients: vec![ClientLabels::default()], max_bytes: 1 << 20, ..BatchConfig::default() };
    (outbox, inbox, Feed::new(pipeline, Arc::new(config), None, metrics))
}

fn batch(texts: &[&str]) -> LineBatch {
    let lines = texts.iter().map(|text| IncomingLine { text: (*text).into(), ..IncomingLine::default() });
    LineBatch { labels: vec![("a".into(), "b".into())], lines: lines.collect(), ..LineBatch::default() }
}

/// Reads all lines. Returns their timestamps and texts, and their unacknowledged deliveries.
fn read_all(inbox: &mut Inbox, feed: &mut Feed) -> (Vec<(Timestamp, String)>, Vec<Delivery>) {
    while inbox.poll(feed, 0) == PollResult::More {}
    feed.finish(0);
    let deliveries: Vec<Delivery> = std::iter::from_fn(|| feed.pop_delivery()).collect();
    let pushes = deliveries.iter().flat_map(|delivery| &delivery.pushes[0]);
    let lines = pushes.flat_map(|push| decode_batch(&push.batch.body).unwrap()).map(|entry| entry.line);
    (lines.map(|line| (line.timestamp.unwrap(), String::from_utf8(line.text).unwrap())).collect(), deliveries)
}

fn acknowledge_all(inbox: &mut Inbox, feed: &mut Feed) -> usize {
    let (lines, deliveries) = read_all(inbox, feed);
    deliveries.iter().for_each(Delivery::acknowledge);
    inbox.poll(feed, 0);
    lines.len()
}

#[tokio::test]
async fn replays_unacknowledged_lines_with_original_timestamps() {
    let dir = tempfile::tempdir().unwrap();
    let (outbox, mut inbox, mut feed) = open(dir.path(), 1 << 20);
    outbox.send(batch(&["one"])).await;
    let (_, first) = read_all(&mut inbox, &mut feed);
    outbox.send(batch(&["same", "same"])).await;
    let (unacknowledged, _) = read_all(&mut inbox, &mut feed);
    assert!(unacknowledged[0].0 < unacknowledged[1].0);
    first.iter().for_each(Delivery::acknowledge);
    inbox.finish();

    let (_outbox, mut inbox, mut feed) = open(dir.path(), 1 << 20);
    assert_eq!(read_all(&mut inbox, &mut feed).0, unacknowledged);
}

#[tokio::test]
async fn equal_lines_keep_their_distinct_timestamps_after_restart() {
    for (time_source, expected) in [(TimeSource::Logged, 1), (TimeSource::Upstream, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let mut same = LineBatch { time_source, ..batch(&["same"]) };
        same.lines[0].timestamp = Some(0);
        let (outbox, mut inbox, mut feed) = open(dir.path(), 1 << 20);
        outbox.send(same.clone()).await;
        let (_, first) = read_all(&mut inbox, &mut feed);
        outbox.send(same).await;
        first.iter().for_each(Delivery::acknowledge);
        inbox.finish();

        let (_outbox, mut inbox, mut feed) = open(dir.path(), 1 << 20);
        assert_eq!(read_all(&mut inbox, &mut feed).0, [(expected, "same".into())]);
    }
}

#[tokio::test(start_paused = true)]
async fn small_spool_applies_backpressure_until_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let (outbox, mut inbox, mut feed) = open(dir.path(), 10);
    outbox.send(batch(&["fills it up"])).await;
    for _ in 0..3 {
        let mut next = std::pin::pin!(outbox.send(batch(&["waits"])));
        assert!(tokio::time::timeout(Duration::from_secs(60), &mut next).await.is_err());
        assert_eq!(acknowledge_all(&mut inbox, &mut feed), 1);
        assert!(next.await);
    }
}

#[tokio::test]
async fn falls_back_to_memory_if_spool_is_unwritable() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("spool");
    let (outbox, mut inbox, mut feed) = open(&root, 1 << 20);
    fs::remove_dir_all(&root).unwrap();
    fs::write(&root, "not a directory").unwrap();
    assert!(outbox.send(batch(&["one"])).await);
    assert_eq!(acknowledge_all(&mut inbox, &mut feed), 1);
}

/// Containers and leadership terms come and go, and each has a checkpoint of its own.
#[tokio::test]
async fn tracks_each_source_separately_until_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (outbox, mut inbox, mut feed) = open(dir.path(), 1 << 20);
    for position in [9, 5, 7] {
        let checkpoint = Checkpoint::new(0);
        let ack = Some(AckPosition { checkpoint: checkpoint.clone(), position });
        outbox.send(LineBatch { ack, ..batch(&["x"]) }).await;
        acknowledge_all(&mut inbox, &mut feed);
        assert_eq!((checkpoint.position(), inbox.sources.len()), (position + 1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn sending_and_closing_wake_the_job() {
    let wake = Arc::new(Notify::new());
    let (outbox, _inbox) = channel(&wake, None);
    let is_woken = async || tokio::time::timeout(Duration::from_secs(1), wake.notified()).await.is_ok();
    outbox.send(batch(&["x"])).await;
    assert!(is_woken().await && !is_woken().await);
    drop(outbox);
    assert!(is_woken().await);
}

//! Tells missing logs from a hung job: if all other streams of its node have stopped with it, the node or its agent is down.

use std::time::Duration;

use skald_analysis::Selection;
use skald_diagnosis::identity::{is_events, is_reports};
use skald_diagnosis::{Diagnosis, MIN_HANG_TIME, Status};
use skald_model::time::TimestampExt as _;
use skald_model::{Matcher, Result, TimeRange};

use super::Reader;
use crate::candidate::MATCH_ALL;
use crate::substreams::{self, Substream};

/// Streams have stopped together if their last lines are at most this far apart.
const MAX_SPREAD: Duration = Duration::from_mins(2);

/// Makes a silent run `lost` if its sender is silent too.
pub(super) async fn explain_silence(reader: &Reader<'_>, diagnosis: &mut Diagnosis) -> Result<()> {
    let Reader { analyzer, run, .. } = reader;
    let last = run.own_extent().last;
    if !matches!(diagnosis.status, Status::Stalled | Status::Lost) || reader.now.since(last) < MIN_HANG_TIME {
        return Ok(());
    }
    let [((label, node), own)] = Vec::from_iter(&run.senders)[..] else {
        return Ok(());
    };

    let range = TimeRange::new(last.minus(MAX_SPREAD), last.plus(MIN_HANG_TIME));
    let matcher = Matcher::equal(label, node);
    let query = if own.iter().any(|own| own.has_metadata(label)) {
        format!("{MATCH_ALL} | {matcher}")
    } else if own.iter().any(|own| own.labels != own.stream) {
        format!("{{{matcher}}} | {matcher}")
    } else {
        format!("{{{matcher}}}")
    };
    let mut streams = substreams::list(analyzer, &Selection { query, range }).await?;
    streams.retain(|stream| !is_events(&stream.labels));

    let is_witness =
        |other: &Substream| own.iter().all(|own| own.labels != other.labels) && !is_reports(&other.labels);
    if streams.iter().any(is_witness)
        && streams.iter().all(|stream| stream.extent.last.since(last) <= MAX_SPREAD)
    {
        diagnosis.blame_sender(node);
    }
    Ok(())
}

//! A thread that sends queries in a closed loop.

use std::time::Instant;

use super::{Latencies, Shared};

use anyhow::Context as _;
use skald_harness::random::Random;

/// A query mix that ranges from a single ID lookup to aggregations over all streams.
const QUERIES: [&str; 7] = [
    r#"{job="load"}"#,
    r#"{job="load"} |= "status=500""#,
    r#"{job="load", pusher="3"} | logfmt | duration > 800ms"#,
    r#"{job="load"} |= "00000000deadbeef""#,
    r#"sum by (pusher) (rate({job="load"}[1m]))"#,
    r#"sum by (level) (count_over_time({job="load", pusher=~"1.*"} | logfmt [30s]))"#,
    r#"quantile_over_time(0.9, {job="load", pusher="1"} | logfmt | unwrap duration(duration) [1m]) by (pusher)"#,
];

/// Sends queries until the run ends.
pub(super) fn run(shared: &Shared, index: usize) -> Latencies {
    let mut random = Random::new(shared.seed, 0x9e00 + index as u64);
    let mut latencies = Latencies::default();
    while !shared.is_stopped() {
        if let Err(error) = query(shared, &mut latencies, &mut random) {
            shared.add_finding(format!("query: {error:#}"));
        }
    }
    latencies
}

fn query(shared: &Shared, latencies: &mut Latencies, random: &mut Random) -> anyhow::Result<()> {
    let query = match shared.only_query {
        Some(index) => QUERIES.get(index).context("--query is out of range")?,
        None => random.pick(&QUERIES),
    };
    let start = Instant::now();
    // One request in ten asks for labels, and one for series. With `--query`, the fixed value 9 always
    // selects the range query in the last arm.
    let response = match shared.only_query.map_or_else(|| random.within(0..10), |_| 9) {
        0 => shared.client.get("/loki/api/v1/labels", &[])?,
        1 => shared.client.get("/loki/api/v1/series", &[("match[]", r#"{job="load"}"#)])?,
        _ => {
            let limit = random.within(1..5000).to_string();
            let parameters = [("query", query), ("since", &shared.since), ("step", "10s"), ("limit", &limit)];
            shared.client.get("/loki/api/v1/query_range", &parameters)?
        }
    };
    match response.status {
        200 => latencies.add(start.elapsed()),
        429 => latencies.rejected += 1,
        status => anyhow::bail!("{query}: status {status}: {}", response.text()),
    }
    Ok(())
}

//! The checkpoint of the monitor of runs.

use super::*;
use crate::support::now;

/// A checkpoint with one open run, but without its lines.
pub(super) const MONITOR: Fixture = Fixture { name: "monitor", since: "0.3.0", write };

const FAST_MONITOR: &str = "--set=ruler.run_monitor_interval=100ms";
const CHECKPOINTS: &str = "tables/_skald/monitor";

fn write(data: &Path) {
    let scratch = tempfile::tempdir().unwrap();
    let checkpoints = scratch.path().join(CHECKPOINTS);
    let server = start(scratch.path(), &[FAST_MONITOR]);
    server.push_lines(&json!({"job": "slurm", "job_id": "7"}), now(), 1, ["step=1 loss=0.5"]);

    wait_until("a checkpoint", || {
        !server.export_lines(&[("query", r#"{__event__="run_monitor"}"#)]).is_empty()
    });
    server.terminate();
    copy_dir(&checkpoints, &data.join(CHECKPOINTS));
}

#[test]
fn resumes_watching_a_run() {
    for data in MONITOR.copies() {
        let server = start(data.path(), &[FAST_MONITOR]);
        server.push_lines(&json!({"app": "shop"}), now(), 1, ["This makes the tenant known"]);

        // An old run is forgotten once it has been examined.
        let signs = ["skald_run_monitor_runs", "skald_run_monitor_examinations_total"];
        wait_until("the run", || signs.iter().any(|name| server.metric(name) > 0.0));
    }
}

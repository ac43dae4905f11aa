//! Submits a job's deliveries to the clients, and acknowledges them in order.
//!
//! A *delivery* is a group of encoded batches, together with the read positions that they reach.
//! Acknowledging it advances those positions, so it must not happen before all earlier deliveries have
//! finished.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt as _;
use skald_runtime::blocking;
use skald_sender::{Producer, Push, Receipt};
use tokio::sync::mpsc;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::JobContext;
use crate::feed::Delivery;

/// How long deliveries wait when positions can no longer be saved. Later ones do not wait again.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay between attempts to save positions.
const SAVE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A delivery that the clients have accepted. The receipt resolves when all have finished with it.
struct Submitted {
    receipt: Receipt,
    delivery: Delivery,
}

/// Runs until `queue` is closed and all its deliveries are acknowledged, or until the clients stop.
pub(super) async fn run(queue: mpsc::Receiver<Delivery>, producer: Producer, context: &JobContext) {
    let submitter = Submitter { queue, producer, context, save_deadline: None };
    // `Submitter::next` is not cancel safe. A stream keeps its future alive when `select!` takes another
    // branch.
    let submitted =
        futures::stream::unfold(submitter, async |mut submitter| Some((submitter.next().await?, submitter)));
    let mut submitted = pin!(submitted.fuse());

    let mut pending: VecDeque<Submitted> = VecDeque::new();
    loop {
        let has_pending = !pending.is_empty();
        tokio::select! {
            biased;
            result = async { (&mut pending[0].receipt).await }, if has_pending => {
                // The clients stopped without finishing this delivery, so no later one may be acknowledged.
                if result.is_err() {
                    return;
                }
                if let Some(oldest) = pending.pop_front() {
                    oldest.delivery.acknowledge();
                }
            }
            Some(next) = submitted.next() => {
                if !merge_finished(&mut pending) {
                    return;
                }
                pending.push_back(next);
            }
            else => return,
        }
    }
}

/// Merges each finished delivery into its predecessor, so that `pending` does not grow without bound behind a
/// stuck delivery. Returns `false` if the clients have stopped.
fn merge_finished(pending: &mut VecDeque<Submitted>) -> bool {
    for index in (1..pending.len()).rev() {
        match pending[index].receipt.try_recv() {
            Ok(()) => {
                if let Some(finished) = pending.remove(index) {
                    pending[index - 1].delivery.absorb(finished.delivery);
                }
            }
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Closed) => return false,
        }
    }
    true
}

struct Submitter<'c> {
    queue: mpsc::Receiver<Delivery>,
    producer: Producer,
    context: &'c JobContext,
    /// Set while positions cannot be saved. After this time, deliveries are sent even though the save has
    /// failed.
    save_deadline: Option<Instant>,
}

impl Submitter<'_> {
    async fn next(&mut self) -> Option<Submitted> {
        let mut delivery = self.queue.recv().await?;
        // Changed file records are saved first too, so that resent lines get the same labels and line
        // boundaries.
        if delivery.has_generated_timestamps || self.context.positions.has_changed_records() {
            self.save_read_times().await;
        }

        let pushes = self.prepare(std::mem::take(&mut delivery.pushes));
        let receipt = self.producer.submit(pushes).await?;
        Some(Submitted { receipt, delivery })
    }

    /// Counts the encoded bytes of each client's pushes, and clears the tenant of the pushes that use the
    /// client's `tenant_id`. That tenant is filled in again at send time, so correcting it also affects
    /// spooled batches.
    fn prepare(&self, mut pushes: Vec<Vec<Push>>) -> Vec<Vec<Push>> {
        for (client, pushes) in self.context.clients.iter().zip(&mut pushes) {
            for push in pushes {
                let encoded_bytes = self.context.metrics.encoded_bytes.with_label_values(&[&client.host]);
                encoded_bytes.inc_by(push.batch.body.len() as u64);
                if push.tenant == client.tenant {
                    push.tenant.clear();
                }
            }
        }
        pushes
    }

    /// Saves the times at which lines were read, before they are sent.
    ///
    /// A line without a timestamp of its own gets a generated one, derived from its read time. If the line is
    /// sent again after a restart, the server can deduplicate it only if that timestamp is the same. If saving
    /// keeps failing, possible duplicates are preferable to a stall.
    async fn save_read_times(&mut self) {
        loop {
            let positions = self.context.positions.clone();
            // A save that panics counts as done and is not retried.
            if blocking(move || positions.save_read_times()).await.unwrap_or(true) {
                self.save_deadline = None;
                return;
            }

            let deadline = *self.save_deadline.get_or_insert_with(|| Instant::now() + SAVE_TIMEOUT);
            if Instant::now() >= deadline {
                return;
            }
            tokio::time::sleep(SAVE_RETRY_DELAY).await;
        }
    }
}

//! Finds out which numeric fields a run has, and which of them is its loss.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skald_model::EntryLabels;

use super::extract::{EVALUATIONS, Extractor, Field};
use super::names::is_counter;

/// The maximum number of names that a survey tracks.
const MAX_NAMES: usize = 20_000;
/// A loss is rare if another is more than this many times as frequent.
const RARITY_FACTOR: u64 = 4;

/// The fields of some lines of a run.
#[derive(Debug, Default)]
pub struct Survey {
    extractor: Extractor,
    /// By name.
    pub fields: BTreeMap<String, FieldStats>,
}

/// How a field occurs in the lines of a [`Survey`].
#[derive(Debug)]
pub struct FieldStats {
    /// The number of values.
    pub count: u64,
    /// Whether an entry has the field only as a label, so that a line filter would miss it.
    pub is_label: bool,
    /// The number of values that were the only number of their record.
    lone_count: u64,
    first_value: f64,
    /// The last value, apart from a summary such as `Lowest loss: 0.1`, which lacks the step and the other fields of the series.
    pub(crate) last_value: f64,
    /// Whether the values differ.
    pub varies: bool,
}

impl FieldStats {
    fn new(value: f64) -> Self {
        Self {
            count: 0,
            is_label: false,
            lone_count: 0,
            first_value: value,
            last_value: value,
            varies: false,
        }
    }

    fn add(&mut self, field: &Field, is_alone: bool) {
        let value = field.number.value;
        self.count += 1;
        self.lone_count += u64::from(is_alone);

        let is_summary = is_alone && value.is_finite() && 2 * self.lone_count < self.count;
        if !is_summary {
            self.last_value = value;
        }
        self.is_label |= field.is_label;
        self.varies |= value.to_bits() != self.first_value.to_bits();
    }
}

impl Survey {
    /// Adds an entry.
    pub fn add(&mut self, line: &[u8], labels: &EntryLabels) {
        self.extractor.extract(line, labels, |fields| {
            for field in fields {
                let is_alone = fields.len() == 1;
                if let Some(stats) = self.fields.get_mut(&field.name) {
                    stats.add(field, is_alone);
                } else if self.fields.len() < MAX_NAMES {
                    let mut stats = FieldStats::new(field.number.value);
                    stats.add(field, is_alone);
                    self.fields.insert(field.name.clone(), stats);
                }
            }
        });
    }

    /// Returns the field that is most likely the training loss.
    pub fn loss(&self) -> Option<&str> {
        let losses = self.fields.iter().filter(|(name, _)| is_loss(name));
        let most = losses.clone().map(|(_, stats)| stats.count).max()?;

        let best = losses.min_by_key(|(name, stats)| {
            // A loss that is rarely logged is probably a setting or a final summary.
            let is_rare = stats.count * RARITY_FACTOR < most;
            let is_evaluation = has_word(name, &EVALUATIONS);
            let is_main = *name == "loss" || has_word(name, &["train", "training", "total"]);
            // The criteria are in order of importance, and `false` wins.
            (is_rare, is_evaluation, !is_main, !name.ends_with("loss"), name.len())
        });
        best.map(|(name, _)| name.as_str())
    }

    /// Returns the most frequent field, preferring measures of quality, and avoiding counters and constants.
    pub fn most_frequent(&self) -> Option<&str> {
        let best = self.fields.iter().min_by_key(|(name, stats)| {
            let is_quality = has_word(name, &["accuracy", "acc", "reward", "perplexity", "ppl", "score"]);
            (is_counter(name), !stats.varies, !is_quality, Reverse(stats.count))
        });
        best.map(|(name, _)| name.as_str())
    }
}

fn is_loss(name: &str) -> bool {
    name.split('_').any(|word| word.ends_with("loss"))
        && !has_word(name, &["scale", "scaler", "weight", "coef"])
}

fn has_word(name: &str, words: &[&str]) -> bool {
    name.split('_').any(|word| words.contains(&word))
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;

    use super::*;

    fn survey(lines: &[&str]) -> Survey {
        let labels = EntryLabels {
            stream: Labels::empty(),
            structured_metadata: Labels::empty(),
            parsed: Labels::empty(),
        };
        let mut survey = Survey::default();
        for line in lines.iter() {
            survey.add(line.as_bytes(), &labels);
        }
        survey
    }

    #[test]
    fn prefers_the_training_loss() {
        assert_eq!(survey(&["val_loss=1 loss_mask=1 loss=1 train_loss=1"]).loss(), Some("loss"));
        assert_eq!(survey(&["eval/loss=1 aux_loss=1 Loss/train=1"]).loss(), Some("loss_train"));
        assert_eq!(survey(&["loss_scale=1 eval_loss=1"]).loss(), Some("eval_loss"));
        assert_eq!(survey(&[&["lm_loss=1"; 5][..], &["loss=1"]].concat()).loss(), Some("lm_loss"));
        assert_eq!(survey(&["loss_scale=1"]).loss(), None);
    }

    #[test]
    fn a_summary_is_not_the_last_value() {
        let last_loss = |lines: &[&str]| survey(lines).fields["loss"].last_value.to_string();
        assert_eq!(last_loss(&["epoch=1 loss=3", "epoch=2 loss=2", "Lowest loss: 1"]), "2");
        assert_eq!(last_loss(&["epoch=1 loss=3", "epoch=2 loss=2", "loss: nan"]), "NaN");
        assert_eq!(last_loss(&["lr=1 loss=3", "loss=2", "loss=1"]), "1");
    }

    #[test]
    fn falls_back_to_a_measurement() {
        assert_eq!(
            survey(&["step=1 gpus=8 line=4 reward=1", "step=2 gpus=8 line=5 reward=3"]).most_frequent(),
            Some("reward")
        );
    }
}

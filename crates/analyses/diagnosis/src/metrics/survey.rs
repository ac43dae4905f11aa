//! Finds out which numeric fields a run has, and which of them is its loss.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skald_model::EntryLabels;

use super::extract::{EVALUATIONS, Extractor, Field};
use super::find_position;
use super::names::{ORIGIN_NAMES, has_name, is_counter};

/// The maximum number of names that a survey tracks.
const MAX_NAMES: usize = 20_000;
/// A loss is rare if another is more than this many times as frequent.
const RARITY_FACTOR: u64 = 4;
/// Words in the names of measures of quality.
const QUALITIES: &[&str] =
    &["accuracy", "acc", "reward", "rew", "perplexity", "ppl", "score", "f1", "auc", "rmse"];

/// The fields of some lines of a run.
#[derive(Debug, Default)]
pub struct Survey {
    extractor: Extractor,
    /// By name.
    pub fields: BTreeMap<String, FieldStats>,
}

/// How a field occurs in the lines of a [`Survey`].
#[derive(Debug, Default)]
pub struct FieldStats {
    /// The number of values.
    pub count: u64,
    /// Whether an entry has the field only as a label, so that a line filter would miss it.
    pub is_label: bool,
    /// The number of values whose record has a step or an epoch.
    stepped_count: u64,
    first_position: Option<[Option<f64>; 2]>,
    /// Whether it has values at two steps or epochs.
    recurs: bool,
    first_value: f64,
    first_without_step: Option<f64>,
    varies_without_step: bool,
    /// The last value, apart from a summary such as `Lowest loss: 0.1`, which lacks the step of the series.
    pub(crate) last_value: f64,
    /// Whether the values differ.
    pub varies: bool,
}

impl FieldStats {
    /// Returns `true` if a value without a step is a summary or a quotation: most values have a step, or those without are the same.
    pub fn needs_step(&self) -> bool {
        2 * self.stepped_count >= self.count || !self.varies || (self.recurs && !self.varies_without_step)
    }

    fn add(&mut self, field: &Field, position: Option<[Option<f64>; 2]>) {
        let value = field.number.value;
        if self.count == 0 {
            self.first_value = value;
        }
        self.count += 1;
        self.stepped_count += u64::from(position.is_some());
        self.first_position = self.first_position.or(position);
        self.recurs |= position.is_some() && position != self.first_position;
        if position.is_none() {
            self.varies_without_step |= *self.first_without_step.get_or_insert(value) != value;
        }

        let is_summary = position.is_none() && value.is_finite() && 2 * self.stepped_count >= self.count;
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
        self.add_example(line, labels, false);
    }

    /// Adds an entry. If it `has_others` of its kind that the survey may not see, those are assumed to differ from it.
    pub fn add_example(&mut self, line: &[u8], labels: &EntryLabels, has_others: bool) {
        self.extractor.extract(line, labels, |fields| {
            let position = find_position(fields);
            for field in fields {
                if self.fields.len() < MAX_NAMES || self.fields.contains_key(&field.name) {
                    let stats = self.fields.entry(field.name.clone()).or_default();
                    stats.add(field, position);
                    stats.recurs |= has_others && position.is_some();
                    stats.varies |= has_others && position.is_none();
                }
            }
        });
    }

    /// Returns the *metrics*: the fields that recur with a step. A loss or a measure of quality that changes is one even
    /// without a step, because many programs log that on a line of its own.
    pub fn metrics(&self) -> impl Iterator<Item = (&String, &FieldStats)> {
        self.fields.iter().filter(|(name, stats)| {
            let is_result = stats.varies && (is_loss(name) || has_word(name, QUALITIES));
            (stats.recurs || is_result) && !ORIGIN_NAMES.iter().any(|origin| has_name(name, origin))
        })
    }

    /// Returns the field that is most likely the training loss.
    pub fn loss(&self) -> Option<&str> {
        let losses = self
            .fields
            .iter()
            .filter(|(name, stats)| is_loss(name) && (stats.stepped_count > 0 || stats.varies));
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

    /// Returns the most frequent metric, preferring measures of quality, and avoiding counters and constants.
    pub fn most_frequent(&self) -> Option<&str> {
        let best = self.metrics().min_by_key(|(name, stats)| {
            (is_counter(name), !stats.varies, !has_word(name, QUALITIES), Reverse(stats.count))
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
        assert_eq!(survey(&["step=1 val_loss=1 loss_mask=1 loss=1 train_loss=1"]).loss(), Some("loss"));
        assert_eq!(survey(&["step=1 eval/loss=1 aux_loss=1 Loss/train=1"]).loss(), Some("loss_train"));
        assert_eq!(survey(&["step=1 loss_scale=1 eval_loss=1"]).loss(), Some("eval_loss"));
        assert_eq!(
            survey(&[&["step=1 lm_loss=1"; 5][..], &["step=1 loss=1"]].concat()).loss(),
            Some("lm_loss")
        );
        assert_eq!(survey(&["step=1 loss_scale=1", "    val_loss = 0.0"]).loss(), None);
    }

    #[test]
    fn a_metric_recurs_with_a_step() {
        let survey = survey(&[
            "Namespace(epoch=9, seed=1) on port 80",
            "epoch=1 lr=0.1 pid=7",
            "acc: 0.5",
            "epoch=2 lr=0.1 pid=7",
            "acc: 0.6 on port 81",
            "ERROR epoch=3 retries=1",
            "ERROR epoch=4 retries=2",
            "RuntimeError: step 5 has size 3",
            "RuntimeError: step 6 has size 4",
        ]);
        assert_eq!(Vec::from_iter(survey.metrics().map(|(name, _)| name)), ["acc", "epoch", "lr"]);
    }

    #[test]
    fn a_quotation_of_each_rank_is_no_value() {
        let lines = [&["loss = 0.0"; 8][..], &["step=1 loss=3", "step=2 loss=2"]].concat();
        assert!(survey(&lines).fields["loss"].needs_step());
        assert!(!survey(&[&lines[..], &["loss=1"]].concat()).fields["loss"].needs_step());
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

//! Finds out which words the lines of a process have. One cheap search mostly spares the queries that parse them.

use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::airflow::RUN_LINES;
use skald_diagnosis::identity::ID_KEYS;
use skald_logql::syntax::quote;
use skald_model::Result;

use crate::airflow::matching;

/// Besides its statements, a process of Airflow logs one of these.
const AIRFLOW_WORDS: [&str; 4] = ["airflow", "Airflow", "dag_id", "TaskInstance"];
const SAMPLE_LINES: usize = 8;

/// What some line of a process mentions.
#[derive(Default)]
pub(crate) struct Mentions {
    /// Some of the [`ID_KEYS`].
    pub(crate) keys: Vec<&'static str>,
    pub(crate) has_airflow: bool,
}

impl Mentions {
    pub(crate) async fn read(analyzer: &Analyzer, lines: &Selection) -> Result<Self> {
        let mut mentions = Self::default();
        loop {
            let missing = mentions.missing();
            if missing.is_empty() {
                return Ok(mentions);
            }
            // For this many words, one expression takes half the time of a filter with alternatives.
            let sample = analyzer.sample(&matching(lines, &missing.join("|")), SAMPLE_LINES).await?;
            for entry in sample.iter() {
                mentions.add(&String::from_utf8_lossy(&entry.line));
            }
            if sample.is_empty() || mentions.missing() == missing {
                return Ok(mentions);
            }
        }
    }

    fn missing(&self) -> Vec<&'static str> {
        let keys = ID_KEYS.into_iter().filter(|key| !self.keys.contains(key));
        if self.has_airflow { keys.collect() } else { keys.chain(airflow_words()).collect() }
    }

    fn add(&mut self, line: &str) {
        self.keys = ID_KEYS.into_iter().filter(|key| self.keys.contains(key) || line.contains(key)).collect();
        self.has_airflow |= airflow_words().any(|word| line.contains(word));
    }
}

/// Returns the line filter for any of `words`, which indexes can serve.
pub(crate) fn any_word(words: &[&str]) -> String {
    format!("|= {}", Vec::from_iter(words.iter().map(|word| quote(word))).join(" or "))
}

/// Each line that matches [`RUN_LINES`] has one of these.
fn airflow_words() -> impl Iterator<Item = &'static str> {
    RUN_LINES.split('|').filter_map(|pattern| pattern.split(".*").next()).chain(AIRFLOW_WORDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_of_airflow_begin_with_plain_words() {
        for word in airflow_words() {
            assert!(!word.is_empty() && regex::escape(word) == word.replace('-', r"\-"), "{word}");
        }
    }
}

//! Recognizes progress and a loss that is not finite, by the text of a line alone.
//!
//! A *mark* is a piece of text that shows progress. For example, `epoch 3/10 step 250 loss=0.4` has three marks: two
//! counters and a loss.

use skald_records::pattern::Pattern;

/// A counter with its optional total, a fraction with its unit, a loss, or the fraction of a bar.
pub(crate) static MARK: Pattern = Pattern::new(concat!(
    r#"(?i)(?:best.|\b|_)(?:step|iter|iteration|epoch|batch|fold|round|trial|episode)(?:\((?:train|val)\))?"#,
    r#"["']?[ =:\[(#]+["']?"#,
    r"\d+(?:,\d\d\d)*(?:(?: */ *| of | out of )\d+(?:,\d\d\d)*)?",
    r"|\d+(?:/| of | out of )\d+ (?:epoch|step|iteration|fold|round|trial)s",
    r#"|loss["']?[ =:\[]+["'-]?\d"#,
    r"|\d%\|[^|]*\|(?: *\d+/\d+ )?|\[ *\d+/ *\d+\]|^ *\d+/\d+ (?:\[|━)",
));

/// A regular expression for a loss that is not finite. Hugging Face logs it as 0 with a gradient norm of NaN.
pub(crate) const NAN_PATTERN: &str = concat!(
    r#"(?i)loss["']?(?: is| became)?[ =:]+(?:tensor\(|["'])?-?(?:nan|inf|infinity)\b|\b(?:nan|non-finite) loss"#,
    r#"|\bloss["']?[ =:]+["']?0(?:\.0+)?["', ].*grad_norm["']?[ =:]+["']?nan"#,
);
static NAN: Pattern = Pattern::new(NAN_PATTERN);
/// Programs initialize their best loss with infinity.
static BEST_LOSS: Pattern = Pattern::new(r"(?i)(?:best|min)[a-z_ ]{0,12}loss");

/// Returns `true` if `text` has a step, a loss or a progress bar.
pub fn has_progress(text: &str) -> bool {
    MARK.is_match(text)
}

/// Returns `true` if `text` has a loss that is not finite.
pub fn has_nan(text: &str) -> bool {
    NAN.is_match(text) && NAN.is_match(&BEST_LOSS.replace_all(text, ""))
}

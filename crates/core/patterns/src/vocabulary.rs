//! The words that mean the same in the logs of any program.
//!
//! Pattern mining uses these meanings to decide which words a wildcard may replace. For example, `job failed` and
//! `job succeeded` must remain separate patterns, whereas `user ann` and `user bob` may be merged.

/// The length of the longest word that has a meaning.
const MAX_WORD_BYTES: usize = 12;
/// Shorter words, such as `speed` and `thing`, often only look like participles.
const MIN_PARTICIPLE_BYTES: usize = 6;
/// Outcomes in Chinese and Japanese, which have no blanks between words.
const CJK_OUTCOMES: [&str; 7] = ["成功", "失败", "失敗", "错误", "超时", "异常", "エラー"];

/// What a word says, regardless of its case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// A failure or a success, also as a part of a name such as `ValueError`.
    Outcome,
    Level,
    /// A state or a negation.
    State,
    Boolean,
    /// A function word such as `for`, or a verb that has an opposite, such as `start`.
    Particle,
    Unit,
    /// A noun that a name follows.
    Named,
    /// The name of the field that holds the message.
    MessageKey,
    /// The name of a field that says what happened in a line without a message.
    DetailKey,
    Other,
}

/// Returns the meaning of a whole word.
pub(crate) fn meaning(word: &str) -> Meaning {
    let mut buffer = [0; MAX_WORD_BYTES];
    let Some(lowercase) = buffer.get_mut(..word.len()) else { return Meaning::Other };
    lowercase.copy_from_slice(word.as_bytes());
    lowercase.make_ascii_lowercase();

    match &*lowercase {
        b"abort" | b"aborted" | b"canceled" | b"cancelled" | b"corrupt" | b"corrupted" | b"crash"
        | b"crashed" | b"deadlock" | b"denied" | b"err" | b"error" | b"exceeded" | b"exception" | b"fail"
        | b"failed" | b"failing" | b"fails" | b"failure" | b"fatal" | b"forbidden" | b"invalid"
        | b"killed" | b"nan" | b"oom" | b"panic" | b"refused" | b"rejected" | b"segfault" | b"succeeded"
        | b"success" | b"successful" | b"timeout" | b"unauthorized" | b"unavailable" | b"unhealthy"
        | b"unreachable" => Meaning::Outcome,
        b"alert" | b"crit" | b"critical" | b"debug" | b"emerg" | b"info" | b"notice" | b"severe"
        | b"trace" | b"warn" | b"warning" => Meaning::Level,
        b"bad" | b"cannot" | b"dead" | b"degraded" | b"done" | b"down" | b"healthy" | b"inf"
        | b"infinity" | b"lost" | b"never" | b"not" | b"offline" | b"ok" | b"online" | b"passed"
        | b"skipped" | b"successfully" | b"unable" | b"up" => Meaning::State,
        b"false" | b"true" => Meaning::Boolean,
        b"after" | b"and" | b"at" | b"before" | b"begin" | b"by" | b"close" | b"end" | b"for" | b"from"
        | b"in" | b"is" | b"login" | b"logout" | b"no" | b"of" | b"off" | b"on" | b"open" | b"out"
        | b"start" | b"stop" | b"the" | b"to" | b"was" | b"with" | b"yes" => Meaning::Particle,
        b"b" | b"kb" | b"mb" | b"gb" | b"tb" | b"kib" | b"mib" | b"gib" | b"tib" | b"ns" | b"us" | b"ms"
        | b"s" | b"sec" | b"min" | b"am" | b"pm" => Meaning::Unit,
        b"host" | b"node" | b"pod" | b"tenant" | b"user" => Meaning::Named,
        b"event" | b"log" | b"message" | b"msg" => Meaning::MessageKey,
        b"action" | b"key" | b"op" | b"operation" | b"outcome" | b"phase" | b"reason" | b"result"
        | b"state" | b"status" | b"type" => Meaning::DetailKey,
        _ => Meaning::Other,
    }
}

/// Returns `true` if `name` is an outcome, a level or a state, or contains an outcome.
pub(crate) fn is_significant(name: &str) -> bool {
    matches!(meaning(name), Meaning::Level | Meaning::State) || contains_outcome(name)
}

/// Returns `true` if a part of a name such as `payment.failed` or `OutOfMemoryError` is an outcome.
pub(crate) fn contains_outcome(name: &str) -> bool {
    if !name.is_ascii() {
        return CJK_OUTCOMES.iter().any(|word| name.contains(word));
    }

    let mut start = 0;
    for last in 0..name.len() {
        if ends_part(&name.as_bytes()[last..]) {
            if meaning(&name[start..=last]) == Meaning::Outcome {
                return true;
            }
            start = last + 1;
        }
    }
    false
}

/// Returns `true` if a name splits after the first byte of `rest`. Names split at non-letters and at camel case humps.
#[inline]
fn ends_part(rest: &[u8]) -> bool {
    match rest {
        [b'a'..=b'z', next, ..] => !next.is_ascii_lowercase(),
        // An acronym before a capitalized word, as in `OOMKilled`.
        [b'A'..=b'Z', b'A'..=b'Z', b'a'..=b'z', ..] => true,
        [b'A'..=b'Z', next, ..] => !next.is_ascii_alphabetic(),
        _ => true,
    }
}

/// Returns `true` if `word` looks like an English participle, which names an action or a state.
pub(crate) fn is_participle(word: &str) -> bool {
    word.len() >= MIN_PARTICIPLE_BYTES
        && ["ed", "ing", "ED", "ING"].iter().any(|suffix| word.ends_with(suffix))
}

//! Estimates the size of text in the tokens of a language model.
//!
//! The model is unknown, so no vocabulary applies. The usual four characters per token would be wrong by half for logs,
//! which are dense in digits and punctuation. Byte-pair encoders first split text into words, numbers and symbols, and so
//! does this estimate. Each run of characters of one [`Class`] starts a token, and another one every few characters:
//! `timeout=1500` counts as the five tokens `timeou`, `t`, `=`, `150` and `0`.

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Lowercase,
    Uppercase,
    Digit,
    Symbol,
    Space,
    Other,
}

impl Class {
    fn new(character: char) -> Self {
        match character {
            'a'..='z' => Self::Lowercase,
            'A'..='Z' => Self::Uppercase,
            '0'..='9' => Self::Digit,
            ' ' => Self::Space,
            '!'..='~' => Self::Symbol,
            _ => Self::Other,
        }
    }

    fn characters_per_token(self) -> usize {
        match self {
            Self::Lowercase | Self::Space => 6,
            Self::Uppercase | Self::Digit | Self::Symbol => 3,
            Self::Other => 1,
        }
    }
}

/// Counts the tokens of a text, one character at a time.
#[derive(Default)]
struct Counter {
    tokens: usize,
    class: Option<Class>,
    /// How many characters of `class` came last.
    run_length: usize,
}

impl Counter {
    /// Returns the number of tokens so far.
    fn push(&mut self, character: char) -> usize {
        let class = Class::new(character);
        if self.class != Some(class) {
            self.class = Some(class);
            self.run_length = 0;
        }

        // A single space is part of the next token.
        let is_free = class == Class::Space && self.run_length == 0;
        if !is_free && self.run_length.is_multiple_of(class.characters_per_token()) {
            // A character of three or four bytes, such as an emoji, counts as two tokens.
            self.tokens += character.len_utf8().div_ceil(2);
        }
        self.run_length += 1;
        self.tokens
    }
}

/// Returns the approximate number of tokens in `text`.
pub(crate) fn count(text: &str) -> usize {
    let mut counter = Counter::default();
    for character in text.chars() {
        counter.push(character);
    }
    counter.tokens
}

/// Returns the length in bytes of the leading `characters` that fit into `max_tokens`.
pub(crate) fn fitting_bytes(characters: impl Iterator<Item = char>, max_tokens: usize) -> usize {
    let mut counter = Counter::default();
    characters.take_while(|character| counter.push(*character) <= max_tokens).map(char::len_utf8).sum()
}

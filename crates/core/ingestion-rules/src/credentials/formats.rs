//! Credentials that are known by their own shape.

use std::ops::Range;

use memchr::memmem;

use super::values::{ends_word, is_placeholder, is_random, run, short_run};

/// The keys of one provider: a prefix, and a body of random characters.
pub(super) struct KeyFormat {
    pub(super) prefix: &'static str,
    /// The characters of the body besides letters and digits.
    symbols: &'static str,
    /// Somewhat below the documented length, so that a truncated key is found too.
    min_body_bytes: usize,
    /// A further condition on the start of the body, if the prefix also starts other words.
    is_key: fn(&[u8]) -> bool,
    /// The bytes of the key that precede the prefix.
    leading_bytes: usize,
}

const ALPHANUMERIC: &str = "";
const BASE64_URL: &str = "-_";
const BASE64: &str = "+/=%";
const DOTTED: &str = "-_.";

pub(super) static KEY_FORMATS: [KeyFormat; 37] = [
    // Hugging Face, and Weights & Biases
    // A whole token has 34 characters, and is masked whatever it looks like.
    KeyFormat::new("hf_", ALPHANUMERIC, 28).only_if(|body| body.len() == 34 || !is_camel_case(body)),
    KeyFormat::new("api_org_", ALPHANUMERIC, 28),
    KeyFormat::new("wandb_v1_", BASE64_URL, 30),
    // AWS: access key IDs and session tokens
    KeyFormat::new("AKIA", ALPHANUMERIC, 16).only_if(is_access_key_id),
    KeyFormat::new("ASIA", ALPHANUMERIC, 16).only_if(is_access_key_id),
    KeyFormat::new("IQoJb3JpZ2lu", BASE64, 40),
    // Google: API keys, access tokens and client secrets
    KeyFormat::new("AIza", BASE64_URL, 30),
    KeyFormat::new("ya29.", DOTTED, 30),
    KeyFormat::new("GOCSPX-", BASE64_URL, 24),
    // Azure: client secrets and storage account keys
    KeyFormat::new("8Q~", "-_.~", 30).preceded_by(3),
    KeyFormat::new("+ASt", BASE64, 8).preceded_by(76).only_if(|body| body.ends_with(b"==")),
    // OpenAI and Anthropic, NVIDIA, Groq, Replicate, Databricks and Kaggle
    KeyFormat::new("sk-", BASE64_URL, 20).only_if(is_random),
    KeyFormat::new("nvapi-", BASE64_URL, 40),
    KeyFormat::new("gsk_", ALPHANUMERIC, 40),
    KeyFormat::new("r8_", ALPHANUMERIC, 32),
    KeyFormat::new("dapi", ALPHANUMERIC, 32).only_if(|body| body.iter().all(u8::is_ascii_hexdigit)),
    KeyFormat::new("KGAT_", ALPHANUMERIC, 28),
    // GitHub and GitLab
    KeyFormat::new("ghp_", ALPHANUMERIC, 30),
    KeyFormat::new("gho_", ALPHANUMERIC, 30),
    KeyFormat::new("ghu_", ALPHANUMERIC, 30),
    KeyFormat::new("ghs_", ALPHANUMERIC, 30),
    KeyFormat::new("ghr_", ALPHANUMERIC, 30),
    KeyFormat::new("github_pat_", "_", 50),
    KeyFormat::new("glpat-", DOTTED, 20),
    KeyFormat::new("glrt-", DOTTED, 20),
    // Package registries
    KeyFormat::new("npm_", ALPHANUMERIC, 30),
    KeyFormat::new("pypi-AgE", BASE64_URL, 30),
    KeyFormat::new("dckr_pat_", BASE64_URL, 24),
    // Slack, Stripe, Vault and Grafana
    KeyFormat::new("xox", "-.", 20).only_if(|body| matches!(body, [b'a'..=b'z', b'-' | b'.', ..])),
    KeyFormat::new("xapp-1-", "-", 20),
    KeyFormat::new("hooks.slack.com/services/", "/", 30),
    KeyFormat::new("k_live_", ALPHANUMERIC, 20).preceded_by(1),
    KeyFormat::new("sk_test_", ALPHANUMERIC, 20),
    KeyFormat::new("hvs.", BASE64_URL, 24),
    KeyFormat::new("glsa_", "_", 32),
    KeyFormat::new("glc_", BASE64, 32),
    // JSON Web Tokens, whose header and payload are both JSON objects
    KeyFormat::new("eyJ", DOTTED, 30).only_if(|body| memmem::find(body, b".eyJ").is_some()),
];

impl KeyFormat {
    const fn new(prefix: &'static str, symbols: &'static str, min_body_bytes: usize) -> Self {
        Self { prefix, symbols, min_body_bytes, is_key: |_| true, leading_bytes: 0 }
    }

    const fn only_if(self, is_key: fn(&[u8]) -> bool) -> Self {
        Self { is_key, ..self }
    }

    const fn preceded_by(self, leading_bytes: usize) -> Self {
        Self { leading_bytes, ..self }
    }

    pub(super) fn locate(&self, text: &[u8], prefix: Range<usize>) -> Option<Range<usize>> {
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || self.symbols.as_bytes().contains(&byte);
        let start = prefix.start.checked_sub(self.leading_bytes)?;
        if !ends_word(&text[..start]) || !text[start..prefix.start].iter().copied().all(is_part) {
            return None;
        }

        let rest = &text[prefix.end..];
        let inspected = short_run(rest, is_part);
        let is_key = inspected.len() >= self.min_body_bytes && (self.is_key)(inspected);
        is_key.then(|| start..prefix.end + run(rest, is_part).len())
    }
}

fn is_access_key_id(body: &[u8]) -> bool {
    body.len() == 16 && !body.iter().any(u8::is_ascii_lowercase)
}

/// Finds the password in `scheme://user:password@host`, or a token in place of the user.
pub(super) fn url_password(text: &[u8], anchor: Range<usize>) -> Option<Range<usize>> {
    let url = short_run(&text[anchor.end..], |byte| byte.is_ascii_graphic() && !b"\"'`\\".contains(&byte));
    let Some(first_at) = memchr::memchr(b'@', url) else { return long_url_password(text, anchor.end) };
    // A password may have an unescaped `@` of its own.
    let host = run(&url[first_at..], |byte| !b"/?,;".contains(&byte));
    let at = first_at + memchr::memrchr(b'@', host)?;

    let user = run(&url[..at], |byte| !b":/?,[".contains(&byte));
    let span = match &url[user.len()..at] {
        [] if is_random(user) => 0..at,
        [b':', password @ ..] => {
            let after_digits = &password[run(password, |byte| byte.is_ascii_digit()).len()..];
            let is_port =
                after_digits.len() < password.len() && matches!(after_digits, [b'/' | b'?' | b',', ..]);
            let is_image_tag = url[at..].starts_with(b"@sha256:");
            if is_port || is_image_tag || is_placeholder(password) {
                return None;
            }
            // GitHub takes a token as the user, with any password.
            if password == b"x-oauth-basic" { 0..at } else { user.len() + 1..at }
        }
        _ => return None,
    };
    Some(anchor.end + span.start..anchor.end + span.end)
}

/// Finds a password that reaches beyond the inspected part of a URL, such as the token of a package index. The user
/// begins at `start`.
fn long_url_password(text: &[u8], start: usize) -> Option<Range<usize>> {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.=+%".contains(&byte);
    let colon = start + short_run(&text[start..], is_part).len();
    let password = run(text[colon..].strip_prefix(b":")?, is_part);

    let end = colon + 1 + password.len();
    (text.get(end) == Some(&b'@')).then_some(colon + 1..end)
}

/// Finds the key in `wandb login KEY` and `wandb.login(key=KEY)`. Elsewhere it cannot be told from a Git commit.
pub(super) fn wandb_login(text: &[u8], anchor: Range<usize>) -> Option<Range<usize>> {
    const KEY_BYTES: usize = 40;

    let mut start = anchor.end;
    for word in
        short_run(&text[anchor.end..], |byte| byte != b'\n').split(|byte| !byte.is_ascii_alphanumeric())
    {
        if word.len() == KEY_BYTES && word.iter().all(u8::is_ascii_hexdigit) {
            return Some(start..start + KEY_BYTES);
        }
        start += word.len() + 1;
    }
    None
}

/// Finds the parameter `sig` of an Azure URL.
pub(super) fn shared_access_signature(text: &[u8], anchor: Range<usize>) -> Option<Range<usize>> {
    let before = &text[..anchor.start];
    let is_parameter = matches!(before, [.., b'?' | b'&' | b';']) || before.ends_with(br"\u0026");

    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || BASE64.as_bytes().contains(&byte);
    let rest = &text[anchor.end..];
    (is_parameter && is_random(short_run(rest, is_part)))
        .then(|| anchor.end..anchor.end + run(rest, is_part).len())
}

/// Returns `true` for capitalized words of at least three letters, as in `AutoModelForTokenClassification`.
fn is_camel_case(body: &[u8]) -> bool {
    let mut tails = body.split(u8::is_ascii_uppercase);
    tails.next().is_some_and(<[u8]>::is_empty)
        && tails.all(|tail| tail.len() >= 2 && tail.iter().all(u8::is_ascii_lowercase))
}

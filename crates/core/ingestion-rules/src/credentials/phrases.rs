//! Finds the credentials that only the words around them give away, as in `curl -u ada:SECRET`.
//!
//! These patterns have no anchors and accept more false matches, so they serve only the short texts that leave Skald.

use std::ops::Range;
use std::sync::LazyLock;

use skald_regex::{Mode, Regex};

/// In each, the group is the credential. [`FRAGMENTS`] has the words in angle brackets.
const PATTERNS: [&str; 23] = [
    // Connection strings
    r"\b[\w.-]+:(<WORD>)@(?:tcp|unix)\(",
    r"(?i)(?:\bjdbc:oracle:\w+:|\bsqlplus<GAP>)[\w$#]+/(<WORD>)@",
    r#"\b<DATABASE>(?:\+\w+)?:?//?[\w.%-]*:(\d*[^\d/\s'"\\][^\s'"\\]*)@"#,
    r#"(?i)(?:^|\s)\w*password=([^\s'"\\]+[&;,][^\s'"\\=]+)(?:\s|$)"#,
    // SQL, prose and source code
    r"(?i)\b(?:password|identified(?: with \w+)? by) +'(<QUOTED>)'",
    r"(?:(?:\b|_)(?i:pw)|[a-z]P(?:ass|w))<QUOTE>? *[=:] *<QUOTE>(<QUOTED>)",
    r"(?i)_pw=(<WORD>)",
    r"(?i)auth(?:=\(|\()<QUOTE>[\w.@-]+<QUOTE>, ?<QUOTE>(<QUOTED>)",
    r"(?i)\b(?:with|using) password:? +([^\s'\x22\\]*[\d!#$%&*@][^\s'\x22\\]*)",
    r"\.login\(<QUOTE>[\w.@+-]+<QUOTE>, ?<QUOTE>(<QUOTED>)",
    // The errors of pydantic name the field in the line above its value.
    r"(?i)(?:password|secret|token|api_key)\w*(?:\s|\\n)[^\[]{0,200}\[type=\w+, input_value=<QUOTE>(<QUOTED>)",
    // Commands
    r"\bwandb<GAP>login<GAP>(?:--\w+<GAP>)*([\w-]{30,})",
    r"\bcurl<ARGUMENTS>(?:-u|--user)<GAP>[\w.@-]*:(<WORD>)",
    r"\b(?:docker|podman|registry|oc|az)<GAP>login<ARGUMENTS>-p<GAP>(<WORD>)",
    r"\b(?:mysql|mysqldump|mysqladmin|mariadb)<ARGUMENTS>-p(<WORD>)",
    r"\bsshpass<GAP>-p(?:<GAP>)?(<WORD>)",
    r"\bredis-cli<ARGUMENTS>-a<GAP>(<WORD>)",
    // Sessions, and addresses that authorize their holder
    r"(?i)\bcookie<QUOTE>?: ?<QUOTE>?([\w.-]+=<QUOTED>)",
    // Python's `requests` names the host and the path apart.
    r"/api/webhooks/\d+/([\w-]{20,})",
    r"/services/T[A-Z0-9]+/B[A-Z0-9]+/(\w{20,})",
    r"(?i)[?&](?:key|appid|app_key|code|auth)=([\w-]{20,})",
    r"\bwebhook\.office\.com/webhookb2/(<WORD>)",
    r"(?:\b|bot)\d{8,12}:(AA[\w-]{30,})",
];

/// No credential has a quote or a backslash, so JSON stays valid when it is masked.
const FRAGMENTS: [(&str, &str); 6] = [
    ("<WORD>", r#"[^\s'"\\]{4,}"#),
    ("<QUOTED>", r#"[^\n'"\\]{4,}"#),
    ("<QUOTE>", r#"(?:\\?['"])"#),
    // What separates two arguments in a shell or in a list of Python.
    ("<GAP>", r#"(?: +|\\?['"], ?)(?:\\?['"])?"#),
    ("<ARGUMENTS>", r#"\b[^\n|;]*?[ '"]"#),
    (
        "<DATABASE>",
        "(?:postgres(?:ql)?|mysql|mariadb|mssql|oracle|rediss?|mongodb|amqps?|clickhouse|snowflake)",
    ),
];

static PHRASES: LazyLock<[Regex; PATTERNS.len()]> = LazyLock::new(|| {
    PATTERNS.map(|pattern| {
        let pattern =
            FRAGMENTS.iter().fold(pattern.to_owned(), |text, (name, part)| text.replace(name, part));
        Regex::new(&pattern, Mode::Search).expect("the tests compile each pattern")
    })
});

/// Returns the positions of the credentials in `text`.
pub(super) fn find(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    // A search for groups allocates, and most texts match no phrase.
    let matches = PHRASES
        .iter()
        .filter(move |phrase| phrase.engine().is_match(text))
        .flat_map(move |phrase| phrase.engine().captures_iter(text));
    matches.filter_map(|captures| Some(captures.get_group(1)?.range()))
}

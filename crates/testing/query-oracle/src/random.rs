//! Seeded generators of tables, delete and retention rules, and queries. They share a small vocabulary, so
//! that filters often match and names often collide.

use std::sync::Arc;

use fastrand::Rng;
use skald_logql::Steps;
use skald_model::removal::{CutoffRule, DeleteRule, NEVER, RemovalSpec};
use skald_model::time::SECOND;
use skald_model::{Labels, TimeRange, Timestamp};
use skald_storage::block::{BlockOptions, Derive, FieldOptions};
use skald_storage::rewrite::RewriteOptions;

use crate::{Entry, Table, field_options, rewrite_options};

const MINUTE: i64 = 60 * SECOND;
/// Entries have timestamps from here to about 40 minutes later.
const START: Timestamp = 60 * MINUTE;

/// The names of stream labels, structured metadata and fields.
const NAMES: &[&str] =
    &["level", "status", "took", "size", "user", "addr", "trace", "msg", "app", "pod", "req_ms", "req_path"];
const RARE_NAMES: &[&str] = &["level_extracted", "status_extracted", "app_extracted", "req", "a", "k300"];
/// Each is a part of the next.
const NUMBERS: &[&str] = &["48213", "482137", "4821377", "148213770"];
const PROSE: &[&str] = &[
    "connection refused",
    "Connection Reset by peer",
    "disconnected",
    "retrying exp_4242 in 5s",
    "exp_42421 done",
    "pod api-7f9c6d5b8-x2k4q evicted",
    "from 10.1.2.3:8080",
    "to 110.1.2.34",
    "größe überschritten",
    "GET /a?level=warn&x=1",
    "the secret is out",
    "Disk full, status: 500",
    "di\u{17f}\u{212a} quota",
    "connection re\u{1b}[1mfused",
    "\u{1b}[31merror\u{1b}[0m",
];
const ODD_VALUES: &[&str] =
    &["", "NaN", "Infinity", "-Infinity", "many", "a b", "q\"uote", "é", "1e2", "\u{fffd}"];
/// Members that a JSON line may have in addition to its regular ones.
const ODD_MEMBERS: &[&str] = &[
    r#""level":null"#,
    r#""status":null"#,
    r#""status":503"#,
    r#""level":"""#,
    r#""level":"\u0065rror""#,
    r#""le\u0076el":"warn""#,
    r#"" level ":"warn""#,
    r#""level":{"a":1}"#,
    r#""status":[500,{"a":"}"}]"#,
    r#""status":true"#,
    r#""status":"500 x""#,
    r#""a":{"status":500}"#,
    r#""req_ms":7"#,
    r#""req.ms":8"#,
    r#""req-path":"/b""#,
    r#""req":{"ms":9}"#,
    r#""req":{"ms":null,"path":{"a":1}}"#,
    r#""req":{}"#,
    r#""req":5"#,
    r#""":{"level":"debug"}"#,
    r#""level_extracted":"debug""#,
    r#""app":"other""#,
    r#""__error__":"mine""#,
    r#""a":"x status=404 level=warn y""#,
];
const ODD_PAIRS: &[&str] = &[
    "level",
    "level=",
    "status=503",
    "req.ms=8",
    "a",
    "status= 500",
    "Status=404.",
    "status='500'",
    "app=other",
    "level_extracted=debug",
    "=x",
    "a=b=c",
    r#"a="open"#,
    r#"level="\u0065rror""#,
];

/// Pairs of equal parts of queries.
const SPELLINGS: &[(&str, &str)] = &[
    (r#"{app=~".+"}"#, r#"{app=~".+"} |~ "(?i)" |= """#),
    (r#"{app=~"json|mixed", pod!="2"}"#, r#"{pod!~"2", app=~"json|mixed"}"#),
    (r#" |~ "refused|evicted""#, r#" |= "evicted" or "refused""#),
    (r#" !~ "error|warn""#, r#" != "warn" != "error""#),
    (r#" |~ "(?i)disk""#, r#" |~ "[dD][iI][sSſ](k|K|\\x{212a})""#),
    (r#" |= "refused""#, r#" |~ "(re)fused""#),
    (r#" level="info""#, r#" level=~"info""#),
    (r#" status!="200""#, r#" status!~"20{2}""#),
];

/// Generates tables, queries and removal rules from a seed.
pub struct Generator {
    /// The source of all randomness.
    pub rng: Rng,
    /// The percentage of lines and values that are irregular. It is often 0, because the querier has fast
    /// paths that only regular data exercises.
    odd_percent: u32,
    /// Whether entries get metadata and field names that no other entry has. A block then has more distinct
    /// names than its writer keeps track of.
    has_unique_names: bool,
    /// Lines and trace IDs that were generated, for filters to search.
    lines: Vec<String>,
    traces: Vec<String>,
}

impl Generator {
    /// Creates a generator. Equal seeds generate equal values.
    pub fn new(seed: u64) -> Self {
        let odd_percent = [0, 1, 5, 25][seed as usize % 4];
        Self {
            rng: Rng::with_seed(seed),
            odd_percent,
            has_unique_names: seed % 7 == 6,
            lines: Vec::new(),
            traces: vec!["0".repeat(32)],
        }
    }

    /// Returns one of `options`, which must not be empty.
    pub fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.rng.usize(..options.len())]
    }

    /// Returns `true` with a probability of `percent`.
    pub fn chance(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    /// Returns a table of flushed and compacted blocks, some of which overlap.
    pub async fn table(&mut self) -> Table {
        let mut table = Table::new();
        let mut written = Vec::<Entry>::new();
        let flushes = self.rng.i64(2..=5);
        let late_percent = self.pick(&[0, 60, 100, 100]);
        // If not 0, compaction splits its output at multiples of this duration.
        let slice = self.pick(&[0, 0, 15 * MINUTE]);

        for flush in 0..flushes {
            let entries = self.batch(flush, flushes, &written, late_percent);
            written.extend_from_slice(&entries);

            // With `generation` 1, the block is marked as having the first delete request already applied.
            let options = self.block_options();
            let fields = self.fields();
            let generation = self.pick(&[0, 0, 1]);
            table.flush_with(entries, &options, fields, generation).await;

            if self.chance(35) {
                let options = RewriteOptions {
                    block: self.block_options(),
                    fields: self.fields(),
                    target_bytes: self.pick(&[20_000, 1 << 30]),
                    slice: skald_model::time::duration(slice),
                    ..rewrite_options()
                };
                table.compact(self.rng.usize(1..=table.sorted_runs.len()), &options).await;
            }
        }
        table
    }

    /// Returns the entries of one of `batches` consecutive time ranges. With a probability of `late_percent`, they
    /// also overlap `written`.
    pub fn batch(&mut self, index: i64, batches: i64, written: &[Entry], late_percent: u32) -> Vec<Entry> {
        let span = 40 * MINUTE / batches;
        let range = TimeRange::new(START + index * span, START + (index + 1) * span);
        let count = self.pick(&[3, 60, 250, 600]);
        let mut entries = self.entries(count, range);

        if !written.is_empty() && self.chance(late_percent) {
            // Repeat some entries that were already written, as the flush of another replica would. Then add
            // late entries, which have the stream and timestamp of an earlier entry but a new line.
            let first = self.rng.usize(..written.len());
            let copies = self.pick(&[0, 1, 30, 100]);
            entries.extend(written[first..].iter().take(copies).cloned());
            for _ in 0..self.pick(&[1, 2, 20]) {
                let earlier = &written[self.rng.usize(..written.len())];
                entries.push(self.entry(earlier.stream.clone(), earlier.timestamp));
            }
        }
        entries
    }

    /// Returns options that divide few rows into several pages and row groups.
    pub fn block_options(&mut self) -> BlockOptions {
        BlockOptions {
            line_page_bytes: self.pick(&[600, 4000, 4000, 256 << 10]),
            row_group_rows: self.pick(&[37, 200, 65_536]),
            page_rows: self.pick(&[8, 50, 4096]),
            derive: self.pick(&[Derive::Always, Derive::Always, Derive::WhereUseful]),
            ..BlockOptions::default()
        }
    }

    /// Returns random settings for which `json` and `logfmt` fields a block stores as columns, or `None` for
    /// a block without such columns.
    pub fn fields(&mut self) -> Option<FieldOptions> {
        let retained = self.some_names(10);
        let excluded = self.some_names(7);
        self.chance(90).then(|| FieldOptions { retained, excluded, ..field_options() })
    }

    /// Returns each name with a probability of `percent`.
    fn some_names(&mut self, percent: u32) -> Arc<[String]> {
        let mut names = Vec::new();
        for name in NAMES {
            if self.chance(percent) {
                names.push(name.to_string());
            }
        }
        names.into()
    }

    fn entries(&mut self, count: usize, range: TimeRange) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        while entries.len() < count {
            let mut labels = vec![("app", self.pick(&["json", "json", "logfmt", "text", "mixed"]))];
            labels.extend(self.pick(&[
                None,
                Some(("pod", "1")),
                Some(("pod", "2")),
                Some(("level", "warn")),
            ]));
            if self.chance(5) {
                let trace = ("trace", "00000000000000000000000000000000");
                labels.push(self.pick(&[("status", "500"), ("user", "eve"), ("req_ms", "3"), trace]));
            }

            // Many entries are on or next to the edge of a window, or share their timestamp.
            let unit = self.pick(&[1, SECOND, SECOND, MINUTE]);
            let timestamp = self.rng.i64(range.start..range.end) / unit * unit + self.pick(&[0, 0, 0, 1]);
            let stream = Labels::from_pairs(labels);
            for _ in 0..self.pick(&[1, 1, 1, 1, 4]) {
                entries.push(self.entry(stream.clone(), timestamp.max(range.start)));
            }
        }
        entries
    }

    fn entry(&mut self, stream: Labels, timestamp: Timestamp) -> Entry {
        let mut format = stream.get("app").unwrap();
        if format == "mixed" || self.chance(self.odd_percent / 2) {
            format = self.pick(&["json", "logfmt", "text"]);
        }

        let mut line = match format {
            "json" => self.json_line(),
            "logfmt" => self.logfmt_line(),
            _ => format!("{} {} {}", self.pick(PROSE), self.value("addr"), self.value("trace")),
        };
        if self.chance(self.odd_percent / 2) {
            line.truncate(line.floor_char_boundary(self.rng.usize(..line.len())));
        }
        self.lines.push(line.clone());

        let mut metadata = Vec::new();
        if self.chance(2) {
            metadata.push(("exception_message", std::mem::replace(&mut line, "failed".to_owned())));
        } else if self.chance(2) {
            line = format!(
                r#"{} "GET / HTTP/1.1" {} 404"#,
                self.pick(&["::1 - - [02/Jan/2027:03:04:05 +0000]", "INFO:     ::1:47974 -"]),
                self.pick(&[200, 404, 503])
            );
        }
        let shares = [("level", 30), ("trace", 40), ("user", 10), ("status", 5), ("req_ms", 15), ("pod", 3)];
        for (name, percent) in shares.into_iter().chain([("level_extracted", self.odd_percent / 4)]) {
            if stream.get("pod") != Some("2") && self.chance(percent) {
                metadata.push((name, self.value(name)));
            }
        }
        let unique_name = format!("k{}", self.lines.len());
        if self.has_unique_names {
            metadata.push((&unique_name, "1".to_owned()));
        }

        let metadata = Labels::from_pairs(metadata.iter().map(|(name, value)| (*name, value.as_str())));
        Entry { stream, timestamp, line: line.into(), metadata }
    }

    fn json_line(&mut self) -> String {
        let mut members: Vec<_> = NAMES[..8].iter().map(|name| self.json_member(name, name)).collect();
        members.push(format!(
            r#""req": {{{}, {}}}"#,
            self.json_member("ms", "req_ms"),
            self.json_member("path", "req_path")
        ));
        format!("{{{}}}", self.vary(members, ODD_MEMBERS).join(","))
    }

    /// Returns a member `key` with a value that suits the field `name`.
    fn json_member(&mut self, key: &str, name: &str) -> String {
        let value = self.value(name);
        let is_bare = value.parse::<f64>().is_ok() && name != "trace" && self.chance(90);
        if is_bare { format!(r#""{key}":{value}"#) } else { format!(r#""{key}":"{}""#, escape(&value)) }
    }

    fn logfmt_line(&mut self) -> String {
        let pairs = NAMES[..8].iter().chain(&["req_ms"]).map(|name| self.logfmt_pair(name)).collect();
        format!("{} ", self.vary(pairs, ODD_PAIRS).join(" "))
    }

    fn logfmt_pair(&mut self, name: &str) -> String {
        let value = self.value(name);
        if value.contains([' ', '"', '=']) {
            format!(r#"{name}="{}""#, escape(&value))
        } else {
            format!("{name}={value}")
        }
    }

    /// Omits some fields, and may insert odd ones.
    fn vary(&mut self, mut fields: Vec<String>, odd: &[&str]) -> Vec<String> {
        fields.retain(|_| self.chance(85));
        if self.has_unique_names {
            let key = format!("k{}", self.lines.len());
            fields.push(if odd == ODD_MEMBERS {
                format!(r#""{key}":{{"a":1,"b":2}}"#)
            } else {
                format!("{key}=1 {key}b=2")
            });
        }
        while self.chance(2 * self.odd_percent) {
            fields.insert(self.rng.usize(..=fields.len()), self.pick(odd).to_owned());
        }
        fields
    }

    fn value(&mut self, name: &str) -> String {
        // Half the percentage, rounded up.
        if self.chance(self.odd_percent / 2 + self.odd_percent % 2) {
            return self.pick(ODD_VALUES).to_owned();
        }
        match name.trim_end_matches("_extracted") {
            "level" => self.pick(&["info", "info", "warn", "error"]).to_owned(),
            "status" => self.pick(&["200", "200", "204", "404", "500", "502"]).to_owned(),
            "took" => format!("{}{}", self.rng.u32(..300), self.pick(&["ms", "ms", "s"])),
            "size" => format!("{}{}", self.rng.u32(..20), self.pick(&["B", "KB", "MiB"])),
            "user" if self.chance(20) => [self.pick(&["", "", "u", "u_"]), self.pick(NUMBERS)].concat(),
            "user" => self.pick(&["eve", "bob", "steve", "u_1042", "Eve"]).to_owned(),
            "addr" => format!("10.{}.2.{}", self.rng.u32(..3), self.rng.u32(..40)),
            "msg" => self.pick(PROSE).to_owned(),
            "app" => self.pick(&["json", "logfmt", "other"]).to_owned(),
            "pod" => self.pick(&["1", "2"]).to_owned(),
            "req_path" => self.pick(&["/a", "/b", "/a/b"]).to_owned(),
            "trace" if self.chance(10) => self.known_trace(),
            "trace" => {
                self.traces.push(format!("{:032x}", self.rng.u128(..)));
                self.traces[self.traces.len() - 1].clone()
            }
            _ => (f64::from(self.rng.i32(-20..400)) / 4.0).to_string(),
        }
    }

    fn known_trace(&mut self) -> String {
        self.traces[self.rng.usize(..self.traces.len())].clone()
    }

    /// Returns up to two delete requests, and retention cutoffs for one stream selector and for all other
    /// streams.
    pub fn removals(&mut self) -> Arc<RemovalSpec> {
        let generation = self.rng.u64(..3);
        let deletes = (1..=generation).map(|generation| self.delete_rule(generation)).collect();
        let cutoffs = vec![CutoffRule { selector: r#"{app="logfmt"}"#.into(), cutoff: self.cutoff() }];
        Arc::new(RemovalSpec { generation, deletes, cutoffs, cutoff: self.cutoff() })
    }

    fn cutoff(&mut self) -> Timestamp {
        if self.chance(50) { NEVER } else { START + self.rng.i64(0..900) * SECOND }
    }

    /// Returns a delete request with the given generation.
    pub fn delete_rule(&mut self, generation: u64) -> DeleteRule {
        let selector = self.pick(&[r#"{app=~".+"}"#, r#"{app="json"}"#, r#"{pod="1"}"#]);
        let filter = self.pick(&["", "", r#"|= "secret""#, r#"| json | user="eve""#, r#"| level="error""#]);
        let query = format!("{selector} {filter}").into();
        DeleteRule { generation, accepted: self.rng.i64(0..7), range: self.range(), query }
    }

    /// Returns a time range to query.
    pub fn range(&mut self) -> TimeRange {
        if self.chance(40) {
            return TimeRange::new(0, 2 * START);
        }
        let unit = self.pick(&[SECOND, MINUTE]);
        let start = START + self.rng.i64(0..30 * MINUTE) / unit * unit;
        TimeRange::new(start, start + self.rng.i64(1..=20 * MINUTE / unit) * unit + self.pick(&[0, 1]))
    }

    /// Returns the text of a log query.
    pub fn log_query(&mut self) -> String {
        let selector = self.pick(&[
            r#"{app=~".+"}"#,
            r#"{app=~".+"}"#,
            r#"{app="json"}"#,
            r#"{app="logfmt"}"#,
            r#"{app=~"json|mixed", pod!="2"}"#,
            r#"{app=~".+", level=""}"#,
            r#"{pod="1"}"#,
        ]);

        let mut query = selector.to_owned();
        if self.chance(6) {
            query += " | decolorize";
        }
        if self.chance(40) {
            query += &self.line_filter();
        }
        if self.chance(15) {
            query += &self.stage();
        }
        if self.chance(65) {
            query += self.parser();
        }
        for _ in 0..self.pick(&[0, 0, 1, 1, 1, 2, 3]) {
            // Directly after `drop name`, a negated line filter would be a matcher for that name.
            let stage = self.stage();
            if stage.starts_with(" !") {
                query += r#" |= """#;
            }
            query += &stage;
        }
        query
    }

    /// Returns a query with the same meaning, in which some filters are written differently.
    pub fn respell(&mut self, query: &str) -> String {
        let mut query = query.to_owned();
        for (spelling, other) in SPELLINGS {
            if self.chance(50) {
                query = query.replace(spelling, other);
            }
        }

        // Trace IDs have no special characters, so each is also a regular expression for itself.
        for trace in &self.traces {
            if self.rng.bool() && query.contains(trace) {
                query = query.replace(&format!(r#" trace="{trace}""#), &format!(r#" trace=~"^{trace}$""#));
                query = query.replace(&format!(r#" |= "{trace}""#), &format!(r#" |~ ".*{trace}.*""#));
            }
        }
        query
    }

    fn parser(&mut self) -> &'static str {
        if self.chance(75) {
            return self.pick(&[
                " | json",
                " | json",
                " | logfmt",
                " | json | logfmt | drop __error__, __error_details__",
            ]);
        }
        self.pick(&[
            " | logfmt | json",
            r#" | json a="req.ms""#,
            r#" | json req_ms="req.ms", level, status"#,
            r#" | json level="req.path", user="level""#,
            r#" | json a="req_ms", req"#,
            r#" | json status="status[0]""#,
            r#" | json | json status="req.ms""#,
            r#" | json level="user" | logfmt"#,
            " | logfmt --strict",
            " | logfmt --keep-empty",
            r#" | logfmt status, a="level""#,
            " | logfmt level, status, req_ms",
            r#" | logfmt level="user", level="msg" | logfmt"#,
            r#" | regexp "status.{1,2}(?P<status>\\d+)""#,
            r#" | pattern "<level> <_>""#,
        ])
    }

    fn stage(&mut self) -> String {
        let name = self.name();
        let other = self.name();
        match self.rng.u32(..24) {
            0 => self.line_filter(),
            1 => format!(" | drop {name}"),
            2 => format!(" | drop {}", self.matcher(name)),
            3 | 13 => format!(" | keep {name}, {other}, app"),
            4 => format!(" | label_format {name}={other}"),
            5 => format!(r#" | label_format {name}="{{{{.{other}}}}}""#),
            6 => self.pick(&[" | decolorize", r#" | line_format "{{.msg}} level={{.user}}""#]).to_owned(),
            7 => self
                .pick(&[r#" | __error__="""#, r#" | __error__!="""#, r#" | __error__="LabelFilterErr""#])
                .to_owned(),
            8 => self.parser().to_owned(),
            9..=12 => {
                format!(" | {} {} {}", self.label_filter(), self.pick(&["and", "or"]), self.label_filter())
            }
            _ => format!(" | {}", self.label_filter()),
        }
    }

    fn line_filter(&mut self) -> String {
        let text = match self.rng.u32(..4) {
            0 => self.known_trace(),
            1 => self
                .pick(&["connect", "refused", "exp_4242", "10.1.2.3", "x2k4q", "überschritten", "nowhere"])
                .to_owned(),
            // A substring may begin and end within a term.
            _ => {
                let line = &self.lines[self.rng.usize(..self.lines.len())];
                line.chars().skip(self.rng.usize(..=line.len() / 2)).take(self.rng.usize(1..40)).collect()
            }
        };
        let text = escape(&text);
        let name = self.name();
        let op = self.pick(&["|=", "|=", "|=", "!="]);

        match self.rng.u32(..30) {
            27 => format!(r#" {op} token("{}")"#, self.pick(NUMBERS)),
            28 => format!(r#" |~ "\\b{}\\b""#, self.pick(NUMBERS)),
            29 => format!(r#" {op} token("{text}") or token("{}")"#, self.known_trace()),
            23 => format!(r#" {op} line("{text}") or field("__exception={text}")"#),
            24 => format!(r#" {op} regex("(?i)disk \\w+") or regex("__exception", "(?is).*disk.*")"#),
            25 => format!(
                r#" {op} field("status=404") or field("__access.status{}")"#,
                self.pick(&["=404", ">404"])
            ),
            26 => format!(r#" {op} field("__message={text}")"#),
            0 => format!(r#" != "{text}""#),
            19 => format!(
                r#" {op} regex("{name}", "{}")"#,
                self.pick(&[".+", "5..", "(?i)U_.*", "[a-z]+", ".*e.*"])
            ),
            20 => format!(r#" {op} line("{text}") or not(field("{name}={}"))"#, escape(&self.value(name))),
            22 => format!(r#" {op} label("{name}") or not(field("status=404"))"#),
            21 => format!(r#" {op} regex("(?i)disk \\w+") or anywhere("{}")"#, self.known_trace()),
            10 => format!(r#" {op} anywhere("{text}")"#),
            11 => {
                format!(r#" {op} anywhere("{}")"#, self.known_trace()[self.pick(&[0, 0, 5])..].to_uppercase())
            }
            12 => format!(
                r#" {op} anywhere("{}")"#,
                self.pick(&["u_1042", "steve", "warn", "eve", "500", "logfmt"])
            ),
            16 => format!(r#" {op} field("__own.{name}={}")"#, escape(&self.value(name))),
            13 | 15 => format!(r#" {op} field("{name}={}")"#, escape(&self.value(name))),
            14 => format!(r#" {op} field("status>=404") or field("took<1s")"#),
            1 => format!(r#" |= "{text}" or "{}""#, self.known_trace()),
            2 | 3 | 17 | 18 => {
                let filters = [
                    r#" |~ "(?i)disk""#,
                    r#" !~ "(?i)(disk|reset) ""#,
                    r#" |~ "status.{1,2}50\\d\\b""#,
                    r#" |~ "(?i)CONNECTION re""#,
                    r#" |~ "refused|evicted""#,
                    r#" |~ "exp_\\d+ done""#,
                    r#" |~ "sec.*t""#,
                    r#" !~ "error|warn""#,
                    r#" |= ip("10.1.2.0/28")"#,
                    r#" |= ip("10.1.2.3")"#,
                    r#" |> "<_> refused <_>""#,
                ];
                self.pick(&filters).to_owned()
            }
            _ => format!(r#" |= "{text}""#),
        }
    }

    fn label_filter(&mut self) -> String {
        let name = self.name();
        let op = self.pick(&["==", "!=", ">", ">=", "<", "<="]);
        match self.rng.u32(..12) {
            0 | 1 => format!("status {op} {}", self.pick(&[200, 404, 500])),
            2 => format!("{} {op} 30.25", self.pick(&["req_ms", "req_ms", name])),
            3 => format!("took {op} 150ms"),
            4 => format!("size {op} 5KB"),
            5 => format!(r#"addr {} ip("10.1.0.0/16")"#, self.pick(&["=", "!="])),
            6 => format!(r#"trace="{}""#, escape(&self.known_trace())),
            7 => {
                let filter =
                    self.pick(&[r#"trace=~"A|B""#, r#"(trace="A" or user="B")"#, r#"trace=~"(?i).*A.*""#]);
                filter.replace('A', &self.known_trace()).replace('B', &self.known_trace())
            }
            _ => self.matcher(name),
        }
    }

    fn matcher(&mut self, name: &str) -> String {
        if self.chance(30) {
            format!(
                r#"{name}{}"{}""#,
                self.pick(&["=~", "!~"]),
                self.pick(&["2.*", ".+", "e.*|", "(?i)eve", ".*r"])
            )
        } else {
            let value = if self.chance(15) { String::new() } else { escape(&self.value(name)) };
            format!(r#"{name}{}"{value}""#, self.pick(&["=", "=", "!="]))
        }
    }

    /// Returns the name of a label or a field.
    pub fn name(&mut self) -> &'static str {
        let names = self.pick(&[NAMES, NAMES, &NAMES[..2], &NAMES[..2], RARE_NAMES]);
        self.pick(names)
    }

    /// Returns a metric query and its steps. Their edges are multiples of a second, a minute or five minutes.
    pub fn metric_query(&mut self) -> (String, Steps) {
        let unit = self.pick(&[7 * SECOND, MINUTE, MINUTE, 5 * MINUTE]);
        let mut query = self.aggregation(unit);
        if self.chance(5) {
            query = format!("{query} or {}", self.aggregation(unit));
        }
        let step = self.pick(&[0, 1, 1, 2, 5]) * unit;
        let start =
            (START + self.rng.i64(-10 * MINUTE..45 * MINUTE)) / unit * unit + self.pick(&[0, 0, 0, 0, 1]);
        (query, Steps::range(start, start + self.pick(&[3, 12, 50]) * step, step))
    }

    /// Returns a count that a field rollup may serve, and its steps.
    pub fn field_count_query(&mut self) -> (String, Steps) {
        let app = self.pick(&[".+", "json", "logfmt", "logfmt|text"]);
        let parser = self.pick(&[
            "| json",
            "| logfmt",
            "| json | logfmt",
            "| json F",
            "| logfmt F",
            "| json x=`F`",
            "|= field(`F=500`) or field(`F=error`)",
            "!= field(`F>=400`) | json",
        ]);
        let stage = self.pick(&["", "| F != ``", "| F =~ `5..|error`", "| F >= 400", "| label_format x=F"]);
        let errors = self.pick(&["", "| __error__=``", "| drop __error__, __error_details__"]);
        let labels = self.pick(&["F", "F, app", "pod", "x", "F_extracted"]);
        let minutes = self.pick(&[1, 5, 60]);

        let query =
            format!("sum by ({labels}) (rate({{app=~`{app}`}} {parser} {stage} {errors} [{minutes}m]))");
        (
            query.replace('F', self.pick(&["level", "status"])),
            Steps::range(START, START + 40 * MINUTE, 2 * MINUTE),
        )
    }

    fn aggregation(&mut self, unit: i64) -> String {
        let mut log = if self.chance(15) { r#"{app=~".+"}"#.to_owned() } else { self.log_query() };
        let ignore_errors = self.pick(&["", r#" | __error__="""#, r#" | __error__="""#, " | drop __error__"]);
        let mut range = format!("[{}s]", self.pick(&[1, 1, 2, 5, 60]) * unit / SECOND);
        if self.chance(15) {
            range += &format!(" offset {}s", self.pick(&[unit / SECOND, 13]));
        }
        let grouping = self.grouping();
        let outer = self.pick(&["sum", "sum", "sum", "sum", "max", "min", "count"]);

        if self.chance(15) {
            // These queries can be answered from a block's rollup, its pre-aggregated counts.
            let name = self.pick(&["app", "pod", "level"]);
            let function = self.pick(&["rate", "bytes_rate"]);
            return format!(r#"sum by ({name}) ({function}({{app=~".+"}} {range}))"#);
        }

        if self.chance(45) {
            log += ignore_errors;
            let function =
                self.pick(&["count_over_time", "count_over_time", "rate", "bytes_over_time", "bytes_rate"]);
            return match self.rng.u32(..20) {
                0 => format!("{function}({log} {range})"),
                1 => format!("absent_over_time({log} {range})"),
                2 => format!("approx_count_distinct({}, {log} {range}) by (app)", self.name()),
                _ => format!("{outer} {grouping} ({function}({log} {range}))"),
            };
        }

        let label =
            ["status", "req_ms", "req_ms", "duration(took)", "bytes(size)", "a", "status_extracted", "pod"];
        log += &format!(" | unwrap {}", self.pick(&label));
        if self.chance(15) {
            log += &format!(" | {}", self.label_filter());
        }
        if !ignore_errors.is_empty() {
            log += r#" | __error__="""#;
        }

        match self.rng.u32(..10) {
            0 => format!("quantile_over_time(0.9, {log} {range}) {grouping}"),
            1..=4 => {
                let function =
                    self.pick(&["sum_over_time", "sum_over_time", "rate", "max_over_time", "rate_counter"]);
                format!("{outer} {grouping} ({function}({log} {range}))")
            }
            _ => {
                let function = self.pick(&["avg", "min", "max", "stdvar", "stddev", "first", "last"]);
                format!("{function}_over_time({log} {range}) {grouping}")
            }
        }
    }

    fn grouping(&mut self) -> String {
        match self.rng.u32(..12) {
            0 | 1 => "by ()".to_owned(),
            2 => format!("without (trace, {})", self.name()),
            3 => format!("by (__error__, {})", self.name()),
            4..=6 => format!("by ({}, {})", self.name(), self.name()),
            _ => format!("by ({})", self.name()),
        }
    }
}

/// Returns the seeds to test: `default_count` of them, or as many as `SKALD_SEEDS` says.
#[expect(clippy::disallowed_methods, reason = "longer runs set the number of seeds")]
pub fn seeds(default_count: u64) -> std::ops::Range<u64> {
    0..std::env::var("SKALD_SEEDS").map_or(default_count, |count| count.parse().unwrap())
}

/// Escapes text for a string in JSON, logfmt or LogQL.
fn escape(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', r#"\""#).replace('\u{1b}', r"\u001b")
}

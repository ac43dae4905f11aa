//! A model-based test: after random file operations, outages and crashes, the server has every line once.
//!
//! Run other cases with `PROPTEST_RNG_SEED=1 PROPTEST_CASES=2000`.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;

/// How a log is rotated. Each has its own directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    /// Like logrotate: `app.log.1` is the newest, and the others shift.
    Numbered,
    /// Like the kubelet: `app.log.DATE`.
    Dated,
    /// Like loguru: `app.DATE.log`, which the pattern matches too.
    Infixed,
    CopyNumbered,
    CopyInfixed,
}

const STYLES: [Style; 5] =
    [Style::Numbered, Style::Dated, Style::Infixed, Style::CopyNumbered, Style::CopyInfixed];

#[derive(Clone, Copy, Debug)]
enum FileOperation {
    Append(usize),
    /// Writes a line in two steps.
    AppendSlowly(Option<Network>),
    /// Rotates. The collector may run halfway through, and the last line may lack its newline.
    Rotate {
        halfway: Option<Network>,
        is_unterminated: bool,
    },
    Compress {
        halfway: Option<Network>,
    },
    DeleteOldest,
    Replace,
    /// Starts the program again, which truncates or deletes its log.
    Rerun {
        deletes: bool,
        is_stopped: bool,
    },
    MoveDirectory,
    /// Appends the same line to the files of several ranks.
    AppendToRanks,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    File(Style, FileOperation),
    Run(i64, Network),
    Kill,
    Stop,
    Relabel,
}

fn operation() -> impl Strategy<Value = Operation> {
    use FileOperation::*;
    let network =
        || select(&[Network::Healthy, Network::Healthy, Network::Unacknowledged, Network::Down][..]);
    let halfway = || prop::option::weighted(0.3, network());
    let file_operation = prop_oneof![
        8 => select(&[1, 3, 60][..]).prop_map(Append),
        1 => halfway().prop_map(AppendSlowly),
        8 => (halfway(), any::<bool>()).prop_map(|(halfway, is_unterminated)| Rotate { halfway, is_unterminated }),
        4 => halfway().prop_map(|halfway| Compress { halfway }),
        1 => any::<(bool, bool)>().prop_map(|(deletes, is_stopped)| Rerun { deletes, is_stopped }),
        4 => select(&[DeleteOldest, Replace, Replace, MoveDirectory, AppendToRanks][..]),
    ];
    prop_oneof![
        15 => (select(&STYLES[..]), file_operation).prop_map(|(style, operation)| Operation::File(style, operation)),
        3 => (select(&[1, 1, 4, 12][..]), network()).prop_map(|(seconds, network)| Operation::Run(seconds, network)),
        2 => select(&[Operation::Kill, Operation::Stop, Operation::Relabel][..]),
    ]
}

struct Model {
    site: Site,
    /// How often each line must be stored.
    expected: BTreeMap<String, usize>,
    /// The rotated files of each style, oldest first.
    rotated: [Vec<String>; STYLES.len()],
    /// Makes lines, names and labels unique.
    counter: u64,
}

impl Model {
    fn new(has_events: bool, max_descriptors: usize, styles: &[Style]) -> Self {
        let mut site = Site { has_events, max_descriptors, ..Site::new("*/*.{log,log.gz,rank*}") };
        site.targets[0].push(("__path_exclude__", "*/*.rank2".into()));
        let mut model = Self { site, expected: BTreeMap::new(), rotated: Default::default(), counter: 0 };
        for style in styles.iter() {
            model.create(*style);
        }
        model.observe();
        model
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn new_lines(&mut self, count: usize) -> String {
        (0..count).map(|_| format!("line {:020}\n", self.next())).collect()
    }

    fn append(&mut self, name: &str, text: &str) {
        self.site.append(name, text);
        text.lines().for_each(|line| *self.expected.entry(line.into()).or_default() += 1);
    }

    /// Starts a log with a banner. A program that knows nothing of `copytruncate` prints only a short one.
    fn create(&mut self, style: Style) {
        let is_copied = matches!(style, Style::CopyNumbered | Style::CopyInfixed);
        let text = if is_copied { "start\n".into() } else { banner() } + &self.new_lines(1);
        self.append(&format!("{style:?}/app.log"), &text);
    }

    fn run(&mut self, seconds: i64, network: Option<Network>) {
        for network in network.into_iter() {
            self.site.run(seconds, network);
        }
        if network == Some(Network::Unacknowledged) {
            self.site.kill();
        }
    }

    /// Lets the collector notice all files. It cannot know of a log that moves before it has ever seen it.
    fn observe(&mut self) {
        self.site.run(3, Network::Down);
        self.site.source().tracker.positions.save_read_times();
    }

    /// Delivers all lines, before an operation that destroys some.
    fn deliver(&mut self) {
        self.site.run(55, Network::Healthy);
        self.site.source().tracker.positions.save_read_times();
    }

    fn apply(&mut self, operation: Operation) {
        match operation {
            Operation::File(style, operation) => self.apply_to_log(style, operation),
            Operation::Run(seconds, network) => self.run(seconds, Some(network)),
            Operation::Kill => self.site.kill(),
            Operation::Stop => self.site.stop(),
            Operation::Relabel => {
                let version = self.next().to_string();
                self.site.targets[0].truncate(2);
                self.site.targets[0].push(("version", version));
                self.site.sync_targets();
            }
        }
    }

    fn apply_to_log(&mut self, style: Style, operation: FileOperation) {
        let log = format!("{style:?}/app.log");
        match operation {
            FileOperation::Append(count) => {
                let text = self.new_lines(count);
                self.append(&log, &text);
            }
            FileOperation::AppendSlowly(halfway) => {
                let text = self.new_lines(1);
                self.site.append(&log, &text[..10]);
                self.run(2, halfway);
                self.site.append(&log, &text[10..]);
                self.expected.insert(text.trim_end().into(), 1);
            }
            FileOperation::Rotate { halfway, is_unterminated } => {
                let text = self.new_lines(1);
                self.append(&log, if is_unterminated { text.trim_end() } else { &text });
                self.rotate(style, &log, halfway);
            }
            FileOperation::Compress { halfway } => {
                let rotated = &mut self.rotated[style as usize];
                let Some(plain) = rotated.iter_mut().find(|name| !name.ends_with(".gz")) else { return };
                let name = std::mem::replace(plain, format!("{plain}.gz"));
                let compressed = gzip(&self.site.read(&name));
                self.site.write(&format!("{name}.gz"), &compressed[..compressed.len() * 2 / 3]);
                self.run(1, halfway);
                self.site.compress(&name);
            }
            FileOperation::DeleteOldest if self.rotated[style as usize].len() > 1 => {
                self.deliver();
                self.site.remove(&self.rotated[style as usize].remove(0));
            }
            FileOperation::DeleteOldest => {}
            FileOperation::Replace => self.site.replace(&log),
            FileOperation::Rerun { deletes, is_stopped } => {
                self.deliver();
                if is_stopped {
                    self.site.stop();
                }
                if deletes {
                    self.site.remove(&log);
                } else {
                    self.site.write(&log, "");
                }
                self.create(style);
                self.observe();
            }
            FileOperation::MoveDirectory => {
                self.observe();
                let moved = format!("moved{}", self.next());
                self.site.rename(&format!("{style:?}"), &moved);
                self.rotated[style as usize].clear();
                self.create(style);
                self.observe();
            }
            FileOperation::AppendToRanks => {
                let text = self.new_lines(1);
                for suffix in [".rank1", ".rank3"].iter() {
                    self.append(&format!("{log}{suffix}"), &text);
                }
                for suffix in [".rank2", ".gpu4"].iter() {
                    self.site.append(&format!("{log}{suffix}"), &text);
                }
            }
        }
    }

    fn rotate(&mut self, style: Style, log: &str, halfway: Option<Network>) {
        let date = 20_240_000 + self.next();
        let name = match style {
            Style::Dated => format!("{log}.{date}"),
            Style::Infixed | Style::CopyInfixed => format!("{style:?}/app.{date}.log"),
            Style::Numbered | Style::CopyNumbered => {
                let rotated = &mut self.rotated[style as usize];
                for (number, name) in (2..rotated.len() + 2).rev().zip(rotated) {
                    let shifted = format!("{log}.{number}{}", if name.ends_with(".gz") { ".gz" } else { "" });
                    self.site.rename(name, &shifted);
                    *name = shifted;
                }
                format!("{log}.1")
            }
        };
        if matches!(style, Style::CopyNumbered | Style::CopyInfixed) {
            self.site.copy(log, &name);
            self.run(1, halfway);
            self.site.write(log, "");
        } else {
            self.site.rename(log, &name);
            self.run(1, halfway);
            self.create(style);
        }
        self.rotated[style as usize].push(name);
    }

    /// Returns the lines whose number in the server is wrong, with the expected and the actual number.
    fn discrepancies(mut self) -> Vec<(String, usize, usize)> {
        let mut counts: BTreeMap<_, _> =
            std::mem::take(&mut self.expected).into_iter().map(|(line, count)| (line, (count, 0))).collect();
        self.deliver();
        self.site.stop();
        self.site.lines(7).into_iter().for_each(|line| counts.entry(line).or_default().1 += 1);
        let wrong = counts.into_iter().filter(|(_, (expected, actual))| expected != actual);
        wrong.map(|(line, (expected, actual))| (line, expected, actual)).take(5).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(0), max_shrink_iters: 200, ..ProptestConfig::with_cases(48) })]

    #[test]
    fn stores_every_line_once(
        has_events: bool,
        max_descriptors in select(&[100, 2, 0][..]),
        // Concentrating on one log makes long sequences of its operations likely.
        only in prop::option::weighted(0.8, select(&STYLES[..])),
        operations in prop::collection::vec(operation(), 0..50),
    ) {
        let mut model = Model::new(has_events, max_descriptors, only.as_ref().map_or(&STYLES, std::slice::from_ref));
        for operation in operations {
            model.apply(match operation {
                Operation::File(style, operation) => Operation::File(only.unwrap_or(style), operation),
                other => other,
            });
        }
        prop_assert_eq!(model.discrepancies(), []);
    }
}

//! Turns Slurm's names of output files into glob patterns.
//!
//! A job's owner chooses these names. They are escaped, so that no job can make the collector search the file system.

use std::fmt::Write as _;

/// What `%a` stands for in a job that is not part of an array.
const NO_ARRAY_TASK: &str = "4294967294";
/// Slurm pads numbers to at most this many digits.
const MAX_PADDING: usize = 10;
/// `PATH_MAX`.
const MAX_PATH_BYTES: usize = 4096;

/// What Slurm puts into the file names of a job.
pub(super) struct Naming<'a> {
    /// The job's own number, which a task of an array has too.
    pub(super) id: &'a str,
    /// The ID of the array, and the index in it.
    pub(super) array: Option<[&'a str; 2]>,
    pub(super) name: &'a str,
    pub(super) user: &'a str,
    pub(super) first_node: &'a str,
    pub(super) directory: &'a str,
    pub(super) requeues: u32,
    pub(super) has_many_tasks: bool,
}

/// Joins absolute patterns into one.
pub(super) fn pattern<'a>(outputs: impl IntoIterator<Item = &'a String>) -> String {
    let relative: Vec<_> = outputs.into_iter().map(|output| output.trim_start_matches('/')).collect();
    match relative.as_slice() {
        [only] => format!("/{only}"),
        _ => format!("/{{{}}}", relative.join(",")),
    }
}

impl Naming<'_> {
    /// Returns the patterns for the files of the batch script, which Slurm calls `names`, and for those of its tasks.
    pub(super) fn outputs(&self, names: [&str; 2]) -> Vec<String> {
        let paths =
            names.into_iter().filter(|name| !["", "/dev/null"].contains(name)).map(|name| self.expand(name));
        let mut outputs: Vec<_> = paths.filter(|path| path.len() <= MAX_PATH_BYTES).collect();

        // Slurm does not tell where `srun --output` writes. Such files are usually nearby, and have the ID and another number.
        if self.has_many_tasks {
            let id = self.array.map_or_else(|| self.id.to_owned(), |array| array.join("_"));
            let beside = outputs.iter().filter_map(|path| Some(path.rsplit_once('/')?.0.to_owned()));
            let directories: Vec<_> = beside.chain([escape(self.directory)]).collect();
            let files = format!("{{,*[!0-9]}}{id}[-_.]*[0-9]*.{{out,err,log}}");
            outputs.extend(directories.iter().map(|directory| format!("{directory}/{files}")));
        }

        let mut distinct = Vec::new();
        for output in outputs {
            if !distinct.contains(&output) {
                distinct.push(output);
            }
        }
        distinct
    }

    /// Returns the ID of the job's array if all its tasks write to the file `name`.
    pub(super) fn sharing_array(&self, name: &str) -> Option<&str> {
        let [array, _] = self.array?;
        let other_task = Naming { id: "0", array: Some([array, NO_ARRAY_TASK]), ..*self };
        (self.expand(name) == other_task.expand(name)).then_some(array)
    }

    /// Replaces the symbols of a *filename pattern* (see `man sbatch`).
    fn expand(&self, name: &str) -> String {
        let mut path =
            if name.starts_with('/') { String::new() } else { format!("{}/", escape(self.directory)) };
        if name.contains('\\') {
            return path + &escape(&name.replace('\\', ""));
        }
        // For a task of an array, `squeue` shows the default name of a single job.
        if let Some([array, task]) = self.array
            && name == format!("{}/slurm-{}.out", self.directory, self.id)
        {
            return format!("{}/slurm-{array}_{task}.out", escape(self.directory));
        }

        let mut rest = name;
        while let Some((before, after)) = rest.split_once('%')
            && path.len() <= MAX_PATH_BYTES
        {
            let (width, after) = after.split_at(after.bytes().take_while(u8::is_ascii_digit).count());
            let mut characters = after.chars();
            let symbol = characters.next();
            rest = characters.as_str();

            path += &escape(before);
            self.push_symbol(&mut path, symbol, width, rest.contains('/'));
        }
        path + &escape(rest)
    }

    fn push_symbol(&self, path: &mut String, symbol: Option<char>, width: &str, is_in_directory: bool) {
        let [array, task] = self.array.unwrap_or([self.id, NO_ARRAY_TASK]);
        let requeues = self.requeues.to_string();
        let number = match symbol {
            Some('j' | 'J') => self.id,
            Some('A') => array,
            Some('a') => task,
            Some('b') => &task[task.len().saturating_sub(1)..],
            Some('r') => &requeues,
            Some('n' | 't') => "0",
            Some('x') => return path.push_str(&escape(self.name)),
            Some('u') => return path.push_str(&escape(self.user)),
            Some('s') => return path.push_str("batch"),
            Some('N') if is_in_directory => return path.push_str(&escape(self.first_node)),
            // The host name may differ from Slurm's name for the node.
            Some('N') => return path.push_str("?*"),
            Some('%') | None => return path.push('%'),
            Some(other) => return path.push_str(&escape(&format!("%{width}{other}"))),
        };
        // Writing to a `String` cannot fail.
        let _ = write!(path, "{number:0>0$}", width.parse().unwrap_or(0).min(MAX_PADDING));
    }
}

/// Returns a pattern for `text` itself. Braces and commas cannot be quoted, so any character may stand in their place.
fn escape(text: &str) -> String {
    let mut pattern = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '*' | '?' | '[' => pattern.extend(['[', character, ']']),
            '{' | '}' | ',' | '\\' => pattern.push('?'),
            _ => pattern.push(character),
        }
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming(directory: &str) -> Naming<'_> {
        let has_many_tasks = false;
        Naming {
            id: "47",
            array: None,
            name: "fit",
            user: "ada",
            first_node: "g1",
            directory,
            requeues: 0,
            has_many_tasks,
        }
    }

    #[test]
    fn expands_the_symbols_of_sbatch() {
        for (name, expected) in [
            ("%x-%j.out", "/w/fit-47.out"),
            ("/logs/%u/%4j_%a%%.%q", "/logs/ada/0047_4294967294%.%q"),
            ("/%N/%N.out", "/g1/?*.out"),
            (r"a\%j", "/w/a%j"),
            ("/**/{a,b}", "/[*][*]/?a?b?"),
        ] {
            assert_eq!(naming("/w").outputs([name, "/dev/null"]), [expected]);
        }
    }

    #[test]
    fn notices_a_file_that_an_array_shares() {
        let naming = Naming { array: Some(["45", "2"]), ..naming("/w") };
        let names = ["%A.out", "%A_%a.out", "%j.out", "/w/slurm-47.out"];
        assert_eq!(names.map(|name| naming.sharing_array(name)), [Some("45"), None, None, None]);
    }

    #[test]
    fn finds_the_files_of_tasks_and_no_others() {
        let directory = tempfile::tempdir().unwrap();
        let own = ["47_0_log.err", "f[i]t-47.out", "fit-47-0.out", "fit-47-gpu1.out"];
        for name in own.iter().chain(&["fit-147-0.out", "fit-470-1.out", "fit-47-0.pt", "fit-47.out"]) {
            std::fs::write(directory.path().join(name), "").unwrap();
        }

        let naming = Naming { has_many_tasks: true, ..naming(directory.path().to_str().unwrap()) };
        let found = skald_scraper::find_files(&pattern(&naming.outputs(["f[i]t-%j.out"; 2])));
        assert_eq!(found, own.map(|name| directory.path().join(name)));
    }
}

//! Check and test reports, rendered as text, JSON or JUnit XML.

use std::fmt::Write as _;

use clap::ValueEnum;
use serde::Serialize;

/// The format of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ReportFormat {
    /// Human-readable text.
    #[value(name = "default")]
    Text,
    /// One JSON object.
    #[value(alias = "jsonl")]
    Json,
    /// JUnit XML, for CI systems.
    Junit,
}

/// The results of a command.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) cases: Vec<Case>,
}

/// The result of one check or test.
#[derive(Debug, Serialize)]
pub(super) struct Case {
    pub(super) file: String,
    /// The name of the rule or test.
    pub(super) name: String,
    /// Empty if the case passed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) errors: Vec<String>,
    /// Lints: constructs that are valid but probably unintended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<String>,
}

impl Report {
    /// Returns `true` if no case has an error.
    pub(super) fn is_success(&self) -> bool {
        self.cases.iter().all(|case| case.errors.is_empty())
    }

    pub(super) fn render(&self, format: ReportFormat) -> String {
        match format {
            ReportFormat::Text => self.render_text(),
            ReportFormat::Json => serde_json::to_string_pretty(self).expect("report is serializable") + "\n",
            ReportFormat::Junit => self.render_junit(),
        }
    }

    fn render_text(&self) -> String {
        let mut out = String::new();
        for case in &self.cases {
            case.write_text(&mut out);
        }

        let failed = self.failures();
        let passed =
            self.cases.iter().filter(|case| case.errors.is_empty() && case.warnings.is_empty()).count();
        let warned = self.cases.len() - failed - passed;
        let _ = writeln!(out, "{passed} passed, {warned} with warnings, {failed} with errors");
        out
    }

    fn render_junit(&self) -> String {
        let tests = self.cases.len();
        let failures = self.failures();

        let mut out = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n");
        let _ = writeln!(out, r#"<testsuite name="skald rules" tests="{tests}" failures="{failures}">"#);
        for case in &self.cases {
            case.write_junit(&mut out);
        }
        out.push_str("</testsuite>\n</testsuites>\n");
        out
    }

    fn failures(&self) -> usize {
        self.cases.iter().filter(|case| !case.errors.is_empty()).count()
    }
}

impl Case {
    fn write_text(&self, out: &mut String) {
        let Self { file, name, errors, warnings } = self;
        for (severity, messages) in [("error", errors), ("warning", warnings)] {
            for message in messages {
                let _ = writeln!(out, "{file}: {name}: {severity}: {}", message.replace('\n', "\n    "));
            }
        }
    }

    fn write_junit(&self, out: &mut String) {
        let file = escape_xml(&self.file);
        let name = escape_xml(&self.name);
        let _ = write!(out, r#"<testcase classname="{file}" name="{name}">"#);

        if let Some(first) = self.errors.first() {
            let message = escape_xml(first);
            let text = escape_xml(&self.errors.join("\n"));
            let _ = write!(out, r#"<failure message="{message}">{text}</failure>"#);
        }
        if !self.warnings.is_empty() {
            let _ = write!(out, "<system-out>{}</system-out>", escape_xml(&self.warnings.join("\n")));
        }

        out.push_str("</testcase>\n");
    }
}

/// Escapes `text` for XML. Control characters other than newline and tab become spaces.
fn escape_xml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\n' => out.push_str("&#10;"),
            c if c < ' ' && c != '\t' => out.push(' '),
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_failures_in_all_formats() {
        let case = |name: &str, errors: &[&str]| Case {
            file: "a.yaml".into(),
            name: name.into(),
            errors: errors.iter().map(|e| (*e).to_owned()).collect(),
            warnings: vec![],
        };
        let report = Report { cases: vec![case("good", &[]), case("bad", &["a < \"b\""])] };
        assert!(!report.is_success());
        assert_eq!(
            report.render(ReportFormat::Text),
            "a.yaml: bad: error: a < \"b\"\n1 passed, 0 with warnings, 1 with errors\n"
        );
        let junit = report.render(ReportFormat::Junit);
        assert!(
            junit.contains("tests=\"2\" failures=\"1\"") && junit.contains("a &lt; &quot;b&quot;</failure>")
        );
        assert!(report.render(ReportFormat::Json).contains("\"errors\": ["));
    }
}

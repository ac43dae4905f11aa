//! Recognizes the configuration files of other programs, which would otherwise get a confusing YAML error.

/// Each program, and the starts of unindented lines that identify its file. All are in lower case.
const SIGNATURES: [(&str, &[&str]); 10] = [
    ("Grafana Alloy", &["loki.", "local.file", "discovery.", "otelcol.", "prometheus."]),
    ("Grafana Agent", &["logs:", "integrations:"]),
    ("Fluent Bit", &["[input]", "[output]", "[service]", "pipeline:"]),
    ("Fluentd", &["<source>", "<match "]),
    ("Vector", &["[sources.", "[sinks.", "sources:", "sinks:"]),
    ("the OpenTelemetry Collector", &["receivers:", "exporters:"]),
    ("Filebeat", &["filebeat."]),
    ("Logstash", &["input {", "output {"]),
    ("rsyslog", &["module(load", "$modload"]),
    ("Loki or `skald serve`", &["auth_enabled:", "schema_config:", "common:"]),
];

/// Returns the error for a file that is not a collector configuration, if it belongs to a known program.
pub(crate) fn explain_foreign_file(text: &str) -> Option<String> {
    // The keys of a JSON file are quoted and indented.
    let text = match serde_json::from_str::<serde_json::Map<_, _>>(text) {
        Ok(object) => object.keys().map(|key| format!("{key}:\n")).collect(),
        Err(_) => text.to_lowercase(),
    };
    if has_line(&text, &["scrape_configs:", "clients:"]) {
        return None;
    }

    let (program, _) = SIGNATURES.iter().find(|(_, starts)| has_line(&text, starts))?;
    Some(format!(
        "this is a configuration for {program}, but the collector expects Promtail's YAML, with clients and \
         scrape_configs (docs/collector.md). Other agents can send to Skald without the collector (docs/pushing.md)"
    ))
}

fn has_line(text: &str, starts: &[&str]) -> bool {
    text.lines().any(|line| starts.iter().any(|start| line.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_program_of_a_foreign_file() {
        for (text, program) in [
            ("// logs\nloki.write \"default\" {\n}", "Alloy"),
            ("[INPUT]\n    Name tail", "Fluent Bit"),
            ("service: {}\npipeline:\n  inputs: []", "Fluent Bit"),
            ("[sinks.out]\ntype = \"loki\"", "Vector"),
            (r#"{"sources": {}}"#, "Vector"),
            ("receivers: {}\nservice: {}", "OpenTelemetry"),
        ] {
            assert!(explain_foreign_file(text).unwrap().contains(program), "{text}");
        }
        assert_eq!(explain_foreign_file("auth_enabled: false\nclients: []"), None);
    }
}

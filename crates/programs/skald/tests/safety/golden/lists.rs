//! Interfaces as plain lists. Each line that a release listed must still be listed, so only additions pass.

use std::collections::BTreeSet;

use skald_cluster::rendezvous;
use skald_cluster::ring::{Ring, RingMember, generate_tokens};
use skald_harness::workspace;
use skald_model::{Labels, StreamId, TenantId};

use super::*;

pub(super) const LISTS: Fixture = Fixture { name: "lists", since: "0.4.0", write };

/// It looks like the name of a metric.
const LOKI_STRICT_SETTING: &str = "loki_strict";

/// The help indents a command by this much, and a flag by at most that much.
const COMMAND_INDENT: usize = 2;
const FLAG_INDENT: usize = 6;

fn current_lists() -> [(&'static str, Vec<String>); 6] {
    [
        ("grpc-schema.txt", grpc_schema()),
        ("http-routes.txt", http_routes()),
        ("metrics.txt", documented_metrics()),
        ("placement.txt", placement()),
        ("settings.txt", settings()),
        ("sql-columns.txt", sql_columns()),
    ]
}

fn write(directory: &Path) {
    for (name, mut lines) in current_lists() {
        lines.sort();
        write_file(&directory.join(name), (lines.join("\n") + "\n").as_bytes());
    }
}

#[test]
fn nothing_was_removed_or_changed() {
    let mut missing = Vec::new();
    for (name, current) in current_lists() {
        for release in LISTS.releases() {
            for line in read_text(&LISTS.directory(release).join(name)).lines() {
                if !current.iter().any(|listed| listed == line) {
                    missing.push(format!("{release}/{name}: {line}"));
                }
            }
        }
    }
    assert!(missing.is_empty(), "removed or changed:\n{}", missing.join("\n"));
}

/// Unlike the lists of a release, this one grows between releases, so it also guards what is not released yet.
#[test]
fn no_command_or_flag_was_removed() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/commands.txt");
    let current: BTreeSet<_> = commands_and_flags(&[]).into_iter().collect();
    let listed: BTreeSet<_> = read_text(&file).lines().map(str::to_owned).collect();

    let missing: Vec<_> = listed.difference(&current).map(String::as_str).collect();
    assert!(missing.is_empty(), "removed or changed:\n{}", missing.join("\n"));

    if std::env::var_os(WRITE_VARIABLE).is_some() {
        write_file(&file, (Vec::from_iter(current).join("\n") + "\n").as_bytes());
    } else {
        assert!(!listed.is_empty(), "{} is empty", file.display());
    }
}

/// Returns `command` and the commands below it, with the flags and the choices of their values that the help shows.
fn commands_and_flags(command: &[&str]) -> Vec<String> {
    let output = run(&[command, &["-h"]].concat());
    assert!(output.status.success(), "{command:?}: {output:?}");
    let help = String::from_utf8(output.stdout).unwrap();
    let name = [&["skald"], command].concat().join(" ");

    let mut lines = vec![name.clone()];
    let mut heading = "";
    let mut flag = "";
    for row in help.lines() {
        let text = row.trim_start();
        let indent = row.len() - text.len();
        let term = text.split("  ").next().unwrap();
        // The top level lists its commands under the headings of tasks.
        let is_command = heading == "Commands:" || (command.is_empty() && heading != "Quick start:");

        if indent == 0 {
            heading = row;
        } else if indent <= FLAG_INDENT && term.starts_with('-') {
            for word in term.split([' ', ',', '=', '[']).filter(|word| word.starts_with('-')) {
                flag = word;
                lines.push(format!("{name} {flag}"));
            }
        } else if indent == COMMAND_INDENT && is_command && term != "help" {
            lines.extend(commands_and_flags(&[command, &[term]].concat()));
        }

        if heading != "Arguments:" {
            lines.extend(bracketed(text, "[possible values: ").map(|value| format!("{name} {flag} {value}")));
            let aliases = bracketed(text, "[alias: ").chain(bracketed(text, "[aliases: "));
            lines.extend(aliases.map(|alias| format!("{name} {alias}")));
        }
    }
    lines
}

/// Returns the items of a list such as `[possible values: a, b]`.
fn bracketed<'a>(text: &'a str, opening: &str) -> impl Iterator<Item = &'a str> {
    let list = text.split_once(opening).and_then(|(_, rest)| rest.split_once(']'));
    list.into_iter().flat_map(|(items, _)| items.split(", "))
}

/// Names are not on the wire, but they reveal two fields of one type that have swapped their numbers.
fn grpc_schema() -> Vec<String> {
    let root = workspace::root().join("proto");
    let mut compiler = protox::Compiler::new([&root]).unwrap();
    let schema = compiler.open_files(walk(&root.join("skald"))).unwrap().descriptor_pool();

    let mut lines = Vec::new();
    for message in schema.all_messages() {
        for field in message.fields() {
            let label = if field.is_list() {
                "repeated "
            } else if field.supports_presence() {
                "optional "
            } else {
                ""
            };
            lines.push(format!(
                "field {} = {}: {label}{:?}",
                field.full_name(),
                field.number(),
                field.kind()
            ));
        }
        for number in message.reserved_ranges().flatten() {
            lines.push(format!("reserved {} {number}", message.full_name()));
        }
    }

    for enumeration in schema.all_enums() {
        for value in enumeration.values() {
            lines.push(format!("enum {}.{} = {}", enumeration.full_name(), value.name(), value.number()));
        }
    }

    for service in schema.services() {
        for method in service.methods() {
            let input = method_type(method.input().name(), method.is_client_streaming());
            let output = method_type(method.output().name(), method.is_server_streaming());
            lines.push(format!("rpc {}({input}) returns ({output})", method.full_name()));
        }
    }
    lines
}

fn method_type(message: &str, is_stream: bool) -> String {
    if is_stream { format!("stream {message}") } else { message.to_owned() }
}

/// A test of `skald-api` compares the OpenAPI file with the route table.
fn http_routes() -> Vec<String> {
    let openapi: Value =
        skald_config::yaml::from_str(&read_text(&workspace::root().join("docs/openapi.yaml"))).unwrap();

    let mut lines = Vec::new();
    for (path, item) in openapi["paths"].as_object().unwrap() {
        for method in ["get", "head", "post", "put", "patch", "delete"] {
            if item.get(method).is_some() {
                lines.push(format!("{path} {}", method.to_uppercase()));
            }
        }
    }
    lines
}

/// Returns the metrics that the code defines and that the book or the shipped alerts name. A server would not do as
/// the source, because it exports a metric with labels only after its first event.
fn documented_metrics() -> Vec<String> {
    let root = workspace::root();
    let mut documents = String::new();
    for file in [walk(&root.join("docs")), walk(&root.join("deploy/prometheus"))].concat() {
        if file.extension().is_some_and(|extension| extension == "md" || extension == "yaml") {
            documents += &read_text(&file);
        }
    }
    // The book abbreviates the long names of the compactor's metrics.
    let suffixes: Vec<_> =
        documents.split("`…_").skip(1).filter_map(|rest| rest.split(['`', '{']).next()).collect();

    let mut names = BTreeSet::new();
    for file in walk(&root.join("crates")) {
        let path = path_str(file.strip_prefix(root).unwrap());
        if file.extension().is_some_and(|extension| extension == "rs") && !path.contains("tests") {
            let text = read_text(&file);
            let code = text.split("\nmod tests {").next().unwrap();
            names.extend(code.split('"').filter(|literal| is_metric_name(literal)).map(str::to_owned));
        }
    }
    names.retain(|name| {
        documents.contains(name) || suffixes.iter().any(|suffix| is_abbreviated(name, suffix))
    });
    names.into_iter().collect()
}

fn is_abbreviated(name: &str, suffix: &str) -> bool {
    ["loki_boltdb_", "loki_compactor_"].iter().any(|prefix| name.starts_with(prefix))
        && name.ends_with(suffix)
}

fn is_metric_name(text: &str) -> bool {
    ["skald_", "loki_", "promtail_", "cortex_"].iter().any(|prefix| text.starts_with(prefix))
        && !text.ends_with('_')
        && text != LOKI_STRICT_SETTING
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Each member computes these by itself, so members of different releases must get the same results.
fn placement() -> Vec<String> {
    let names = ["a-0", "a-1", "b-0", "b-1", "c-0", "c-1"];
    let members = names.map(|name| RingMember {
        name: name.into(),
        zone: name[..1].into(),
        tokens: generate_tokens(name, 128),
    });
    let ring = Ring::new(members.into());

    let mut lines = vec![format!("tokens of a-0: {:?}", generate_tokens("a-0", 4))];
    for name in ["north", "east", "south", "west"] {
        let tenant = TenantId::new(name).unwrap();
        let stream = StreamId::new(&tenant, Labels::from_pairs([("app", "a"), ("pod", "ü")]).as_ref());
        let replicas: Vec<_> = ring
            .replica_indices(stream, 3, None)
            .into_iter()
            .map(|index| &ring.members()[index].name)
            .collect();
        lines.push(format!("stream of {name}: {:016x} on {replicas:?}", stream.0));

        let shard = ring.shuffle_shard(&tenant, 3).unwrap();
        let shard: Vec<_> = (0..ring.members().len()).filter(|index| shard.contains(*index)).collect();
        lines.push(format!("shuffle shard of {name}: {shard:?}"));
        let ranks: Vec<_> = rendezvous::preference_order(name, names.into_iter()).collect();
        lines.push(format!("rendezvous order of {name}: {ranks:?}"));
    }
    lines
}

fn settings() -> Vec<String> {
    let shown = String::from_utf8(run(&["config", "show"]).stdout).unwrap();
    dotted_keys(&skald_config::yaml::from_str(&shown).unwrap())
}

fn dotted_keys(section: &Value) -> Vec<String> {
    let mut keys = Vec::new();
    for (key, value) in section.as_object().into_iter().flatten() {
        keys.push(key.clone());
        keys.extend(dotted_keys(value).iter().map(|inner| format!("{key}.{inner}")));
    }
    keys
}

/// Returns the columns of a new table, as its first commit declares them to SQL engines.
fn sql_columns() -> Vec<String> {
    let data = tempfile::tempdir().unwrap();
    let server = start(data.path(), &[]);
    let entries: Vec<_> = (0..200).map(|n| format!("{n} a ann status={}", 200 + n % 2)).collect();
    push_entries(server.address(), &entries);
    server.flush();

    let action = metadata_action(&find_file(data.path(), "00000000000000000000.json"));
    let schema: Value = serde_json::from_str(action["metaData"]["schemaString"].as_str().unwrap()).unwrap();
    let columns = schema["fields"].as_array().unwrap().iter();
    columns
        .map(|column| format!("{} {}", column["name"].as_str().unwrap(), type_name(&column["type"])))
        .collect()
}

fn type_name(kind: &Value) -> String {
    match kind.as_str() {
        Some(name) => name.to_owned(),
        None => format!("map<{}, {}>", type_name(&kind["keyType"]), type_name(&kind["valueType"])),
    }
}

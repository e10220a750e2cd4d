//! `docs/reference/configuration.md` is generated from the configuration types and their comments. This test checks
//! that it is current.
//!
//! `HOLDFAST_WRITE_DOCS=1 cargo test --release -p holdfast-tests --test reference` regenerates it.

use holdfast_metadata_server::config as metadata;
use holdfast_storage_server::config as storage;
use holdfast_tests::command::repository;
use std::fmt::Write as _;

const PAGE: &str = "docs/reference/configuration.md";

/// A key as its type declares it.
struct Key {
    name: String,
    kind: String,
    doc: String,
    /// Whether the key may be omitted.
    optional: bool,
}

/// The public fields of a type, from its source.
fn keys(source: &str, name: &str) -> Vec<Key> {
    let text = std::fs::read_to_string(repository().join(source)).expect("the type's source");
    let start = format!("pub struct {name} {{");
    let body = text.split_once(&start).unwrap_or_else(|| panic!("{source} has no {start}")).1;
    let body = body.split_once("\n}").expect("the type ends").0;
    // If the type has a default, so does each of its keys.
    let attributes = text.split_once(&start).expect("found").0.rsplit("\n}").next().unwrap_or_default();
    let all_optional = attributes.lines().any(|line| line.starts_with("#[serde(") && line.contains(", default"));
    let (mut keys, mut doc, mut optional) = (Vec::new(), String::new(), all_optional);
    let mut is_in_file = true;
    for line in body.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            doc.push_str(text);
        } else if line.starts_with("#[serde(") {
            optional |= line.contains("default");
            is_in_file = line != "#[serde(skip)]";
        } else if let Some((field, kind)) = line.strip_prefix("pub ").and_then(|line| line.split_once(": ")) {
            let kind = kind.trim_end_matches(',').to_owned();
            let name = field.replace('_', "-");
            if is_in_file {
                keys.push(Key { name, kind, doc: doc.trim().to_owned(), optional });
            }
            (doc, optional, is_in_file) = (String::new(), all_optional, true);
        }
    }
    assert!(!keys.is_empty(), "{source}: {name} has no keys");
    keys
}

/// Describes a Rust type for users.
fn words(kind: &str) -> &str {
    match kind {
        "String" | "Option<String>" => "text",
        "Start" => "\"form\" or \"join\"",
        "Option<FirstStart>" | "Option<Encryption>" => "table",
        "ClusterId" => "32 hexadecimal digits",
        "PathBuf" | "Option<PathBuf>" => "path",
        "u64" | "u32" | "Option<u32>" => "whole number",
        "bool" => "true or false",
        "Size" | "Option<Size>" => "size, \"64 MiB\"",
        "Option<Reserve>" => "size or percentage, \"20 %\"",
        "Span" => "duration, \"250 ms\"",
        "Vec<(String, String)>" => "list of string pairs",
        "IoChoice" => "\"auto\", \"io_uring\" or \"threads\"",
        "TlsFiles" | "ScrubConfig" | "RebuildConfig" => "table",
        faults if faults.ends_with("Faults") => "table",
        "f64" => "number",
        "Option<Span>" => "duration, \"250 ms\"",
        "Option<Delay>" => "duration or \"never\"",
        "Vec<u32>" => "list of whole numbers",
        list if list.starts_with("Vec<") => "tables",
        other => panic!("no description for the type {other}"),
    }
}

fn table(page: &mut String, source: &str, name: &str) {
    page.push_str("| key | value | required | meaning |\n| --- | --- | --- | --- |\n");
    for Key { name, kind, doc, optional } in keys(source, name) {
        let must = if optional { "no" } else { "yes" };
        let doc = doc.replace('|', "\\|");
        writeln!(page, "| `{name}` | {} | {must} | {doc} |", words(&kind)).expect("writing to a string cannot fail");
    }
    page.push('\n');
}

const METADATA: &str = "metadata/server/src/config.rs";
const STORAGE: &str = "storage-node/server/src/config.rs";
const ENCRYPTION: &str = "crates/datadir/src/source.rs";
const FAULTS: &str = "crates/faults/src/plan.rs";
const CLUSTER: &str = "client/shell/src/cluster_file.rs";

fn page() -> String {
    let mut page = String::from(
        "# Configuration\n\n\
         `tests/reference.rs` generates this page from the doc comments of the configuration types. Edit those, not this page.\n\n\
         Files are TOML. `holdfast init` writes all of them. An unknown key is an error that names the line. Relative paths are relative\n\
         to the directory of the file. [Mounting](../guide/mounting.md#options) lists the mount options.\n\n\
         ## Sizes and durations\n\n\
         Files, flags, mount options and plugin parameters share these spellings.\n\n\
         | value | examples | rule |\n| --- | --- | --- |\n\
         | size | `4096`, `10G`, `10Gi`, `1.5 TiB`, `10 GB` | A bare number is bytes. `G`, `Gi` and `GiB` are powers of 1024, `GB` of 1000. Case does not matter. |\n\
         | duration | `30`, `250 ms`, `10m`, `1h30m`, `7d` | A bare number is seconds. `m` is minutes, and `M` is refused. |\n\n",
    );
    page.push_str("## A metadata server: `config.toml`\n\n");
    table(&mut page, METADATA, "Config");
    page.push_str("### `[first-start]`\n\n");
    table(&mut page, METADATA, "FirstStart");
    page.push_str("### `[[servers]]`\n\n");
    table(&mut page, METADATA, "Server");
    page.push_str("## A storage node: `config.toml`\n\n");
    table(&mut page, STORAGE, "Config");
    page.push_str("### `[scrub]`\n\n");
    table(&mut page, STORAGE, "ScrubConfig");
    page.push_str("### `[rebuild]`\n\n");
    table(&mut page, STORAGE, "RebuildConfig");
    page.push_str("### `[[disks]]`\n\n");
    table(&mut page, STORAGE, "DiskConfig");
    page.push_str("### `[[metadata]]`\n\n");
    table(&mut page, STORAGE, "MetadataServer");
    page.push_str("## Both kinds of server: `[encryption]`\n\n");
    table(&mut page, ENCRYPTION, "Encryption");
    page.push_str("## Mounts and administrators: `cluster.toml`\n\n");
    table(&mut page, CLUSTER, "ClusterFile");
    page.push_str("### `[tls]`\n\n");
    table(&mut page, CLUSTER, "TlsFiles");
    page.push_str("### `[[metadata]]`\n\n");
    table(&mut page, CLUSTER, "MetadataAddress");
    page.push_str(
        "## A fault plan\n\nThe file that `--fault-plan` names in a build for [fault injection](../design/testing.md#fault-injection).\n\n",
    );
    table(&mut page, FAULTS, "Plan");
    for name in ["Disk", "Clock", "Connection", "Client"] {
        writeln!(page, "### `[{}]`\n", name.to_lowercase()).expect("writing to a string cannot fail");
        table(&mut page, FAULTS, &format!("{name}Faults"));
    }
    while page.ends_with("\n\n") {
        page.pop();
    }
    page
}

#[test]
fn the_reference_matches_the_config_types() {
    let path = repository().join(PAGE);
    let page = page();
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(&path, &page).expect("written");
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(kept == page, "{PAGE} does not match the types; see the top of tests/reference.rs");
}

#[test]
fn defaults_match_the_reference() {
    let here = std::path::Path::new("config.toml");
    let metadata = "cluster = \"00000000000000000000000000000007\"\nid = 1\naddress = \"127.0.0.1:4000\"\ndata = \"data\"\n\
                    authority = \"a\"\ncertificate = \"c\"\nkey = \"k\"\nreplicas = 1\ngroups = 8\nstorage-expected = 1\n\
                    [[servers]]\nid = 1\naddress = \"127.0.0.1:4000\"\n";
    let storage = "cluster = \"00000000000000000000000000000007\"\nid = 1\naddress = \"127.0.0.1:4001\"\n\
                   authority = \"a\"\ncertificate = \"c\"\nkey = \"k\"\n[[disks]]\nid = 1\npath = \"d\"\n\
                   [[metadata]]\nid = 1\naddress = \"127.0.0.1:4000\"\n";
    let mut metadata: metadata::Config = holdfast_config::parse(metadata, here).expect("a minimal configuration");
    // A file leaves these keys out, so that release 0.2.0 can read it.
    metadata.shard = Some(metadata.shards()[1].0);
    metadata.resume_after = Some(holdfast_config::Delay(metadata.resume_delay()));
    let storage: storage::Config = holdfast_config::parse(storage, here).expect("a minimal configuration");
    let as_written =
        |text: Result<String, toml::ser::Error>| -> toml::Table { text.expect("encodes").parse().expect("TOML") };
    let files = [(METADATA, as_written(toml::to_string(&metadata))), (STORAGE, as_written(toml::to_string(&storage)))];
    let mut compared = 0;
    for (source, written) in files {
        for key in keys(source, "Config") {
            let Some((_, default)) = key.doc.split_once("Default ") else { continue };
            let said = default
                .split(['"'])
                .nth(1)
                .map_or_else(|| default.split([',', '.', ':']).next().unwrap_or("").to_owned(), str::to_owned);
            let is = match &written[key.name.as_str()] {
                toml::Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            assert_eq!(said, is, "{source}: default of {}", key.name);
            compared += 1;
        }
    }
    assert!(compared >= 7, "the comments state the defaults: {compared}");
}

//! A variant that is added to a released message, command or row cannot pass as part of that release.
//!
//! Samples do not notice a variant at the end of an enum. So `fixtures/VERSION/variants.txt` counts the variants of
//! each encoded enum, and later ones must stand below a comment such as `// ---- feature level 6 ----`.

use holdfast_tests::command::repository;
use holdfast_wire::level::Level;
use std::path::Path;

/// The crates whose types are sent, logged or stored as rows.
const CRATES: [&str; 3] = ["crates/types", "crates/wire", "metadata/core"];
/// The enums that were renamed after the previous release: the current name, and the released one.
const RENAMED: &[(&str, &str)] = &[];

/// The text of all Rust files below a folder.
fn sources(folder: &Path) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(folder).expect("listed") {
        let path = entry.expect("listed").path();
        if path.is_dir() {
            text.push_str(&sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&std::fs::read_to_string(&path).expect("read"));
        }
    }
    text
}

/// The level that a comment between variants begins.
fn marked_level(line: &str) -> Option<Level> {
    let (_, rest) = line.strip_prefix("    // ----")?.split_once("level ")?;
    rest.split([' ', ',']).next()?.parse().ok().map(Level)
}

/// `NAME COUNT` for each top-level enum that derives `Deserialize`, without the variants of levels above `level`.
fn counts(source: &str, level: Level) -> Vec<String> {
    let mut found = Vec::new();
    for item in source.split("\n#[derive(").skip(1) {
        let Some((head, body)) = item.split_once(" {\n") else { continue };
        let Some((_, name)) = head.rsplit_once("enum ").filter(|_| head.contains("Deserialize")) else { continue };
        let name = RENAMED.iter().find(|(current, _)| *current == name).map_or(name, |(_, released)| *released);
        let lines = body.lines().take_while(|line| *line != "}" && marked_level(line) <= Some(level));
        let variants =
            lines.filter_map(|line| line.strip_prefix("    ")).filter(|line| line.starts_with(char::is_uppercase));
        found.push(format!("{name} {}", variants.count()));
    }
    found
}

#[test]
fn released_enums_gain_variants_only_at_a_later_level() {
    let previous = holdfast_tests::releases::all().pop().expect("a release");
    let source = CRATES.map(|name| sources(&repository().join(name).join("src"))).concat();
    let mut found = counts(&source, Level(previous.level));
    found.sort();
    let path = repository().join(format!("tests/compat/fixtures/{}/variants.txt", previous.version));
    if !path.exists() && std::env::var_os("HOLDFAST_WRITE_FIXTURES").is_some() {
        std::fs::write(&path, found.join("\n") + "\n").expect("written");
    }
    for released in std::fs::read_to_string(&path).expect("the previous release's variants.txt").lines() {
        let Some(at) = found.iter().position(|line| line == released) else {
            panic!(
                "no enum has the released name and number of variants, {released:?}. Put new variants last, below \
                 `// ---- feature level {} ----`, and use them only at that level. List a new name in RENAMED",
                Level::NEWEST
            )
        };
        found.remove(at);
    }
}

#[test]
fn a_variant_counts_from_its_level() {
    let source = "\n#[derive(Deserialize)]\nenum E {\n    A,\n    // ---- protocol level 4, shard 0 ----\n    B,\n}\n";
    assert_eq!(counts(source, Level(3)), ["E 1"]);
    assert_eq!(counts(source, Level(4)), ["E 2"]);
}

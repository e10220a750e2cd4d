//! The Dockerfile and the Compose file.

use crate::assert_taken;
use holdfast_tests::chart::documents;
use holdfast_tests::command::{holdfast, quote, repository, shell};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

fn dockerfile() -> String {
    std::fs::read_to_string(repository().join("deploy/docker/Dockerfile")).expect("there")
}

/// The rest of each line that begins with a word.
fn after<'a>(text: &'a str, word: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.strip_prefix(word)).map(str::trim).collect()
}

#[test]
fn the_image_has_the_binary_at_its_entrypoint() {
    let text = dockerfile();
    let copied = *after(&text, "COPY --from=build").last().expect("the program is copied");
    let (from, to) = copied.split_once(' ').expect("from and to");
    assert_eq!(after(&text, "ENTRYPOINT"), [format!("[{to:?}]")]);
    assert!(from.ends_with("/target/dist/holdfast"), "{from}");
    assert!(after(&text, "RUN").iter().any(|line| line.contains("--package holdfast")), "{text}");
    // The image's compiler must be new enough for this workspace.
    let manifest = std::fs::read_to_string(repository().join("Cargo.toml")).expect("there");
    let version = |text: &str| -> Vec<u32> {
        let digits = text.split(|c: char| !c.is_ascii_digit()).filter(|word| !word.is_empty());
        digits.take(2).map(|word| word.parse().expect("a number")).collect()
    };
    let needed = version(after(&manifest, "rust-version =")[0]);
    let has = version(after(&text, "FROM rust:")[0]);
    assert!(has >= needed, "the image has Rust {has:?}, {needed:?} is needed");
}

#[test]
fn the_compose_file_initializes_a_matching_cluster() {
    let text = std::fs::read_to_string(repository().join("deploy/docker/compose.yaml")).expect("there");
    let file = documents(&text).remove(0);
    let services = file["services"].as_object().expect("services");
    // Run the Compose file's `init` command here.
    let folder = tempfile::tempdir().expect("a folder");
    let script = services["init"]["command"][0].as_str().expect("a script");
    let directory = folder.path().to_string_lossy().into_owned();
    let program = quote(holdfast().expect("built"));
    let script = script.replace("/etc/holdfast", &directory).replace("holdfast init", &format!("{program} init"));
    // Compose runs it at each `up`.
    shell(&script.repeat(2), LIMIT).expect("a cluster is made");
    let mut servers = 0;
    for (name, service) in services.iter().filter(|(name, _)| *name != "init") {
        let words: Vec<String> = serde_json::from_value(service["command"].clone()).expect("words");
        assert_taken(&words);
        let config = words.last().expect("a path").replace("/etc/holdfast", &directory);
        let config = std::fs::read_to_string(&config).unwrap_or_else(|error| panic!("{name}: {config}: {error}"));
        let address = service["networks"]["nodes"]["ipv4_address"].as_str().expect("an address of its own");
        let own = after(&config, "address = ")[0];
        assert!(own.starts_with(&format!("\"{address}:")), "{name} is at {address}: {config}");
        servers += 1;
    }
    assert_eq!(servers, 6);
}

//! Conventions that a machine can check: dependencies, import cycles, purity, and the docs' references.
//!
//! Each test prints every offence at once, as `path:line: what to do`. Rules and reasons are in CONTRIBUTING.md.

#[path = "tidy/imports.rs"]
mod imports;
#[path = "tidy/modules.rs"]
mod modules;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_tests::command::repository;

/// Each may depend on what its row names, and on what those may depend on.
type Arrows = &'static [(&'static str, &'static [&'static str])];

/// The arrows of ARCHITECTURE.md between the top-level folders.
const FOLDERS: Arrows = &[
    ("crates", &[]),
    ("metadata", &["crates"]),
    ("storage-node", &["crates"]),
    ("client", &["crates"]),
    ("fuse-client", &["client"]),
    ("csi-driver", &["client"]),
    ("docker-plugin", &["client"]),
    ("kubernetes", &["client"]),
    ("backup", &["client"]),
    ("admin", &["metadata", "storage-node", "csi-driver", "kubernetes", "backup"]),
    ("console", &["admin"]),
    ("cli", &["console", "fuse-client", "docker-plugin"]),
];

/// The arrows between crates.
const ARROWS: Arrows = &[
    ("types", &[]),
    ("telemetry", &["wire"]),
    ("config", &["types"]),
    ("wire", &["types"]),
    ("buffers", &[]),
    ("durable", &[]),
    ("journal", &["types", "buffers"]),
    ("store", &["types", "durable"]),
    ("sim", &["types"]),
    ("checker", &[]),
    ("faults", &["journal", "config"]),
    ("rpc", &["wire", "buffers", "config", "durable"]),
    ("client-core", &["wire"]),
    ("cache", &["client-core", "buffers", "mounts", "telemetry"]),
    ("client", &["cache", "rpc", "config"]),
    ("mounts", &[]),
    ("sealed", &["wire"]),
    ("datadir", &["rpc", "mounts"]),
    ("volume", &["client", "mounts"]),
    ("allocator", &["rpc"]),
    ("backup", &["client", "sealed"]),
    ("metadata-core", &["wire", "store"]),
    ("metadata-server", &["metadata-core", "journal", "telemetry", "datadir", "sealed"]),
    ("storage-core", &["wire", "store"]),
    ("storage-server", &["storage-core", "journal", "telemetry", "datadir"]),
    ("fuse-client", &["client", "mounts", "telemetry", "sealed"]),
    ("csi-driver", &["volume", "telemetry"]),
    ("docker-plugin", &["volume", "telemetry"]),
    ("kubernetes", &["volume", "telemetry"]),
    ("args", &["volume", "telemetry", "datadir"]),
    ("setup", &["args", "metadata-server", "storage-server"]),
    ("host", &["setup"]),
    ("admin", &["host", "backup", "csi-driver"]),
    ("console", &["admin"]),
    ("fsck", &["admin"]),
    ("scheduler", &["admin"]),
    ("helm-hooks", &["admin", "kubernetes"]),
];

/// The binary: the one crate that may depend on every part of the product.
const BINARY: &str = "holdfast";
/// These may depend on anything, and nothing may depend on them.
const AROUND: &[&str] = &["tests", "simulation", "benches", "xtask"];

/// Crates whose decisions must be a function of their arguments, with their folders.
const PURE: &[(&str, &str)] = &[
    ("types", "crates/types"),
    ("wire", "crates/wire"),
    ("sim", "crates/sim"),
    ("client-core", "client/core"),
    ("metadata-core", "metadata/core"),
    ("storage-core", "storage-node/core"),
];

/// Runtimes, sockets, files, clocks and randomness, as crates.
const IMPURE: &[&str] = &[
    "tokio",
    "mio",
    "socket2",
    "async-std",
    "smol",
    "quinn",
    "rustls",
    "hyper",
    "rand",
    "rand_core",
    "getrandom",
    "fastrand",
    "fjall",
    "redb",
    "tempfile",
    "rustix",
    "nix",
    "memmap2",
    "io-uring",
    "fuser",
    "crossbeam-channel",
    "rayon",
    "chrono",
    "holdfast-durable",
];

/// The one exception: the raft crate randomizes election timeouts, but our replicas give it a range of one value.
const EXCEPTIONS: &[(&str, &str)] = &[("raft", "rand"), ("raft", "getrandom")];

/// Modules that may contain unsafe code, each with its argument written down.
const UNSAFE_MODULES: &[&str] = &[
    "crates/journal/src/uring",
    "fuse-client/src/memfd",
    "fuse-client/src/device",
    "crates/allocator/src",
    "crates/datadir/src/fscrypt",
];

/// The files below `metadata/core/src/` that `apply` runs, or that check its rows, and that follow old rules.
const WITH_OLD_RULES: &[&str] = &[
    "cluster/apply.rs",
    "cluster/attempts/mod.rs",
    "cluster/attempts/move_rules.rs",
    "cluster/ceilings/mod.rs",
    "cluster/credentials/mod.rs",
    "cluster/deleted/retired.rs",
    "cluster/groups/homes.rs",
    "cluster/groups/pool_changes.rs",
    "cluster/groups/pools.rs",
    "cluster/mod.rs",
    "cluster/moves/mod.rs",
    "cluster/snapshots/branches.rs",
    "cluster/snapshots/browsers.rs",
    "cluster/snapshots/mod.rs",
    "cluster/volumes/mod.rs",
    "invariants.rs",
    "leftovers.rs",
    "ops/",
    "revisions.rs",
    "volumes/absences/register.rs",
    "volumes/absences/uses.rs",
    "volumes/families.rs",
    "volumes/lengths.rs",
    "volumes/mod.rs",
    "volumes/possible_writes.rs",
    "volumes/recount_queue.rs",
    "volumes/replays.rs",
    "volumes/reply_cache.rs",
    "volumes/sessions.rs",
    "volumes/sparing.rs",
    "volumes/takings.rs",
];

/// Fails with all offences, one per line.
fn report(offences: &[String]) {
    assert!(offences.is_empty(), "{} to fix:\n  {}", offences.len(), offences.join("\n  "));
}

/// Every file of the repository that is or would be committed, with its text; files that are not text are left out.
fn files(endings: &[&str]) -> Vec<(String, String)> {
    let root = repository();
    let listed = Command::new("git")
        .args(["-c", "safe.directory=*", "ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(&root)
        .output()
        .expect("git is installed");
    assert!(listed.status.success(), "git ls-files: {}", String::from_utf8_lossy(&listed.stderr));
    let names: BTreeSet<String> = String::from_utf8_lossy(&listed.stdout).lines().map(str::to_string).collect();
    assert!(names.len() > 20, "the repository has files");
    let wanted = |name: &&String| endings.iter().any(|ending| name.ends_with(ending));
    let read = |name: String| std::fs::read_to_string(root.join(&name)).ok().map(|text| (name, text));
    names.iter().filter(wanted).cloned().filter_map(read).collect()
}

fn rust_files() -> Vec<(String, String)> {
    files(&[".rs"])
}

fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()))
        .args(arguments)
        .args(["--locked", "--offline"])
        .current_dir(repository())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "cargo {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The workspace's packages, by short name: `holdfast-metadata-core` is `metadata-core`.
fn packages() -> Vec<(String, serde_json::Value)> {
    let metadata: serde_json::Value =
        serde_json::from_str(&cargo(&["metadata", "--no-deps", "--format-version", "1"])).expect("JSON");
    let list = metadata["packages"].as_array().expect("packages").clone();
    list.into_iter().map(|package| (short(package["name"].as_str().expect("name")), package)).collect()
}

fn short(name: &str) -> String {
    name.strip_prefix("holdfast-").unwrap_or(name).to_string()
}

/// Everything reachable over the arrows from `from`.
fn below(arrows: Arrows, from: &str) -> BTreeSet<&'static str> {
    let mut reached = BTreeSet::new();
    let mut open: Vec<&str> = vec![from];
    while let Some(name) = open.pop() {
        for next in arrows.iter().filter(|(row, _)| *row == name).flat_map(|(_, next)| next.iter()) {
            if reached.insert(*next) {
                open.push(next);
            }
        }
    }
    reached
}

/// The top-level folder that contains `path`, which is absolute.
fn top_folder(path: &str) -> String {
    let root = repository().canonicalize().expect("it exists");
    let inside = Path::new(path).strip_prefix(root).expect("it is in the repository");
    inside.iter().next().expect("a folder").to_string_lossy().into_owned()
}

#[test]
fn dependencies_between_folders_point_one_way() {
    assert!(below(FOLDERS, "crates").is_empty(), "the libraries depend on no other folder");
    let mut offences = Vec::new();
    for (name, package) in packages() {
        let folder = top_folder(package["manifest_path"].as_str().expect("a manifest"));
        if AROUND.contains(&folder.as_str()) {
            continue;
        }
        if !FOLDERS.iter().any(|(row, _)| *row == folder.as_str()) {
            offences.push(format!("{folder}/: give it a row in tests/tidy.rs and in ARCHITECTURE.md"));
        }
        let allowed = below(FOLDERS, &folder);
        assert!(!allowed.contains(folder.as_str()), "the arrows from {folder}/ lead back to it");
        let dependencies = package["dependencies"].as_array().expect("dependencies");
        // Only the workspace's own crates have a path.
        for on in dependencies.iter().filter_map(|dependency| dependency["path"].as_str()).map(top_folder) {
            if on != folder && !allowed.contains(on.as_str()) {
                offences.push(format!("{name} in {folder}/ depends on a crate in {on}/: no arrow leads there"));
            }
        }
    }
    report(&offences);
}

#[test]
fn dependencies_follow_the_arrows() {
    let packages = packages();
    let ours: BTreeSet<String> = packages.iter().map(|(name, _)| name.clone()).collect();
    let mut offences = Vec::new();
    for (name, package) in &packages {
        if AROUND.contains(&name.as_str()) {
            continue;
        }
        if name != BINARY && !ARROWS.iter().any(|(row, _)| row == name) {
            offences.push(format!("{name}: give it a row in tests/tidy.rs and in ARCHITECTURE.md"));
        }
        let allowed = below(ARROWS, name);
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let on = short(dependency["name"].as_str().expect("name"));
            if !ours.contains(&on) || on == *name {
                continue;
            }
            // Tests of a crate may use the simulator's parts and the model checker as well.
            let for_tests = dependency["kind"].as_str() == Some("dev") && (on == "sim" || on == "checker");
            let binary = name == BINARY && !AROUND.contains(&on.as_str());
            // Only in test builds, behind the feature of that name.
            let faults = on == "faults" && dependency["optional"] == true;
            if !allowed.contains(on.as_str()) && !for_tests && !binary && !faults {
                offences.push(format!("{name} depends on {on}: no arrow leads there"));
            }
        }
    }
    report(&offences);
}

#[test]
fn the_released_binary_has_no_injected_bugs_faults_or_fakes() {
    let features = |package| cargo(&["tree", "--package", package, "--edges=normal", "--format={p} {f}"]);
    let released = features("holdfast");
    for of_tests in ["injected-bugs", "holdfast-faults", "memory-disk", "fake-cluster"] {
        assert!(!released.contains(of_tests), "{of_tests} is in {released}");
    }
    assert!(features("holdfast-simulation").contains("injected-bugs"));
}

#[test]
fn pure_crates_have_no_impure_dependencies() {
    let mut offences = Vec::new();
    for (name, _) in PURE {
        let tree = cargo(&[
            "tree",
            "--package",
            &format!("holdfast-{name}"),
            "--edges",
            "normal",
            "--prefix",
            "depth",
            "--no-dedupe",
            "--format",
            " {p}",
        ]);
        offences.extend(impure_in(&tree).into_iter().map(|path| format!("{name} is pure but depends on {path}")));
    }
    report(&offences);
}

/// Paths to impure crates in a tree printed with depths, as "a > b > c".
fn impure_in(tree: &str) -> BTreeSet<String> {
    let mut path: Vec<String> = Vec::new();
    let mut pruned_below: Option<usize> = None;
    let mut found = BTreeSet::new();
    for line in tree.lines() {
        let Some((depth, rest)) = line.split_once(' ') else { continue };
        let depth: usize = depth.parse().expect("a depth");
        let name = rest.split(' ').next().unwrap_or(rest).to_string();
        path.truncate(depth);
        let parent = path.last().cloned().unwrap_or_default();
        path.push(name.clone());
        if pruned_below.is_some_and(|at| depth > at) {
            continue;
        }
        pruned_below = None;
        if EXCEPTIONS.contains(&(parent.as_str(), name.as_str())) {
            pruned_below = Some(depth);
        } else if IMPURE.contains(&name.as_str()) {
            found.insert(path.join(" > "));
        }
    }
    found
}

#[test]
fn impure_crates_are_found_outside_the_exception() {
    let tree = "0 a v1\n1 raft v1\n2 rand v1\n3 getrandom v1\n2 slog v1\n1 b v1\n2 rand v1\n1 raft v1\n";
    assert_eq!(impure_in(tree).into_iter().collect::<Vec<_>>(), ["a > b > rand"]);
}

#[test]
fn pure_crates_ban_clocks_sockets_files_and_threads() {
    let mut offences = Vec::new();
    let read =
        |folder: &str| std::fs::read_to_string(repository().join(folder).join("clippy.toml")).unwrap_or_default();
    let first = read(PURE[0].1);
    for (_, folder) in PURE {
        let text = read(folder);
        for banned in [
            "std::time::Instant::now",
            "std::time::SystemTime::now",
            "std::thread::spawn",
            "std::fs::File",
            "std::net::TcpStream",
            "std::collections::HashMap",
        ] {
            if !text.contains(&format!("\"{banned}\"")) {
                offences.push(format!("{folder}/clippy.toml: ban {banned}"));
            }
        }
        if text != first {
            offences.push(format!("{folder}/clippy.toml: make it the same as {}/clippy.toml", PURE[0].1));
        }
    }
    for (name, text) in rust_files() {
        let pure = PURE.iter().any(|(_, folder)| name.starts_with(&format!("{folder}/src/")));
        if pure && text.contains("allow(clippy::disallowed") {
            offences.push(format!("{name}: a pure crate makes no exception to the banned calls"));
        }
    }
    report(&offences);
}

/// They are a module of a crate that does I/O, so no `clippy.toml` can keep them pure.
#[test]
fn the_rules_for_hosts_use_only_pure_code() {
    let mut rules = rust_files();
    rules.retain(|(name, _)| name.starts_with("admin/host/src/rules/"));
    assert!(!rules.is_empty(), "the rules are found");
    let pure = ["super::", "holdfast_types::", "holdfast_wire::", "std::collections::"];
    let mut offences = Vec::new();
    for (name, text) in rules {
        for path in text.lines().filter_map(|line| line.trim_start().strip_prefix("use ")) {
            if !pure.iter().any(|start| path.starts_with(start)) {
                offences.push(format!("{name}: take what it needs as an argument, and drop `use {path}`"));
            }
        }
    }
    report(&offences);
}

#[test]
fn each_file_has_a_module_header() {
    // A `tests.rs` is described by the module that it belongs to.
    let says = |name: &str, text: &str| text.starts_with("//!") || name.ends_with("/tests.rs");
    let silent = rust_files().into_iter().filter(|(name, text)| !says(name, text));
    report(&silent.map(|(name, _)| format!("{name}:1: begin with `//! ...`")).collect::<Vec<_>>());
}

#[test]
fn the_code_has_no_unfinished_markers() {
    let words = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X:"),
        concat!("to", "do!("),
        concat!("unimple", "mented!("),
    ];
    let mut offences = Vec::new();
    for (name, text) in files(&[".rs", ".py", ".sh", ".toml", "run"]) {
        for (number, line) in text.lines().enumerate() {
            if words.iter().any(|word| line.contains(word)) {
                offences.push(format!("{name}:{}: do it, or file an issue", number + 1));
            }
        }
    }
    report(&offences);
}

#[test]
fn unsafe_code_is_in_the_listed_modules_only() {
    let word = concat!("uns", "afe");
    let mut offences = Vec::new();
    for (name, text) in rust_files() {
        if UNSAFE_MODULES.iter().any(|module| name.starts_with(module)) {
            continue;
        }
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap_or_default();
            let mut parts = code.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '"');
            if parts.any(|part| part == word) {
                offences.push(format!("{name}:{}: {word} code belongs to {}", number + 1, UNSAFE_MODULES.join(", ")));
            }
        }
    }
    report(&offences);
}

#[test]
fn only_apply_knows_the_rules_of_old_feature_levels() {
    let mut offences = Vec::new();
    for (name, text) in rust_files() {
        let Some(file) = name.strip_prefix("metadata/core/src/") else { continue };
        let is_listed = WITH_OLD_RULES.iter().any(|listed| file.starts_with(listed));
        if !is_listed && text.split(|c: char| !c.is_alphanumeric()).any(|word| word == "Revision") {
            offences.push(format!("{name} names a Revision, but only `apply` meets a level below the lowest"));
        }
    }
    report(&offences);
}

#[test]
fn markdown_links_resolve() {
    let mut offences = Vec::new();
    for (name, text) in files(&[".md"]) {
        let folder = repository().join(&name).parent().map(Path::to_path_buf).unwrap_or_default();
        for target in links(&text) {
            let file = target.split('#').next().unwrap_or_default();
            if !file.is_empty() && !folder.join(file).exists() {
                offences.push(format!("{name}: the link to {target} leads nowhere"));
            }
        }
    }
    report(&offences);
}

/// Targets of Markdown links that stay in the repository. Code between fences or backticks has none.
fn links(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut fenced = false;
    for line in text.lines() {
        fenced ^= line.trim_start().starts_with("```");
        if fenced {
            continue;
        }
        let prose: String = line.split('`').step_by(2).collect::<Vec<_>>().join(" ");
        for part in prose.split("](").skip(1) {
            let target = part.split(')').next().unwrap_or_default();
            if !target.contains("://") && !target.starts_with("mailto:") {
                found.push(target.to_string());
            }
        }
    }
    found
}

/// A path in backticks names a Rust file, or begins with a top-level folder. It may leave out its first folders, as
/// `ops/writing/write.rs` does.
#[test]
fn source_paths_in_the_design_pages_exist() {
    let all = files(&[""]);
    let folders: BTreeSet<&str> = all.iter().filter_map(|(name, _)| name.split_once('/')).map(|(top, _)| top).collect();
    let is_path = |span: &str| {
        span.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c))
            && (span.ends_with(".rs") || span.split_once('/').is_some_and(|(top, _)| folders.contains(top)))
    };
    let paths: String = all.iter().flat_map(|(name, _)| ["/", name.as_str(), "/\n"]).collect();
    let mut offences = Vec::new();
    for (name, text) in all.iter().filter(|(name, _)| name == "ARCHITECTURE.md" || name.starts_with("docs/design/")) {
        for span in code_spans(text) {
            if is_path(span) && !paths.contains(&format!("/{}/", span.trim_end_matches('/'))) {
                offences.push(format!("{name}: {span} does not exist"));
            }
        }
    }
    report(&offences);
}

/// The texts that a page has in backticks.
fn code_spans(text: &str) -> Vec<&str> {
    text.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).collect()
}

#[test]
fn the_repository_is_self_contained() {
    let words = [concat!("/wo", "rk/"), concat!("../sha", "red"), concat!("/ro", "ot/")];
    let mut offences = Vec::new();
    for (name, text) in files(&[".rs", ".py", ".sh", ".toml", ".md", "run", ".lock", ".yml", ".yaml"]) {
        for (number, line) in text.lines().enumerate() {
            for word in words {
                if line.contains(word) {
                    offences.push(format!("{name}:{}: {word} is not there elsewhere", number + 1));
                }
            }
        }
    }
    report(&offences);
}

#[test]
fn every_skip_has_a_reason() {
    let text = std::fs::read_to_string(repository().join("tests/skips.toml")).expect("readable");
    let file: toml::Table = text.parse().expect("TOML");
    let mut offences = Vec::new();
    for row in file.get("skip").and_then(toml::Value::as_array).into_iter().flatten() {
        let word = |key: &str| row.get(key).and_then(toml::Value::as_str).unwrap_or_default().trim().to_string();
        if word("name").is_empty() || word("reason").len() < 10 {
            offences.push(format!("tests/skips.toml: name and reason are missing in {row}"));
        }
    }
    report(&offences);
}

/// The tests that a page names in backticks, as `path/to/file.rs::name`.
fn tests_named(text: &str) -> Vec<&str> {
    code_spans(text).into_iter().filter(|span| span.contains(".rs::") || span.contains(".py::")).collect()
}

/// The tests listed under the heading of a promise, such as `### P3`.
fn tests_of_promise(page: &str, number: u32) -> Vec<&str> {
    let section = page.split_once(&format!("\n### P{number}\n")).map_or("", |(_, rest)| rest);
    tests_named(section.split("\n#").next().unwrap_or_default())
}

#[test]
fn each_promise_names_a_test() {
    let page = std::fs::read_to_string(repository().join("docs/design/promises.md")).expect("it exists");
    let untested = (1..=10).filter(|number| tests_of_promise(&page, *number).is_empty());
    report(
        &untested
            .map(|number| format!("docs/design/promises.md: list a test under `### P{number}`"))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn the_first_tier_tests_each_promise_and_plugin_with_real_processes() {
    let read = |path| std::fs::read_to_string(repository().join(path)).expect("it exists");
    let (schedule, promises) = (read(".config/nextest.toml"), read("docs/design/promises.md"));
    // nextest ignores a name that matches nothing, so a renamed test would leave the tier unnoticed.
    let locate = |test: &str| {
        let (module, name) = test.split_once("::").unwrap_or(("main", test));
        let places = ["cluster", "posix", "csi", "docker"].map(|suite| format!("tests/{suite}/{module}.rs::{name}"));
        places.into_iter().find(|place| test_exists(place)).unwrap_or_else(|| panic!("there is no test {test}"))
    };
    let tier: Vec<String> =
        schedule.split("test(=").skip(1).filter_map(|rest| rest.split(')').next()).map(locate).collect();
    for number in 1..=10 {
        let tests = tests_of_promise(&promises, number);
        assert!(tier.iter().any(|test| tests.contains(&test.as_str())), "the first tier has no test of P{number}");
    }
    for plugin in ["tests/csi/", "tests/docker/"] {
        assert!(tier.iter().any(|test| test.starts_with(plugin)), "the first tier has no test in {plugin}");
    }
}

#[test]
fn tests_named_in_the_documentation_exist() {
    let mut offences = Vec::new();
    for (name, text) in files(&[".md"]) {
        let missing = tests_named(&text).into_iter().filter(|test| !test_exists(test));
        offences.extend(missing.map(|test| format!("{name}: {test} does not exist")));
    }
    report(&offences);
}

/// Rows of a table of three columns whose last names tests: the first cell, the tests.
fn rows_with_tests(page: &str) -> Vec<(String, Vec<String>)> {
    let rows = page.lines().filter_map(|line| line.trim().strip_prefix('|')?.strip_suffix('|'));
    let cells = rows.map(|row| row.split(" |").map(str::trim).collect::<Vec<_>>());
    let named = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_string).collect();
    cells
        .filter_map(|cells| match cells.as_slice() {
            [first, _, tests] if !first.starts_with("---") && *tests != "test" => Some(((*first).into(), named(tests))),
            _ => None,
        })
        .collect()
}

#[test]
fn each_posix_difference_names_a_test() {
    let read = |path| std::fs::read_to_string(repository().join(path)).expect("it exists");
    let (page, differences) = (read("docs/design/promises.md"), read("docs/reference/posix.md"));
    let rows = rows_with_tests(&page);
    assert!(rows.len() > 20, "the table is read: {rows:?}");
    let lines = page.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| ---")).count();
    let headers = page.matches("\n| --- ").count();
    assert_eq!(rows.len() + headers, lines, "each row has three cells");
    let first_cells = differences.lines().filter_map(|line| line.strip_prefix("| ")?.split(' ').next());
    let listed: Vec<&str> = first_cells.filter(|cell| !matches!(*cell, "row" | "---")).collect();
    let tested: Vec<&str> = rows.iter().map(|(row, _)| row.as_str()).collect();
    assert_eq!(listed, tested, "docs/design/promises.md has one row for each row of docs/reference/posix.md");
    let mut offences = Vec::new();
    for (difference, tests) in rows {
        if tests.is_empty() {
            offences.push(format!("docs/design/promises.md: name the test that shows this: {difference}"));
        }
    }
    report(&offences);
}

#[test]
fn a_row_without_a_test_is_found() {
    let page =
        "| difference | why | test |\n| --- | --- | --- |\n| a `x|y` | b | `f.rs::t`, `g.py::u` |\n| c | d | |\n";
    let rows = rows_with_tests(page);
    assert_eq!(rows, [("a `x|y`".into(), vec!["f.rs::t".into(), "g.py::u".into()]), ("c".to_string(), Vec::new())]);
    assert!(test_exists("tests/oracle/calls.py::chown") && !test_exists("tests/oracle/calls.py::nothing"));
}

/// Whether `path/to/file.rs::name` is a function marked as a test in that file, or `path/to/file.py::name` a function
/// of it.
fn test_exists(test: &str) -> bool {
    let Some((file, name)) = test.split_once("::") else { return false };
    let path: PathBuf = repository().join(file);
    let text = std::fs::read_to_string(path).unwrap_or_default();
    if file.ends_with(".py") {
        return text.lines().any(|line| line.trim_start().starts_with(&format!("def {name}(")));
    }
    let lines: Vec<&str> = text.lines().collect();
    let wanted = format!("fn {name}(");
    lines.iter().enumerate().any(|(at, line)| {
        let marked = lines[..at]
            .iter()
            .rev()
            .take_while(|line| line.trim_start().starts_with(['#', '/']))
            .any(|line| line.contains("test]") || line.contains("test("));
        line.contains(&wanted) && marked
    })
}

#[test]
fn promises_resolve_to_their_tests() {
    assert!(test_exists("tests/tidy.rs::promises_resolve_to_their_tests"));
    assert!(!test_exists("tests/tidy.rs::test_exists"), "not marked as a test");
    assert!(!test_exists("tests/nowhere.rs::x") && !test_exists("tests/tidy.rs"));
    let page = "# Promises\n### P1\n* `a.rs::b`, not `fsync`\n* `c.py::d`\n### P2\n\n### P10\n* `e.rs::f`\n";
    assert_eq!(tests_of_promise(page, 1), ["a.rs::b", "c.py::d"]);
    assert!(tests_of_promise(page, 2).is_empty() && tests_of_promise(page, 3).is_empty());
}

/// Every test program is run: the suite `unit` takes all that no other suite names.
#[test]
fn every_test_is_run_by_a_suite() {
    let mut idle = Vec::new();
    for (_, description) in packages() {
        for target in description["targets"].as_array().into_iter().flatten() {
            let path = target["src_path"].as_str().unwrap_or("");
            // A target whose manifest disables tests is not built as a test.
            let source = std::fs::read_to_string(path).unwrap_or_default();
            if target["test"] == false && source.contains("#[cfg(test)]") {
                idle.push(format!("{path}: tests that are never built; remove `test = false` from the manifest"));
            }
        }
    }
    report(&idle);
}

//! Modules import each other in one direction, and the cores only route.

use super::imports::Crate;
use super::{report, rust_files};
use std::collections::BTreeMap;

/// Folders whose crates are not part of the product.
const AROUND: &[&str] = &["tests/", "benches/", "xtask/"];

/// Types that only route inputs to the modules that own the state, each with its crate.
const ROUTERS: &[(&str, &str)] = &[
    ("ClientCore", "client/core/"),
    ("MetadataCore", "metadata/core/"),
    ("VolumesContext", "metadata/core/"),
    ("FileSystem", "fuse-client/"),
];

#[test]
fn modules_have_no_import_cycles() {
    let files = rust_files();
    let (mut offences, mut crates) = (Vec::new(), 0);
    for folder in files.iter().filter_map(|(name, _)| name.strip_suffix("src/lib.rs")) {
        if AROUND.iter().any(|around| folder.starts_with(around)) {
            continue;
        }
        crates += 1;
        let src = format!("{folder}src/");
        let texts = files.iter().filter_map(|(name, text)| Some((name.strip_prefix(&src)?, text.as_str())));
        for edges in Crate::read(&texts.collect(), "lib.rs").cycles().into_values() {
            offences.push(format!("{src}: move what these modules share to one below them:\n      {edges}"));
        }
    }
    assert!(crates > 15, "only {crates} crates were found");
    report(&offences);
}

#[test]
fn each_core_is_implemented_in_one_file() {
    let files = rust_files();
    let mut offences = Vec::new();
    for (router, folder) in ROUTERS {
        let extends = |line: &str| {
            let line = line.replace("<V: Volume>", "").replace("<V>", "");
            let target = line.trim().strip_prefix("impl ").and_then(|rest| rest.strip_suffix(" {"));
            let target = target.map(|target| target.trim_end_matches("<'_>"));
            target.is_some_and(|target| !target.contains(' ') && target.rsplit("::").next() == Some(router))
        };
        let found = files.iter().filter(|(name, text)| name.starts_with(folder) && text.lines().any(extends));
        let found: Vec<&str> = found.map(|(name, _)| name.as_str()).collect();
        if found.len() != 1 {
            offences.push(format!("`impl {router}` is in {found:?}: move the logic to the types that own the state"));
        }
    }
    report(&offences);
}

/// The cycles of a crate with modules `a` and `b`, each as its members.
fn cycles(root: &str, files: &[(&str, &str)]) -> Vec<String> {
    let root = format!("mod a; mod b; {root}");
    let files: BTreeMap<&str, &str> = files.iter().copied().chain([("lib.rs", root.as_str())]).collect();
    let members = Crate::read(&files, "lib.rs").cycles().into_keys();
    members.map(|members| members.iter().map(|path| path.join("::")).collect::<Vec<_>>().join(" ")).collect()
}

#[test]
fn a_cycle_is_found_however_its_import_is_written() {
    for back in [
        "use crate::a::A;",
        "use super::{a::{self}, b};",
        "use crate::a::*;",
        "use crate::{Renamed as Again};",
        "fn f() -> char { '\"'; crate::a::f::<u8>() }",
        "#[cfg(test)] mod tests; fn f(_: &'a super::Renamed) {}",
    ] {
        let found = cycles("pub use a::A as Renamed;", &[("a.rs", "use crate::b::B;"), ("b.rs", back)]);
        assert_eq!(found, ["a b"], "{back}");
    }
}

#[test]
fn cycles_through_parents_and_between_folders_are_found() {
    let parent = [("a/mod.rs", "mod x; struct A(x::X);"), ("a/x.rs", "use super::A;")];
    assert_eq!(cycles("", &parent), ["a a::x"]);
    let folders =
        [("a.rs", "mod x; mod y;"), ("a/x.rs", "use crate::b::B;"), ("a/y.rs", ""), ("b.rs", "use crate::a::y::Y;")];
    assert_eq!(cycles("", &folders), ["a b"]);
}

#[test]
fn comments_strings_tests_and_re_exports_are_no_imports() {
    for back in [
        "/// See [`crate::a::A`].\nstruct B;",
        r##"const B: [&str; 2] = ["\" crate::a::A", r#"" crate::a::A"#];"##,
        "#[cfg(test)] mod tests { use crate::a::A; }",
        "pub(in crate::a) struct B;",
        "use crate::B; use other::a::A;",
    ] {
        let found = cycles("pub use a::A; pub use b::B;", &[("a.rs", "use crate::B;"), ("b.rs", back)]);
        assert_eq!(found, [""; 0], "{back}");
    }
}

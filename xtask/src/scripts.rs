//! Lints the repository's scripts: shellcheck for shell, ruff for Python, mypy for Python outside `tests/` and in
//! `TYPED_TESTS`, and actionlint for workflows.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::needs::{self, Tool};
use crate::step::Step;

/// Scripts that are older than the linters, and are not checked. This list only shrinks.
const EXEMPT: [&str; 7] = [
    ".ci/run",
    "benches/failover.py",
    "benches/fsbench.py",
    "deploy/docker/plugin/build.sh",
    "tests/src/janitor.sh",
    "tests/src/power.py",
    "xtask/rustc",
];

/// The folders of tests that mypy checks.
const TYPED_TESTS: [&str; 2] = ["tests/hosts/", "tests/operators/"];

const RUFF: Tool = Tool { name: "ruff", version: "0.17.5" };
const MYPY: Tool = Tool { name: "mypy", version: "2.4.1" };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Language {
    Shell,
    Python,
    Workflow,
}

/// One step for each linter that has files to check.
///
/// # Errors
/// When git cannot list the files.
pub fn steps(target: &Path) -> Result<Vec<Step>> {
    let scripts = scripts()?;
    let of = |wanted| scripts.iter().filter(move |(_, language)| *language == wanted).map(|(name, _)| name.as_str());
    let is_typed = |name: &&str| !name.starts_with("tests/") || TYPED_TESTS.iter().any(|it| name.starts_with(it));
    let typed = of(Language::Python).filter(is_typed);
    let step = |name: &str, install: &dyn Fn() -> Result<std::path::PathBuf>, options: &[&str], files: Vec<&str>| {
        (!files.is_empty()).then(|| match install() {
            Ok(program) => Step::exits(name, &[&[&*program.to_string_lossy()], options, &files].concat()),
            Err(error) => Step::unavailable(name, &format!("{error:#}")),
        })
    };
    let mypy = ["--strict", "--scripts-are-modules", "--cache-dir=/dev/null"];
    let actionlint = || needs::conda_program(target, "actionlint=1.7", "actionlint");
    let steps = [
        step("shellcheck", &needs::shellcheck, &["--external-sources"], of(Language::Shell).collect()),
        step("ruff", &|| needs::python_tool(target, RUFF), &["check", "--no-cache"], of(Language::Python).collect()),
        step("mypy", &|| needs::python_tool(target, MYPY), &mypy, typed.collect()),
        step("actionlint", &actionlint, &[], of(Language::Workflow).collect()),
    ];
    Ok(steps.into_iter().flatten().collect())
}

/// Every script that is or would be committed, except the exempt ones.
fn scripts() -> Result<Vec<(String, Language)>> {
    let listed = Command::new("git")
        .args(["-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        .output()
        .context("cannot run git")?;
    ensure!(listed.status.success(), "git ls-files: {}", String::from_utf8_lossy(&listed.stderr));
    let names = String::from_utf8_lossy(&listed.stdout);
    let script = |name: &str| Some((name.to_owned(), language(name, &std::fs::read_to_string(name).ok()?)?));
    Ok(names.split('\0').filter(|name| !EXEMPT.contains(name)).filter_map(script).collect())
}

/// A script's language, from its folder, its extension or else the interpreter on its first line.
fn language(name: &str, text: &str) -> Option<Language> {
    if name.starts_with(".github/workflows/") {
        return Some(Language::Workflow);
    }
    let extension = Path::new(name).extension().and_then(|extension| extension.to_str());
    let interpreter = text.lines().next().and_then(|line| line.strip_prefix("#!")).unwrap_or_default();
    extension.into_iter().chain(interpreter.split([' ', '/'])).find_map(|word| match word {
        "sh" | "bash" => Some(Language::Shell),
        "py" | "python" | "python3" => Some(Language::Python),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_known_by_its_extension_or_its_first_line() {
        assert_eq!(language("a/b.py", "import os"), Some(Language::Python));
        assert_eq!(language("a/b", "#!/usr/bin/env python3\n"), Some(Language::Python));
        assert_eq!(language("a/b.sh", "true"), Some(Language::Shell));
        assert_eq!(language("postinst", "#!/bin/sh -e\n"), Some(Language::Shell));
        assert_eq!(language(".github/workflows/release.yml", "on: push"), Some(Language::Workflow));
        assert_eq!(language("lib.rs", "#![no_std]\n// sh"), None);
    }
}

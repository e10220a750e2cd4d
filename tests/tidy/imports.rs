//! Finds import cycles between the modules of a crate, from its source text.
//!
//! A module is a file. It depends on the module that defines each item that it names through `crate::`, `super::`,
//! `self::` or a child module. A name is followed through re-exports, and a `pub use` is not itself a dependency.
//! Comments, strings and test code are ignored.

use std::collections::{BTreeMap, BTreeSet};

/// A path, by segments. The crate root is the empty path.
type Path = Vec<String>;
/// For each module, the modules that it depends on, each with one item that it names there.
type Graph = BTreeMap<Path, BTreeMap<Path, String>>;

/// What a file says about other modules.
#[derive(Default)]
struct Module {
    children: Vec<String>,
    /// The names that `use` binds.
    bound: BTreeMap<String, Path>,
    /// The paths that it imports privately or names in its code.
    named: Vec<Path>,
}

/// The modules of a crate.
pub struct Crate(BTreeMap<Path, Module>);

impl Crate {
    /// Reads the modules that `root` declares, directly or not. `files` has each text by its path below `src/`.
    pub fn read(files: &BTreeMap<&str, &str>, root: &str) -> Self {
        let mut modules = BTreeMap::new();
        let mut open = vec![(Path::new(), files[root])];
        while let Some((path, text)) = open.pop() {
            let module = parse(&without_tests(&tokens(text)));
            for child in &module.children {
                let child = [&path[..], std::slice::from_ref(child)].concat();
                let names = [".rs", "/mod.rs"].map(|ending| child.join("/") + ending);
                open.extend(names.iter().find_map(|name| files.get(name.as_str())).map(|text| (child, *text)));
            }
            modules.insert(path, module);
        }
        Self(modules)
    }

    /// The module that defines what `path` names in `from`, or `None` if it belongs to another crate.
    fn resolve(&self, from: &[String], path: &[String], depth: usize) -> Option<Path> {
        let mut at = from.to_vec();
        for (index, segment) in path.iter().enumerate() {
            let child = [&at[..], std::slice::from_ref(segment)].concat();
            match segment.as_str() {
                "crate" => at.clear(),
                "super" => drop(at.pop()),
                "self" => {}
                _ if self.0.contains_key(&child) => at = child,
                _ => {
                    return match self.0[&at].bound.get(segment).filter(|_| depth < 8) {
                        Some(target) => self.resolve(&at, &[target, &path[index + 1..]].concat(), depth + 1),
                        None => (index > 0).then_some(at),
                    };
                }
            }
        }
        Some(at)
    }

    /// The dependencies between files.
    fn graph(&self) -> Graph {
        let edges = |(from, module): (&Path, &Module)| {
            let targets = module.named.iter().filter_map(|path| Some((self.resolve(from, path, 0)?, path.join("::"))));
            (from.clone(), targets.filter(|(to, _)| to != from).collect())
        };
        self.0.iter().map(edges).collect()
    }

    /// Each cycle between files, or between sibling modules with all their descendants: its members, and its edges.
    pub fn cycles(&self) -> BTreeMap<BTreeSet<Path>, String> {
        let files = self.graph();
        let mut siblings = Graph::new();
        for (from, targets) in &files {
            for (to, item) in targets {
                if let Some(fork) = from.iter().zip(to).position(|(ours, theirs)| ours != theirs) {
                    let why = format!("{} names {item}", from.join("::"));
                    siblings.entry(from[..=fork].to_vec()).or_default().insert(to[..=fork].to_vec(), why);
                }
            }
        }
        let mut found = components(&siblings);
        found.extend(components(&files));
        found
    }
}

/// The sets of modules that all reach each other, each with a description of its edges.
fn components(graph: &Graph) -> BTreeMap<BTreeSet<Path>, String> {
    let reach = |from: &Path| {
        let (mut reached, mut open) = (BTreeSet::new(), vec![from]);
        while let Some(at) = open.pop() {
            open.extend(graph.get(at).into_iter().flat_map(BTreeMap::keys).filter(|to| reached.insert(*to)));
        }
        reached.into_iter().cloned().collect::<BTreeSet<Path>>()
    };
    let reached: BTreeMap<&Path, BTreeSet<Path>> = graph.keys().map(|from| (from, reach(from))).collect();
    let name = |path: &Path| if path.is_empty() { "crate".to_string() } else { path.join("::") };
    let mut found = BTreeMap::new();
    for (from, targets) in reached.iter().filter(|(from, targets)| targets.contains(**from)) {
        let returns = |to: &&Path| reached.get(to).is_some_and(|back| back.contains(*from));
        let members: BTreeSet<Path> = targets.iter().filter(returns).cloned().collect();
        let edges = members.iter().flat_map(|from| graph[from].iter().map(move |(to, why)| (from, to, why)));
        let edges = edges.filter(|(_, to, _)| members.contains(*to));
        let edges: Vec<String> =
            edges.map(|(from, to, why)| format!("{} -> {} ({why})", name(from), name(to))).collect();
        found.insert(members, edges.join("\n      "));
    }
    found
}

/// Splits source text into words, `::` and single punctuation marks. Drops comments, strings and characters.
fn tokens(text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let through = |from: usize, end: &str| rest[from..].find(end).map_or(rest.len(), |at| from + at + end.len());
        let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let hashes = rest[word..].bytes().take_while(|byte| *byte == b'#').count();
        let length = if rest.starts_with("//") {
            through(2, "\n")
        } else if rest.starts_with("/*") {
            through(2, "*/")
        } else if matches!(&rest[..word], "r" | "br") && rest[word + hashes..].starts_with('"') {
            through(word + hashes + 1, &format!("\"{}", "#".repeat(hashes)))
        } else if first == '"' || rest.starts_with("'\\") || (first == '\'' && rest.chars().nth(2) == Some('\'')) {
            let mut escaped = false;
            let mut closes = |c: char| {
                let is_literal = std::mem::take(&mut escaped);
                escaped = !is_literal && c == '\\';
                !is_literal && c == first
            };
            rest.char_indices().skip(1).find(|(_, c)| closes(*c)).map_or(rest.len(), |(at, _)| at + 1)
        } else {
            let length = if rest.starts_with("::") { 2 } else { word.max(first.len_utf8()) };
            found.push(&rest[..length]);
            length
        };
        rest = rest[length..].trim_start();
    }
    found
}

/// Drops everything that is marked `#[cfg(test)]`.
fn without_tests<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let (mut kept, mut rest) = (Vec::new(), tokens);
    while let Some((first, after)) = rest.split_first() {
        let Some(item) = rest.strip_prefix(&["#", "[", "cfg", "(", "test", ")", "]"]) else {
            kept.push(*first);
            rest = after;
            continue;
        };
        let mut depth = 0;
        let end = item.iter().position(|token| {
            depth += i32::from(matches!(*token, "{" | "(" | "[")) - i32::from(matches!(*token, "}" | ")" | "]"));
            depth <= 0 && matches!(*token, ";" | "}")
        });
        rest = &item[end.map_or(item.len(), |end| end + 1)..];
    }
    kept
}

fn parse(tokens: &[&str]) -> Module {
    let mut module = Module::default();
    let mut at = 0;
    while at < tokens.len() {
        match tokens[at..] {
            ["mod", name, ";", ..] => module.children.push(name.into()),
            ["use", next, ..] if next != "<" => {
                let is_public = matches!(tokens[..at], [.., "pub"] | [.., "pub", "(", _, ")"]);
                at += 1;
                for (name, path) in tree(tokens, &mut at, Path::new()) {
                    if !is_public {
                        module.named.push(path.clone());
                    }
                    module.bound.insert(name, path);
                }
            }
            ["pub", "(", "in", ..] => at += tokens[at..].iter().position(|token| *token == ")").unwrap_or(0),
            [first, "::", ..] if is_word(first) => {
                module.named.extend(tree(tokens, &mut at, Path::new()).into_iter().map(|(_, path)| path));
                continue;
            }
            // The code uses a name that it also re-exports.
            [name, ..] if module.bound.contains_key(name) && name.starts_with(char::is_uppercase) => {
                module.named.push(vec![name.into()]);
            }
            _ => {}
        }
        at += 1;
    }
    module
}

/// Reads a path or a `use` tree at `at`, and returns each of its paths with the name that it binds.
fn tree(tokens: &[&str], at: &mut usize, mut path: Path) -> Vec<(String, Path)> {
    loop {
        match tokens[*at..] {
            ["{", ..] => {
                let mut paths = Vec::new();
                while tokens[*at] != "}" {
                    *at += 1;
                    if tokens[*at] != "}" {
                        paths.extend(tree(tokens, at, path.clone()));
                    }
                }
                *at += 1;
                return paths;
            }
            ["::", ..] => *at += 1,
            [word, ..] if is_word(word) || word == "*" => {
                *at += 1;
                if word != "self" || path.is_empty() {
                    path.push(word.into());
                }
                if tokens.get(*at) != Some(&"::") {
                    break;
                }
            }
            _ => break,
        }
    }
    if let ["as", name, ..] = tokens[*at..] {
        *at += 2;
        return vec![(name.into(), path)];
    }
    vec![(path.last().cloned().unwrap_or_default(), path)]
}

fn is_word(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

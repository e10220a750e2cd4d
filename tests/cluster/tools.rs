//! Common tools do not wait for the metadata service once for each file, alone or beside an idle mount, except
//! for names that may be locks.
//!
//! The number of batches depends on the machine's speed, so the test bounds the other requests.

use anyhow::Result;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Options, can_mount, metrics, note};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(300);
const FILES_PER_DIRECTORY: usize = 50;

/// Each runs in a directory with a copy of the source's `tree`, and an empty `new`.
const TOOLS: [&str; 20] = [
    "tar -xf $SOURCE/tree.tar -C new",
    "tar --acls --xattrs -xf $SOURCE/marked.tar -C new",
    "tar -xf $SOURCE/tree.tar",
    "cp -a $SOURCE/tree new",
    "cp -a $SOURCE/marked new",
    "cp -al tree new",
    "cp -r $SOURCE/tree .",
    "setfacl -d -m u:5:rw new && cp -r $SOURCE/tree new && chmod -R g-w new",
    "rsync -aAX $SOURCE/marked new",
    "rsync -aI $SOURCE/tree .",
    "dpkg-deb -x $SOURCE/tree.deb new",
    "git init -q --template= && git add tree",
    "python3 -m compileall -q tree",
    "sed -i s/a/b/ tree/*/*",
    "gzip -r tree",
    "chown -R 5:5 tree",
    "touch tree/*/*",
    "setfacl -R -m u:5:r tree",
    "setfattr -n user.a -v b tree/*/* && setfattr -x user.a tree/*/*",
    "rm -r tree",
];

/// These make each file with `O_EXCL` in a directory that an earlier mount has made, and on a shared volume such a name may
/// be a lock. So each file costs this many commits: its create, its write lease, and any rename over the old file.
const EXCLUSIVE: [(&str, usize); 4] = [
    ("tar -xf $SOURCE/tree.tar", 2),
    ("gzip -r tree", 2),
    ("rsync -aI $SOURCE/tree .", 3),
    ("sed -i s/a/b/ tree/*/*", 3),
];

/// These take seconds to start, so they run only under `--long`.
const INSTALLERS: [&str; 2] = [
    "python3 -m pip install -q --no-index --disable-pip-version-check --prefix new $SOURCE/tree-1-py3-none-any.whl",
    "npm install --offline --no-audit --no-fund --no-update-notifier --cache $SOURCE/npm --prefix new $SOURCE/tree.tgz",
];

/// Makes their packages from `tree`.
const PACK: &str = r#"mkdir tree-1.dist-info && touch tree-1.dist-info/RECORD &&
    printf 'Metadata-Version: 2.1\nName: tree\nVersion: 1\n' >tree-1.dist-info/METADATA &&
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\n' >tree-1.dist-info/WHEEL &&
    python3 -m zipfile -c tree-1-py3-none-any.whl tree tree-1.dist-info &&
    echo '{"name": "tree", "version": "1.0.0"}' >package/package.json && tar -czf tree.tgz package"#;

/// Makes the tools' other inputs from `tree`.
const PREPARE: &str = r"cp -a tree marked && setfattr -n user.a -v b marked/*/* && setfacl -R -m u:5:r marked &&
    tar -cf tree.tar tree && tar --acls --xattrs -cf marked.tar marked && mkdir -m 755 package package/DEBIAN &&
    printf 'Package: tree\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: b\n' >package/DEBIAN/control &&
    cp -a tree package && dpkg-deb -b package tree.deb";

/// Prints all that a mount predicts of the files.
const DESCRIBE: &str = r"find . -type f -printf '%p %m %n %U %s %T@ %C@\n' && getfattr -R -d -m - .";

/// The commits that a call waits for.
const COMMITS: [&str; 12] = [
    "create",
    "link",
    "unlink",
    "remove_found_directory",
    "rename",
    "set_attributes",
    "resize",
    "open",
    "set_xattr",
    "remove_xattr",
    "set_acl",
    "acquire",
];
/// The queries, without the listings, most of which are sent ahead. They count only under `--long`: on a busy machine a
/// lease may lapse, and each path then costs several.
const QUERIES: [&str; 4] = ["lookup", "get_attributes", "get_xattr", "list_xattrs"];

/// How many of each the only metadata server has answered.
fn requests(cluster: &Cluster) -> Result<BTreeMap<&'static str, usize>> {
    let page = metrics::get(&metrics::address(cluster.folder(), "metadata-1")?, "/metrics")?;
    let count =
        |kind| metrics::value(&page, &format!("holdfast_metadata_request_seconds_count{{operation=\"{kind}\"}}"));
    COMMITS
        .into_iter()
        .chain(QUERIES.into_iter().filter(|_| long()))
        .map(|kind| Ok((kind, count(kind)? as usize)))
        .collect()
}

fn make_tree(at: &Path, files: usize) -> Result<()> {
    for number in 0..files {
        let directory = at.join(format!("d{}", number / FILES_PER_DIRECTORY));
        std::fs::create_dir_all(&directory)?;
        std::fs::write(directory.join(format!("f{number}.py")), format!("a = {number}\n"))?;
    }
    Ok(())
}

fn check_tools(has_idle_mount: bool) -> Result<()> {
    if !can_mount("tools", &["rsync", "git", "dpkg-deb", "setfacl", "setfattr", "python3", "gzip"]) {
        return Ok(());
    }
    let files = if long() { 1000 } else { FILES_PER_DIRECTORY };
    let mut cluster = Cluster::start(&Options { metadata: 1, groups: Some(4), ..Options::default() })?;
    // The cluster's folder may be in memory, where older kernels keep no extended attributes.
    let source = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let run =
        |at: &Path, line: &str| shell(&format!("SOURCE={} && cd {} && {line}", quote(source.path()), quote(at)), LIMIT);
    make_tree(&source.path().join("tree"), files)?;
    run(source.path(), PREPARE)?;
    let mut tools = TOOLS.to_vec();
    if long() && can_mount("tools::installers", &["pip", "npm"]) {
        run(source.path(), PACK)?;
        tools.extend(INSTALLERS);
    }
    let first = cluster.mount()?;
    for number in 0..tools.len() {
        run(cluster.mounted(first).path(), &format!("mkdir -p {number}/new && tar -xf $SOURCE/tree.tar -C {number}"))?;
    }
    cluster.mounted(first).unmount()?;

    let idle = has_idle_mount.then(|| cluster.mount()).transpose()?;
    let mount = cluster.mount()?;
    let root = cluster.mounted(mount).path().to_path_buf();
    let mut too_many = Vec::new();
    for (number, tool) in tools.into_iter().enumerate() {
        let before = requests(&cluster)?;
        run(&root.join(number.to_string()), tool)?;
        let made = requests(&cluster)?.into_iter().map(|(kind, count)| (kind, count - before[kind]));
        let made: BTreeMap<_, _> = made.filter(|(_, count)| *count > 0).collect();
        let total: usize = made.values().sum();
        note(&format!("{tool}: {total} awaited requests for {files} files: {made:?}"));
        let exclusive = EXCLUSIVE.iter().find(|(line, _)| has_idle_mount && *line == tool);
        let owed = exclusive.map_or(0, |(_, commits)| commits * files);
        too_many.extend((total >= owed + 40 + files / 10).then_some((tool, made)));
    }
    assert!(too_many.is_empty(), "{too_many:#?}");

    let predicted = run(&root, DESCRIBE)?;
    cluster.mounted(mount).unmount()?;
    let other = idle.map_or_else(|| cluster.mount(), Ok)?;
    let committed = run(cluster.mounted(other).path(), DESCRIBE)?;
    assert_eq!(predicted.lines().zip(committed.lines()).find(|(here, there)| here != there), None);
    assert_eq!(predicted.len(), committed.len());
    cluster.mounted(other).unmount()
}

#[test]
fn no_tool_waits_for_each_file_on_a_sole_mount() -> Result<()> {
    check_tools(false)
}

#[test]
fn no_tool_waits_for_each_file_beside_an_idle_mount() -> Result<()> {
    check_tools(true)
}

//! The web console, as an operator sees it in Chromium while a real cluster works, breaks and recovers.

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, ClusterFile, MountOptions};
use holdfast_tests::browser::CHROMIUM;
use holdfast_tests::command::{holdfast, run};
use holdfast_tests::console::{Console, api, post, request, split};
use holdfast_tests::mount::Wanted;
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, Up, can_mount, note, report, until};
use holdfast_wire::metadata::{ClientRecord, Request};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::volume::{Labels, Limits};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);
/// The name of a volume, a file and a host.
const MARKUP: &str = "<img id=injected src=x>&amp;";
const GROUPS: u32 = 16;
const FILE_BYTES: usize = 8 << 20;

/// The bytes that the samples so far add up to, at a JSON pointer into each sample.
fn total(console: &Console, pointer: &str) -> Result<u64> {
    let window = api(&console.url, "traffic?seconds=3600")?;
    let samples = window["samples"].as_array().context("samples")?;
    let bytes = |pair: &[Value]| {
        Some(pair[1].pointer(pointer)?.as_u64()? * (pair[1]["at_ms"].as_u64()? - pair[0]["at_ms"].as_u64()?) / 1000)
    };
    Ok(samples.windows(2).filter_map(bytes).sum())
}

fn write_synced(path: &Path) {
    let mut file = std::fs::File::create(path).expect("created");
    file.write_all(&vec![7; FILE_BYTES]).and_then(|()| file.sync_all()).expect("written");
}

#[test]
fn the_console_follows_a_cluster_that_works_breaks_and_recovers() {
    if !can_mount("console::the_console_follows_a_cluster_that_works_breaks_and_recovers", &[CHROMIUM, "flock"]) {
        return;
    }
    let mut cluster = Cluster::prepare(&Options { groups: Some(GROUPS), ..Options::default() }).expect("created");
    for node in 1..=3 {
        // Makes a rebuild last for several of the page's polls.
        let config = cluster.folder().join(format!("cluster/storage-{node}/config.toml"));
        let mut table: toml::Table = std::fs::read_to_string(&config).expect("readable").parse().expect("TOML");
        table.insert("rebuild".into(), toml::Table::from_iter([("rate".into(), "1 MiB".into())]).into());
        std::fs::write(config, table.to_string()).expect("written");
    }
    let mut console = Console::start(&cluster, &[]).expect("it starts before the cluster");
    cluster.start_all().expect("healthy");
    cluster.admin(&["volume", "create", MARKUP, "--bytes", "64MiB"]).expect("created");
    let mounts = [0, 1].map(|_| {
        let number = cluster.prepare_mount_of(&Wanted { volume: MARKUP, ..Wanted::default() }).expect("prepared");
        cluster.mounted(number).restart().expect("mounted");
        cluster.mounted(number).path().to_owned()
    });

    a_healthy_cluster_shows_its_traffic(&mut console, &mounts[0]);
    names_stay_text_in_every_view(&mut console, &cluster, &mounts);
    the_page_works_with_a_keyboard_and_in_a_narrow_window(&mut console);
    a_lost_node_shows_a_remedy_and_then_its_rebuild(&mut console, &mut cluster, &mounts[0]);
    many_volumes_and_mounts_are_filtered_and_paged(&mut console, &cluster);
    what_is_not_known_is_not_shown_as_current(&mut console, &mut cluster);

    assert_eq!(console.browser.problems(), [""; 0]);
    console.holds("performance.getEntriesByType('resource').every((file) => file.name.startsWith(location.origin))");
    assert!(console.process.terminate(LIMIT).expect("it ends").success());
}

fn a_healthy_cluster_shows_its_traffic(console: &mut Console, mount: &Path) {
    console.open("overview");
    console.shows("#panel-health h2", &["Healthy"]);
    console.shows("#panel-groups", &[&format!("healthy {GROUPS}"), "degraded 0"]);
    console.shows("#panel-traffic", &["from all 6 servers"]);
    write_synced(&mount.join(MARKUP));
    // The total is rebuilt from rates, so it is not exact. Counting replicas would triple it.
    until("the write in the samples", LIMIT, || {
        let total = total(console, "/writes/bytes")? as usize;
        ensure!((FILE_BYTES * 2 / 3..FILE_BYTES * 3 / 2).contains(&total), "{total} bytes");
        Ok(())
    })
    .expect("measured");
    // The third chart is the latency, which has points only where there were requests.
    for kind in ["writes", "metadata"] {
        console.holds(&format!(
            "document.querySelectorAll('path.{kind}').values().every((line) => line.getAttribute('d'))"
        ));
    }
}

fn names_stay_text_in_every_view(console: &mut Console, cluster: &Cluster, mounts: &[std::path::PathBuf; 2]) {
    let lock = |at: usize| {
        let words =
            ["flock", "--no-fork", &mounts[at].join(MARKUP).display().to_string(), "sleep", "600"].map(str::to_owned);
        let mut process = Process::new("flock", words.into(), &cluster.folder().join("flock.log"), cluster.janitor());
        process.start().expect("started");
        process
    };
    let lockers = [lock(0), lock(1)];
    assert_eq!(std::fs::read(mounts[1].join(MARKUP)).expect("read").len(), FILE_BYTES);
    let encoded: String = MARKUP.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let [first, second] = [0, 1].map(|at| mounts[at].display().to_string());
    let gone = format!("{MARKUP}2");
    for verb in ["create", "delete"] {
        cluster.admin(&["volume", verb, &gone]).expect(verb);
    }
    cluster.admin(&["snapshot", "create", MARKUP, MARKUP]).expect("taken");
    let views: [(String, &str, &[&str]); 11] = [
        ("snapshots".into(), "snapshots", &[&format!("{MARKUP}\t{MARKUP}")]),
        (format!("volumes?name={encoded}"), "volume", &[MARKUP, "3 of 3", "healthy"]),
        (format!("volumes?name={encoded}"), "snapshots", &[MARKUP, "8 MiB"]),
        ("volumes".into(), "deleted", &[&gone, "Purged in"]),
        ("volumes".into(), "volumes", &[MARKUP, "8 MiB", "12 % of 64 MiB"]),
        ("mounts".into(), "mounts", &[MARKUP, &first, &second, "shared"]),
        (
            format!("holders?volume={encoded}&path={encoded}"),
            "holders",
            &[MARKUP, "holds", "waits", "flock lock", &second],
        ),
        (format!("holders?volume={encoded}"), "holders", &["Locks in <img", "waits", "flock lock"]),
        (format!("holders?volume=no{encoded}&path=x"), "holders", &["there is no volume \"no<img"]),
        ("events".into(), "events", &[MARKUP, "volume_created", "admin"]),
        ("nodes".into(), "storage", &["disk 1", "free of", "1–3 of 3"]),
    ];
    for (view, panel, texts) in views {
        console.open(&view);
        console.shows(&format!("#panel-{panel}"), texts);
        console.holds("document.getElementById('injected') === null");
    }
    until("the read in the samples", LIMIT, || (total(console, "/reads/bytes")? > 0).then_some(()).context("none"))
        .expect("measured");
    lockers.into_iter().for_each(|mut process| process.kill().expect("killed"));
}

fn the_page_works_with_a_keyboard_and_in_a_narrow_window(console: &mut Console) {
    let window = json!({ "width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": false });
    console.browser.call("Emulation.setDeviceMetricsOverride", window).expect("resized");
    for (view, selector) in [
        ("volumes", "#panel-volumes td"),
        ("mounts", "#panel-mounts td"),
        ("nodes", "#panel-storage td"),
        ("nodes", "#panel-directories td"),
        ("overview", ".map"),
    ] {
        console.open(view);
        console.shows(selector, &[]);
        console.holds("document.getElementById('page').scrollWidth <= innerWidth");
    }
    until("Tab to reach the map", LIMIT, || {
        console.browser.press("Tab")?;
        ensure!(console.browser.evaluate("document.activeElement.matches('.map')")? == true, "not yet");
        Ok(())
    })
    .expect("reached");
    console.press(&["ArrowRight", "ArrowRight"]);
    console.shows("#panel-groups", &["Group 1 is healthy", "Primary: node", "Also in sync: node"]);
    console.holds("document.activeElement.matches('.map')");
    console.browser.call("Emulation.clearDeviceMetricsOverride", json!({})).expect("resized");
}

fn a_lost_node_shows_a_remedy_and_then_its_rebuild(console: &mut Console, cluster: &mut Cluster, mount: &Path) {
    cluster.server("storage-3").expect("there").kill().expect("killed");
    console.shows("#panel-health", &["Degraded", "node_down", "node 3", "holdfast "]);
    console.shows("#panel-groups", &[&format!("degraded {GROUPS}"), "Not in the view: node 3 disk 1"]);
    console.shows("#panel-traffic", &["from only 5 of 6 servers"]);
    console.shows("#panel-events", &["node_down"]);
    console.open("volumes");
    console.shows("#panel-volumes tbody", &[&format!("{MARKUP}\tdegraded\t2 of 3")]);
    console.open("overview");
    write_synced(&mount.join("missed"));
    write_synced(&mount.join("missed-too"));
    cluster.restart("storage-3").expect("restarted");
    console.holds("document.querySelector('.map .rebuilding .cells').getAttribute('d') !== ''");
    console.shows("#panel-groups", &[&format!("healthy {GROUPS}")]);
    console.shows("#panel-health h2", &["Healthy"]);
    assert!(total(console, "/copied").expect("samples") > 0, "the rebuild is not in the throughput");
}

fn many_volumes_and_mounts_are_filtered_and_paged(console: &mut Console, cluster: &Cluster) {
    // More than one page.
    let (count, shown) = if report::long() { (1000, "1,002") } else { (50, "52") };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    let clients = runtime.block_on(open_sessions(&cluster.file(), count));
    let begun = Instant::now();
    console.open("mounts");
    console.shows("#panel-mounts .pager", &[&format!("1–50 of {shown}")]);
    console.open("volumes?page=2");
    console.shows("#panel-volumes .pager", &["51–", &format!("of {shown}")]);
    console.press(&["/", "v", "-", "4", "9", "."]);
    console.shows("#panel-volumes", &["v-49.", &format!("1–1 of 1 ({shown} in all)")]);
    console.holds("document.activeElement.value === 'v-49.'");
    console.open("mounts?sort=Session&order=descending");
    console.shows("#panel-mounts tbody tr", &[&format!("v-{}.", count - 1), &format!("{MARKUP}\\u{{202e}}")]);
    note(&format!("console: four views of {shown} volumes and mounts took {:.1?}", begun.elapsed()));
    drop(clients);
}

/// Creates volumes with one session each.
async fn open_sessions(file: &Path, count: usize) -> Vec<impl Sized + use<>> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).expect("a descriptor for each connection");
    let file = ClusterFile::load(file).expect("readable");
    let cluster = holdfast_client::Cluster::connect(&file).expect("a certificate");
    let mut clients = Vec::new();
    for name in (0..count).map(|number| format!("v-{number}.")) {
        let (limits, open, labels) = (Limits::default(), OpenPolicy::default(), Labels::new());
        let request = Request::CreateVolume { name: name.clone(), limits, open, labels };
        cluster.request(request, LIMIT).await.expect("created");
        let record = ClientRecord { host: format!("{MARKUP}\u{202e}"), ..ClientRecord::default() };
        clients.push(Client::connect(&file, MountOptions::new(name, record)).await.expect("attached"));
    }
    clients
}

fn what_is_not_known_is_not_shown_as_current(console: &mut Console, cluster: &mut Cluster) {
    console.open("overview");
    console.process.suspend().expect("frozen");
    console.shows("#header", &["Unknown", "The console process does not answer"]);
    console.shows("#panel-groups", &["Stale: last known"]);
    console.process.signal(Signal::CONT).expect("resumed");
    console.shows("#state", &["Healthy"]);
    console.holds("document.querySelector('.lost') === null");

    for name in ["metadata-1", "metadata-2"] {
        cluster.server(name).expect("there").kill().expect("killed");
    }
    console.shows("#panel-health", &["Unavailable", "no_quorum"]);
    console.shows("#panel-groups", &["Unknown"]);
    console.shows("#panel-storage", &["Unknown"]);
    console.shows("#panel-traffic", &["from only 4 of 6 servers"]);
    cluster.server("metadata-3").expect("there").kill().expect("killed");
    console.shows("#panel-health h2", &["Unknown"]);
    console.shows(".tiles", &["0 of 3", "stale"]);
}

#[test]
fn up_serves_a_guarded_console_although_the_default_port_is_taken() {
    if !can_mount("console::up_serves_a_guarded_console_although_the_default_port_is_taken", &[]) {
        return;
    }
    // If this fails, something else has taken the port, which serves as well.
    let _taken = TcpListener::bind("127.0.0.1:7410");
    let mut up = Up::start(&["--metadata", "1", "--storage", "1", "--replicas", "1"]).expect("up is ready");
    let url = printed_address(&mut up, 0);
    assert!(url.starts_with("http://127.0.0.1:") && !url.contains(":7410/") && url.ends_with('/'), "{url}");
    let (address, root) = split(&url).expect("an address");

    let page = request(&url, &format!("GET {root}"), "localhost:1").expect("answered");
    assert!(page.starts_with("HTTP/1.1 200") && !page.contains("set-cookie"), "{page}");
    for header in ["content-security-policy: default-src 'none';", "referrer-policy: no-referrer"] {
        assert!(page.contains(header), "{page}");
    }
    until("its volume", LIMIT, || (api(&url, "volumes")?[0]["name"] == "main").then_some(()).context("no"))
        .expect("listed");
    let token = root.trim_matches('/');
    for (line, host, status) in [
        ("GET /".into(), "localhost", 403),
        ("GET /api/volumes".into(), "localhost", 403),
        (format!("GET /{}/api/volumes", "0".repeat(token.len())), "localhost", 403),
        (format!("GET {root}"), "rebound.invalid", 403),
        (format!("GET {root}api/volumes"), "rebound.invalid", 403),
        (format!("POST {root}api/volumes"), "localhost", 405),
        (format!("POST {root}api/actions/create-volume?name=new"), "localhost", 403),
        (format!("GET {root}../Cargo.toml"), "localhost", 404),
    ] {
        let reply = request(&url, &line, host).expect("answered");
        let tells_nothing = !reply.contains("main") && !reply.contains(token);
        assert!(reply.starts_with(&format!("HTTP/1.1 {status}")) && tells_nothing, "{line}: {reply}");
    }
    assert_eq!(up.process().log().matches(token).count(), 1, "the token is only in the printed address");

    // A port that the user names is never replaced.
    let mut second = Command::new(holdfast().expect("checked before"));
    second.args(["admin", "console", "--listen", address, "--cluster"]);
    let said = run(second.arg(up.folder().join("data/cluster.toml")), LIMIT).expect("it exits");
    assert!(!said.success && said.stderr.contains("choose another port with --listen"), "{}", said.stderr);

    assert!(up.process().terminate(LIMIT).expect("it ends").success());
    up.process().add_words(&["--allow-changes"]);
    up.restart().expect("up is ready");
    let next = printed_address(&mut up, 1);
    assert!(!next.contains(token), "the token is not new");
    post(&next, "create-volume?name=new").expect("answered");
    until("the new volume", LIMIT, || (api(&next, "volumes")?[1]["name"] == "new").then_some(()).context("no"))
        .expect("listed");
}

/// The console's address in a run of `up`, counted from 0.
fn printed_address(up: &mut Up, run: usize) -> String {
    let printed = || {
        let log = up.process().log();
        let mut addresses = log.lines().filter_map(|line| line.strip_prefix("console at "));
        addresses.nth(run).map(str::to_owned).context("not printed")
    };
    until("the console's address", LIMIT, printed).expect("printed")
}

//! `cargo xtask failover`: measures what an application sees when a server is killed, frozen or stopped, and returns.
//! Each case runs several times, each in a new cluster with default settings. The result is the median of the longest
//! stalls.

use anyhow::{Context, Result, bail};
use holdfast_tests::facts::{clock_after, facts, in_words};
use holdfast_tests::load::{Fault, fail_over, rolling_restart};
use holdfast_tests::{Cluster, Options};
use serde_json::{Value, json};
use std::time::Instant;

/// Seconds from the start of the writers until the server returns, and until the end.
const TIMES: (u32, u32) = (10, 15);
const WRITERS: [&str; 2] = ["append", "create"];

/// A case: its name, its action, the longest allowed stall, and other systems' results on a similar machine.
struct Case {
    name: &'static str,
    act: Act,
    most_ms: f64,
    others: &'static str,
}

/// The action of a case.
enum Act {
    /// A fault of one server.
    One(fn(&Cluster) -> Result<String>, Fault),
    /// A planned stop of every server in turn.
    All,
}

fn storage(_: &Cluster) -> Result<String> {
    // Any node will do: each is primary of a third of the groups. The appending writer writes to one group, and the
    // other writers to all.
    Ok("storage-2".to_string())
}

fn names_leader(cluster: &Cluster) -> Result<String> {
    cluster.leader_of(1)
}

fn cluster_leader(cluster: &Cluster) -> Result<String> {
    cluster.leader()
}

const fn case(name: &'static str, act: Act, most_ms: f64, others: &'static str) -> Case {
    Case { name, act, most_ms, others }
}

const CASES: [Case; 9] = [
    case("storage-kill", Act::One(storage, Fault::Kill), 500.0, "GlusterFS 0.2 s, CephFS 2.2 s, MooseFS 3.4 s"),
    case("storage-freeze", Act::One(storage, Fault::Freeze), 1000.0, "MooseFS 26 s, GlusterFS 55 s"),
    case("storage-stop", Act::One(storage, Fault::Stop), 300.0, ""),
    case("metadata-kill", Act::One(names_leader, Fault::Kill), 300.0, "MooseFS: until an operator restarts it"),
    case("metadata-freeze", Act::One(names_leader, Fault::Freeze), 3000.0, ""),
    case("metadata-stop", Act::One(names_leader, Fault::Stop), 300.0, ""),
    case("cluster-leader-kill", Act::One(cluster_leader, Fault::Kill), 1500.0, ""),
    case("cluster-leader-freeze", Act::One(cluster_leader, Fault::Freeze), 3000.0, ""),
    case("rolling", Act::All, 300.0, ""),
];

/// The command-line options.
struct Wanted {
    runs: usize,
    only: Vec<String>,
    json: Option<String>,
    page: Option<String>,
}

fn main() -> Result<()> {
    let wanted = wanted()?;
    let is_wanted = |case: &&Case| wanted.only.is_empty() || wanted.only.iter().any(|word| case.name.contains(word));
    let chosen: Vec<&Case> = CASES.iter().filter(is_wanted).collect();
    if wanted.runs == 0 || chosen.is_empty() {
        bail!("nothing to run; the cases are {}", CASES.map(|case| case.name).join(", "));
    }
    let (facts, begun, total) = (facts(), Instant::now(), chosen.len() * wanted.runs);
    let (mut kept, mut rows, mut failures) = (serde_json::Map::new(), String::new(), Vec::new());
    let mut done = 0;
    for case in chosen {
        let mut results = Vec::new();
        for _ in 0..wanted.runs {
            match one(case) {
                Ok(result) => results.push(result),
                Err(error) => {
                    eprintln!("{}: {error:#}", case.name);
                    failures.push(case.name);
                }
            }
            done += 1;
            let left = begun.elapsed() / done * (total as u32 - done);
            eprintln!("{done} of {total} runs; the last one ends about {} UTC", clock_after(left));
        }
        let summary = summary(&results, wanted.runs);
        rows += &row(case, &summary);
        kept.insert(case.name.to_string(), summary);
    }
    let page = format!(
        "# Baseline: longest stalls when servers fail\n\n\
         `cargo xtask failover --runs {}`: three metadata servers, three storage nodes and the writers on one machine. {}\n\
         Median of the longest stalls of all runs, and from the least to the greatest.\n\n\
         | case | append | create | at most | runs with errors | others on a machine of this kind |\n\
         | --- | --- | --- | --- | --- | --- |\n{rows}",
        wanted.runs,
        in_words(&facts)
    );
    println!("\n{page}");
    if let Some(file) = wanted.page {
        std::fs::write(file, page)?;
    }
    if let Some(file) = wanted.json {
        let all = json!({ "facts": facts, "runs": wanted.runs, "cases": kept });
        std::fs::write(file, serde_json::to_string_pretty(&all)? + "\n")?;
    }
    if !failures.is_empty() {
        bail!("{} of {total} runs saw errors: {}", failures.len(), failures.join(", "));
    }
    Ok(())
}

fn wanted() -> Result<Wanted> {
    let mut wanted = Wanted { runs: 5, only: Vec::new(), json: None, page: None };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut next = || words.next().with_context(|| format!("{word} needs a value"));
        match word.as_str() {
            "--runs" => wanted.runs = next()?.parse().context("--runs needs a number")?,
            "--only" => wanted.only.push(next()?),
            "--json" => wanted.json = Some(next()?),
            "--page" => wanted.page = Some(next()?),
            other => bail!("failover [--runs N] [--only WORD] [--json FILE] [--page FILE]; not {other:?}"),
        }
    }
    Ok(wanted)
}

/// One run in a new cluster. Any anomaly that a writer saw is an error.
fn one(case: &Case) -> Result<Value> {
    let mut cluster = Cluster::start(&Options::default())?;
    match case.act {
        Act::One(choose, fault) => {
            let victim = choose(&cluster)?;
            fail_over(case.name, &mut cluster, (&victim, fault), TIMES, |_| Ok(()))
        }
        Act::All => rolling_restart(case.name, &mut cluster),
    }
}

/// For each writer: the longest stall of each run, their median, and the longest stall before the fault. For a rolling
/// restart, also the server that was restarting.
fn summary(results: &[Value], runs: usize) -> Value {
    let of = |writer: &str, key: &str| -> Vec<f64> {
        results.iter().filter_map(|result| result["writers"][writer][key].as_f64()).collect()
    };
    let mut summary = json!({ "runs_with_errors": runs - results.len() });
    for writer in WRITERS {
        let stalls = of(writer, "longest_stall_ms");
        let during: Vec<&str> =
            results.iter().filter_map(|result| result["writers"][writer]["during"].as_str()).collect();
        summary[writer] = json!({
            "median_ms": median(&stalls),
            "stalls_ms": stalls,
            "worst_before_fault_ms": median(&of(writer, "worst_before_fault_ms")),
            "rate_before_per_s": median(&of(writer, "rate_before_per_s")),
        });
        if !during.is_empty() {
            summary[writer]["during"] = during.into();
        }
    }
    summary
}

/// A summary as a human-readable row.
fn row(case: &Case, summary: &Value) -> String {
    let stalls = WRITERS.map(|writer| {
        let all = summary[writer]["stalls_ms"].as_array().into_iter().flatten().filter_map(Value::as_f64);
        let (least, greatest) =
            all.fold((f64::INFINITY, 0.0), |(a, b): (f64, f64), stall| (a.min(stall), b.max(stall)));
        match summary[writer]["median_ms"].as_f64() {
            None => "–".to_string(),
            Some(median) => {
                let above = if median > case.most_ms { " **too long**" } else { "" };
                format!("{median:.0} ms ({least:.0} to {greatest:.0}){above}")
            }
        }
    });
    let others = if case.others.is_empty() { "–" } else { case.others };
    let [append, create] = stalls;
    let (name, most, errors) = (case.name, case.most_ms, &summary["runs_with_errors"]);
    format!("| {name} | {append} | {create} | {most:.0} ms | {errors} | {others} |\n")
}

fn median(of: &[f64]) -> f64 {
    let mut sorted = of.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

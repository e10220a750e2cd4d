//! `cargo xtask scale`: prints what mounts, idleness and failovers cost in clusters of several sizes.

use holdfast_simulation::scale::{self, PERIOD, Size};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

const USAGE: &str = "usage: cargo xtask scale [NODES[:MOUNTS] ...]    4 to 2000 nodes; by default 100 and 1000, with \
                     ten mounts for each node, up to 10000";

fn main() -> ExitCode {
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    if words.is_empty() {
        words = vec!["100".into(), "1000".into()];
    }
    let Some(sizes) = words.iter().map(|word| parse(word)).collect::<Option<Vec<Size>>>() else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    for size in sizes {
        let phases = scale::run(size, clock);
        let seconds = PERIOD.as_secs();
        println!("{} nodes, {} groups, {} mounts; a period is {seconds} s\n", size.nodes, phases.groups, size.mounts);
        println!("{phases}");
    }
    ExitCode::SUCCESS
}

fn parse(word: &str) -> Option<Size> {
    let mut numbers = word.splitn(2, ':').map(str::parse::<usize>);
    let nodes = numbers.next()?.ok().filter(|nodes| (4..=2000).contains(nodes))?;
    let mounts = numbers.next().unwrap_or(Ok((10 * nodes).min(10_000))).ok()?;
    (1..=10_000).contains(&mounts).then_some(Size { nodes, mounts })
}

fn clock() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

//! `cargo xtask chaos`: see `holdfast_tests::chaos`.

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::chaos::Chaos;
use holdfast_tests::chaos::soak::Soak;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn main() -> Result<()> {
    let (mut minutes, mut seed, mut is_soak) = (None, None, false);
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut number = || -> Result<u64> {
            words.next().and_then(|text| text.parse().ok()).with_context(|| format!("{word} needs a number"))
        };
        match word.as_str() {
            "--minutes" => minutes = Some(number()?),
            "--seed" => seed = Some(number()?),
            "--soak" => is_soak = true,
            other => bail!("chaos [--soak] [--minutes M] [--seed S]; not {other:?}"),
        }
    }
    let drawn = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_secs());
    let (seed, minutes) = (seed.unwrap_or_else(drawn), minutes.unwrap_or(if is_soak { 45 } else { 10 }));
    let time = Duration::from_secs(minutes * 60);
    println!("seed {seed}, {minutes} minutes of faults, then a minute or two of looking at everything");
    if is_soak {
        let report = Soak { seed, time }.run()?;
        println!("{report}");
        ensure!(report.meets_goals(), "the soak has missed a goal");
    } else {
        println!("{}", Chaos { seed, time, pause: Duration::ZERO }.run()?);
    }
    Ok(())
}

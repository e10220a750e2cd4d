//! Lays out a mount's report as lines of text. Every name in it is escaped.

use holdfast_fuse_client::activity::{DiskCacheReport, FileReport, OperationReport, Report};
use holdfast_types::{escape, readable};
use std::path::Path;

/// The columns of a file's line before its path.
const FILE_COLUMNS: usize = 38;

fn percent(part: u64, whole: u64) -> String {
    (part * 100).checked_div(whole).map_or("-".into(), |percent| format!("{percent}%"))
}

fn latency(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} us"),
        1_000..1_000_000 => format!("{:.1} ms", micros as f64 / 1e3),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}

/// Keeps the end of a text that is longer than `width`.
fn tail(text: &str, width: usize) -> String {
    match text.chars().count().saturating_sub(width) {
        0 => text.into(),
        excess => "...".chars().chain(text.chars().skip(excess + 3)).collect(),
    }
}

/// The lines of a report. To fit a `screen` of so many rows and columns, it omits the rarest operations and files.
pub fn lines(report: &Report, point: &Path, screen: Option<(usize, usize)>) -> Vec<String> {
    let (rows, columns) = screen.unwrap_or((usize::MAX, usize::MAX));
    let per_second = |count: u64| count as f64 / report.seconds.max(0.001);
    let rate = |count: u64| format!("{:.*}", usize::from(per_second(count) < 10.0), per_second(count));
    let bytes = |count: u64| readable::bytes(per_second(count) as u64);
    let mut lines = vec![
        format!("volume {} on {}", escape::name(&report.volume), escape::name(&point.to_string_lossy())),
        format!(
            "{} requests/s, {} cache hits, {} in flight; read {}/s, write {}/s",
            rate(report.requests),
            percent(report.cache_hits, report.requests),
            report.calls_waiting,
            bytes(report.read_bytes),
            bytes(report.written_bytes),
        ),
    ];
    if let Some(DiskCacheReport { counts, status }) = &report.disk_cache {
        lines.push(format!(
            "disk cache: {} hits, {}/s from it, {}/s from the cluster; {} of {} used",
            percent(counts.hits, counts.hits + counts.misses),
            bytes(counts.hit_bytes),
            bytes(counts.miss_bytes),
            readable::bytes(status.used_bytes),
            readable::bytes(status.size_bytes),
        ));
        lines.extend(status.problem.iter().map(|problem| format!("DISK CACHE: {}", escape::line(problem))));
    }
    lines.extend(
        report.waiting_for.iter().map(|wait| format!("WAITING {} s for {}", wait.seconds, escape::line(&wait.what))),
    );
    let operation_row = |[name, rate, bytes, mean, max, hits, errors]: [&str; 7]| {
        format!("{name:<18} {rate:>10} {bytes:>11} {mean:>9} {max:>9} {hits:>6} {errors:>7}")
    };
    let operation = |of: &OperationReport| {
        let bytes = if of.bytes == 0 { "-".into() } else { bytes(of.bytes) };
        let hits = percent(of.cache_hits, of.requests);
        let name = escape::name(&of.operation);
        let errors = of.errors.to_string();
        operation_row([&name, &rate(of.requests), &bytes, &latency(of.mean_us), &latency(of.max_us), &hits, &errors])
    };
    let file_row = |[rate, read, written, path]: [&str; 4]| format!("{rate:>10} {read:>12} {written:>12}  {path}");
    let file = |of: &FileReport| {
        let path = of.path.as_deref().map_or_else(|| format!("(inode {})", of.inode), |path| escape::name(path).into());
        let path = tail(&path, columns.saturating_sub(FILE_COLUMNS).max(12));
        file_row([&rate(of.requests), &bytes(of.read_bytes), &bytes(of.written_bytes), &path])
    };
    let files = report.files.as_deref().unwrap_or_default();
    // Each table also takes an empty line and a header.
    let room = rows.saturating_sub(lines.iter().map(|line| line.chars().count().div_ceil(columns)).sum::<usize>() + 4);
    let operations = report.operations.len().min(room - files.len().min(room / 2));
    lines.extend([
        String::new(),
        operation_row(["OPERATION", "REQUESTS/S", "BYTES/S", "MEAN", "MAX", "HITS", "ERRORS"]),
    ]);
    lines.extend(report.operations.iter().take(operations).map(operation));
    lines.push(String::new());
    lines.push(match report.files {
        Some(_) => file_row(["REQUESTS/S", "READ/S", "WRITE/S", "FILE"]),
        None => "Files are shown only to root and to the mount's owner, where its process runs.".into(),
    });
    lines.extend(files.iter().take(room - operations).map(file));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_fits_the_screen_and_its_names_stay_text() {
        let path = Some(format!("/{}/a\n\x1b[2Jb", "d".repeat(200)));
        let operation = OperationReport { operation: "read".into(), requests: 4, cache_hits: 3, ..Default::default() };
        let report = Report {
            volume: "v\x1b".into(),
            seconds: 2.0,
            operations: vec![operation; 20],
            files: Some(vec![FileReport { path, ..FileReport::default() }; 20]),
            ..Report::default()
        };
        let fitted = lines(&report, Path::new("/m\r"), Some((23, 80)));
        assert_eq!(fitted.len(), 23);
        assert!(fitted.iter().all(|line| line.len() <= 80 && !line.contains(char::is_control)), "{fitted:#?}");
        assert!(fitted[22].ends_with(r"ddd/a\n\u{1b}[2Jb"), "{}", fitted[22]);
        assert_eq!(
            fitted[4].split_whitespace().collect::<Vec<_>>(),
            ["read", "2.0", "-", "0", "us", "0", "us", "75%", "0"]
        );
        assert_eq!(lines(&report, Path::new("/m"), None).len(), 46);
        assert_eq!(lines(&report, Path::new("/m"), Some((1, 1))).len(), 6);
    }
}

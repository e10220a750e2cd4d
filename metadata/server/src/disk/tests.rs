//! Tests first starts, restarts, and the directories that must be refused.

use super::*;
use crate::config::{FirstStart, Server};
use holdfast_metadata_core::{HardState, LogEntry, LogPosition, LogRecord};
use holdfast_types::{LogIndex, Term};

pub(crate) fn config(data: &Path) -> Config {
    let server = |id| Server { id, address: format!("127.0.0.1:{}", 4000 + id) };
    Config {
        cluster: "ff".into(),
        id: 2,
        address: "127.0.0.1:4002".into(),
        data: data.to_path_buf(),
        authority: "ca.pem".into(),
        certificate: "cert.pem".into(),
        key: "key.pem".into(),
        replicas: 3,
        groups: 8,
        storage_expected: 3,
        resume_after: None,
        out_after: holdfast_config::Span(std::time::Duration::from_secs(600)),
        cache: holdfast_config::Size(1 << 20),
        backup_memory: None,
        telemetry_address: "off".into(),
        slow_operation: holdfast_config::Span(std::time::Duration::from_secs(1)),
        test_skip_sync: false,
        launched: None,
        encryption: None,
        shard: None,
        listen_address: None,
        first_start: None,
        servers: (1..=3).map(server).collect(),
    }
}

fn used(config: &Config) -> Birth {
    let (birth, [mut cluster, _volumes]) = open(config).expect("opens");
    let at = LogPosition { index: LogIndex(1), term: Term(3) };
    let entries = vec![LogEntry { at, kind: 0, data: bytes::Bytes::from_static(b"x") }];
    let hard_state = HardState { term: Term(3), vote: ServerId(2), commit: LogIndex(0) };
    cluster.log.append(&[LogRecord::HardState(hard_state), LogRecord::Entries(entries)]).expect("appends");
    cluster.log.sync().expect("synced");
    birth
}

#[test]
fn first_start_happens_only_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = config(&folder.path().join("data"));
    assert!(matches!(open(&config), Err(DiskError::Lost { id: 2, .. })), "a first start is not allowed");
    prepare(&config.data, Start::Form).expect("prepared");
    let birth = used(&config);
    assert_eq!(birth.founders, [1, 2, 3].map(ServerId));
    assert!(!config.data.join(START).exists());
    let (again, [cluster, _volumes]) = open(&config).expect("opens");
    assert_eq!((again, cluster.recovered.hard_state.vote), (birth, ServerId(2)));
}

#[test]
fn configured_first_start_expires() {
    let folder = tempfile::tempdir().expect("a folder");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs();
    let allowed = |until| Config {
        first_start: Some(FirstStart { how: Start::Form, until }),
        ..config(&folder.path().join("data"))
    };
    assert!(matches!(open(&allowed(now)), Err(DiskError::Lost { id: 2, .. })), "too late");
    let birth = used(&allowed(now + 3600));
    assert_eq!(birth.founders.len(), 3);
    let (again, _) = open(&allowed(now + 3600)).expect("opens");
    assert_eq!(again, birth, "it is not born twice");
}

#[test]
fn wiped_directory_is_not_treated_as_new() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = config(&folder.path().join("data"));
    prepare(&config.data, Start::Form).expect("prepared");
    used(&config);
    std::fs::remove_dir_all(&config.data).expect("wiped");
    let Err(refused) = open(&config).map(drop) else { panic!("it votes again") };
    assert!(refused.to_string().contains("admin metadata replace 2"), "{refused}");
}

#[test]
fn lost_or_exchanged_log_is_detected() {
    for shard in [0, 1] {
        let folder = tempfile::tempdir().expect("a folder");
        let config = config(&folder.path().join("data"));
        prepare(&config.data, Start::Form).expect("prepared");
        used(&config);
        let log = config.data.join(format!("shard-{shard}")).join("log");
        std::fs::remove_dir_all(&log).expect("lost");
        let refused = open(&config).map(drop);
        assert!(matches!(&refused, Err(DiskError::LogLost { shard: s, .. }) if s.0 == shard), "{refused:?}");
        // A second attempt is refused too.
        assert!(matches!(open(&config).map(drop), Err(DiskError::LogLost { .. })));
    }
}

#[test]
fn interrupted_first_start_is_redone_unless_the_log_was_used() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = config(&folder.path().join("data"));
    prepare(&config.data, Start::Join).expect("prepared");
    let first = open(&config).expect("opens").0;
    assert!(first.founders.is_empty(), "a joining server knows no founders");
    std::fs::remove_file(config.data.join("IDENTITY")).expect("as if it was never written");
    prepare(&config.data, Start::Join).expect("prepared");
    let second = used(&config);
    assert_ne!(first.incarnation, second.incarnation);
    std::fs::remove_file(config.data.join("IDENTITY")).expect("lost");
    prepare(&config.data, Start::Join).expect("the marker is written by hand");
    assert!(matches!(open(&config).map(drop), Err(DiskError::Halfway { .. })));
}

#[test]
fn unsupported_format_error_names_both_versions() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = config(&folder.path().join("data"));
    prepare(&config.data, Start::Form).expect("prepared");
    used(&config);
    let identity = config.data.join("IDENTITY");
    let found = std::fs::read_to_string(&identity).expect("read");
    for (other, wanted) in [(OLDEST - 1, "before the first release"), (NEWEST + 1, "newer release")] {
        let text = found.replacen(&format!("format {OLDEST} "), &format!("format {other} "), 1);
        std::fs::write(&identity, text).expect("written");
        let Err(refused) = open(&config).map(drop) else { panic!("format {other} is taken for {OLDEST}") };
        let said = refused.to_string();
        assert!(said.contains(wanted) && said.contains(&format!("format {other}")), "{said}");
    }
    std::fs::write(&identity, found).expect("written");
    open(&config).map(drop).expect("opens");
}

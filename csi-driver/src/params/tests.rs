use super::*;
use crate::proto::volume_capability::{AccessMode, BlockVolume, MountVolume};
use holdfast_volume::{OpenPolicy, OpenRule};
use tonic::Code;

fn mount(mode: Mode) -> VolumeCapability {
    VolumeCapability {
        access_mode: Some(AccessMode { mode: mode.into() }),
        access_type: Some(AccessType::Mount(MountVolume::default())),
    }
}

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[test]
fn a_capability_is_a_mount_in_a_known_mode() {
    let mut all = vec![mount(Mode::SingleNodeWriter), mount(Mode::MultiNodeMultiWriter)];
    assert_eq!(capabilities(&all).expect("read"), Ok(()));
    let block = VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume::default())),
        ..mount(Mode::SingleNodeWriter)
    };
    all.push(block.clone());
    assert!(capabilities(&all).expect("read").is_err());
    assert_eq!(code(wanted(Some(&block))), Code::InvalidArgument);
    let unknown = VolumeCapability { access_mode: Some(AccessMode { mode: 99 }), ..mount(Mode::Unknown) };
    assert!(capability(&unknown).expect("read").is_err());
    for bad in [
        mount(Mode::Unknown),
        VolumeCapability { access_mode: None, ..mount(Mode::SingleNodeWriter) },
        VolumeCapability { access_type: None, ..mount(Mode::SingleNodeWriter) },
    ] {
        // A malformed capability takes precedence over an unsupported one, in any position.
        assert_eq!(code(capabilities(&[block.clone(), bad.clone()])), Code::InvalidArgument, "{bad:?}");
        assert_eq!(code(wanted(Some(&bad))), Code::InvalidArgument);
    }
    assert_eq!((code(capabilities(&[])), code(wanted(None))), (Code::InvalidArgument, Code::InvalidArgument));
    let mut grouped = mount(Mode::SingleNodeWriter);
    for (text, expected) in [("", Some(None)), ("1000", Some(Some(1000))), ("staff", None), ("-1", None)] {
        let volume = MountVolume { volume_mount_group: text.into(), ..MountVolume::default() };
        grouped.access_type = Some(AccessType::Mount(volume));
        assert_eq!(wanted(Some(&grouped)).ok().map(|wanted| wanted.group), expected, "{text}");
    }
}

#[test]
fn misspelt_parameters_fail_and_orchestrator_parameters_pass() {
    let of = |key: &str, value: &str| parameters(&[(key.to_owned(), value.to_owned())].into());
    assert_eq!(of("inodes", "7").expect("read").inodes, Some(Some(7)));
    assert_eq!(of("inodes", "none").expect("read").inodes, Some(None));
    assert_eq!(of("csi.storage.k8s.io/pvc/name", "x").expect("read"), Parameters::default());
    assert_eq!(of("replicas", "1").expect("read").placement.replicas, Some(1));
    assert_eq!(of("pool", "hdd").expect("read").placement.named_pool(), Some("hdd"));
    assert_eq!(code(mutable_parameters(&[("pool".to_owned(), "hdd".to_owned())].into())), Code::InvalidArgument);
    assert_eq!(code(mutable_parameters(&[("replicas".to_owned(), "1".to_owned())].into())), Code::InvalidArgument);
    assert!(of("retention", "none").expect("read").is_unretained);
    assert!(!of("retention", "default").expect("read").is_unretained);
    assert_eq!(code(of("retention", "7")), Code::InvalidArgument);
    assert_eq!(code(mutable_parameters(&[("retention".to_owned(), "none".to_owned())].into())), Code::InvalidArgument);
    let read = of("open", "single-writer").expect("read");
    assert_eq!((read.open, read.open_wait), (Some(OpenRule::SingleWriter), None));
    let before = OpenPolicy { rule: OpenRule::Exclusive, wait: 7 };
    assert_eq!(read.opened(before), OpenPolicy { rule: OpenRule::SingleWriter, wait: 7 });
    assert_eq!(of("openWait", "0.5m").expect("read").opened(before), OpenPolicy { wait: 30, ..before });
    for (key, value) in [
        ("open", "exclusiv"),
        ("openWait", "3601"),
        ("openWait", "-1"),
        ("openWait", "1500ms"),
        ("rootUid", "postgres"),
        ("rootGid", "4294967295"),
        ("rootMode", "0790"),
        ("rootMode", "17777"),
        ("snapshotSchedule", "daily"),
        ("writeRate", "10"),
        ("burst", "soon"),
        ("backupSchedule", "daily=0"),
        ("replicas", "0"),
        ("replicas", "8"),
        ("replicas", "two"),
        ("pool", "Fast disks"),
        ("inodes", "0"),
        ("inodes", "many"),
        ("inode", "7"),
        ("", ""),
    ] {
        assert_eq!(code(of(key, value)), Code::InvalidArgument, "{key}={value}");
    }
}

#[test]
fn a_schedule_keeps_the_parts_that_are_not_given() {
    let before = Schedule::parse(Some("hourly=2"), Some("daily=7"), Some("far")).expect("read");
    let after = |key: &str, value: &str| {
        parameters(&[(key.to_owned(), value.to_owned())].into()).expect("read").scheduled(&before)
    };
    assert_eq!(after("inodes", "7"), Ok(before.clone()));
    assert_eq!(after("backupTarget", "near"), Schedule::parse(Some("hourly=2"), Some("daily=7"), Some("near")));
    assert_eq!(after("backupSchedule", "weekly=1"), Schedule::parse(Some("hourly=2"), Some("weekly=1"), Some("far")));
    assert_eq!(after("backupSchedule", "none"), Schedule::parse(Some("hourly=2"), None, None));
}

#[test]
fn names_are_short_but_may_have_odd_characters() {
    for good in ["a", "pvc-1", "a/b", "\u{e4}\u{4e2d}", "a\tb", &"x".repeat(128)] {
        assert_eq!(code(name(good)), Code::Ok, "{good}");
    }
    for bad in ["", "a\0b", "\u{7f}", "\u{85}", &"x".repeat(129), &"\u{e4}".repeat(65)] {
        assert_eq!(code(name(bad)), Code::InvalidArgument, "{bad:?}");
    }
    assert_eq!(
        (code(path("p", "a/b")), code(path("p", "/a")), code(path("p", ""))),
        (Code::InvalidArgument, Code::Ok, Code::InvalidArgument)
    );
}

#[test]
fn an_ephemeral_volume_states_its_size() {
    let of = |size: Option<&str>| {
        let mut context: HashMap<String, String> = [(EPHEMERAL.to_owned(), "true".to_owned())].into();
        context.extend(size.map(|size| ("size".to_owned(), size.to_owned())));
        ephemeral(&context)
    };
    assert_eq!(ephemeral(&HashMap::new()).expect("read"), None);
    assert_eq!(of(None).expect("read"), Some(Inline::default()));
    assert_eq!(of(Some("1Gi")).expect("read").map(|inline| inline.capacity.required), Some(1 << 30));
    assert_eq!(of(Some("64 MiB")).expect("read").map(|inline| inline.capacity.required), Some(64 << 20));
    assert_eq!(code(of(Some("lots"))), Code::InvalidArgument);
}

#[test]
fn an_ephemeral_volume_uses_its_pod_as_the_instance() {
    let of = |uid: &str| {
        let context = [(EPHEMERAL, "true"), (POD, uid)].map(|(key, value)| (key.to_owned(), value.to_owned()));
        ephemeral(&context.into()).expect("read").expect("one").instance
    };
    assert_eq!(of("3f0a-1"), Some("pod/3f0a-1".into()));
    for odd in ["", "a,ro", "a b", &"x".repeat(65)] {
        assert_eq!(of(odd), None, "{odd}: it would say something else to the mount");
    }
}

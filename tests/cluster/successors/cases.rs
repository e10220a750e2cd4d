//! What two hosts do around the pause of the first, and what must become of it. Each line is evaluated by
//! [`crate::resume::SHELL`].

/// The two hosts.
pub(super) const PAUSED: usize = 0;
pub(super) const OTHER: usize = 1;

type Line = (usize, &'static str);

/// When the other host acts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cue {
    /// As soon as the pause has begun. Only its own calls can cause a fence.
    AtOnce,
    /// After 10 s, in which nobody has waited for the paused host.
    Late,
    /// Once its read of an unrelated file has caused a fence.
    AfterFence,
    /// It begins that read, but then shares the outage, and returns first.
    AfterOwnOutage,
}

pub(super) enum Fate {
    /// The woken host evaluates a line, and gets this result.
    Back(&'static str, &'static str),
    /// The woken host `tries` a line, and gets `EIO`. The other host then evaluates a line, and `finds` this result.
    Out { tries: &'static str, finds: (&'static str, &'static str) },
}

pub(super) struct Case {
    pub(super) volume: &'static str,
    /// Whether the paused host mounts with `strict_fence`.
    pub(super) is_strict: bool,
    pub(super) before: &'static [&'static [Line]],
    /// Whether the paused host's worker is replaced after those lines.
    pub(super) is_upgraded: bool,
    pub(super) cue: Cue,
    /// What the other host does.
    pub(super) meanwhile: &'static str,
    pub(super) fate: Fate,
}

const PLAIN: Case = Case {
    volume: "",
    is_strict: false,
    before: &[],
    is_upgraded: false,
    cue: Cue::AfterFence,
    meanwhile: "",
    fate: Fate::Back("None", "None"),
};

// ---- a database ----

const OPEN_TABLE: &str = "(table := os.open('table', os.O_RDWR))";
const MAKE_TABLE: &[Line] = &[(OTHER, "put('table', b'---'), put('index', b'---'), sync('table'), sync('index')")];
const START: &[Line] = &[
    (PAUSED, OPEN_TABLE),
    (PAUSED, "(index := os.open('index', os.O_RDWR))"),
    (PAUSED, "os.pwrite(table, b'old', 0), os.fsync(table)"),
];
/// It recalls the database's leases.
const DU: &[Line] = &[(OTHER, "[os.stat(name) for name in os.listdir('.')], cat('table'), cat('index')")];
const OVERWRITE: &str = "os.pwrite(table, b'new', 0), os.fsync(table)";
/// The zombie begins with a file that nobody has taken.
const COMMIT: &str = "os.pwrite(index, b'bad', 0), os.fsync(index), os.pwrite(table, b'bad', 0), os.fsync(table)";

const fn database(
    volume: &'static str,
    before: &'static [&'static [Line]],
    meanwhile: &'static str,
    files: &'static str,
) -> Case {
    let fate = Fate::Out { tries: COMMIT, finds: ("tree('.')", files) };
    Case { volume, before, cue: Cue::AtOnce, meanwhile, fate, ..PLAIN }
}

const IDLE: &[&[Line]] = &[MAKE_TABLE, START, DU];
const STANDING_BY: &[&[Line]] = &[MAKE_TABLE, &[(OTHER, OPEN_TABLE)], START, DU];
const OVERWRITTEN: &str = "[('index', '---'), ('table', 'new')]";

pub(super) const DATABASES: &[Case] = &[
    database("idle", IDLE, "os.fsync(new('table', b'new'))", OVERWRITTEN),
    database("old-descriptor", STANDING_BY, OVERWRITE, OVERWRITTEN),
    database(
        "mapped",
        &[MAKE_TABLE, &[(OTHER, OPEN_TABLE), (OTHER, "(view := mmap.mmap(table, 3))")], START, DU],
        "view.write(b'new'), view.flush()",
        OVERWRITTEN,
    ),
    database("never-written", IDLE, "os.fsync(new('index', b'new'))", "[('index', 'new'), ('table', 'old')]"),
    database("truncated", STANDING_BY, "os.ftruncate(table, 1)", "[('index', '---'), ('table', 'o')]"),
    database("extended", STANDING_BY, "os.posix_fallocate(table, 0, 4)", r"[('index', '---'), ('table', 'old\x00')]"),
    database("renamed", IDLE, "os.rename('table', 'moved')", "[('index', '---'), ('moved', 'old')]"),
    database("replaced", IDLE, "put('next', b'new'), os.rename('next', 'table')", OVERWRITTEN),
    database("removed", IDLE, "os.unlink('table')", "[('index', '---')]"),
    Case {
        volume: "parent-renamed",
        before: &[&[
            (OTHER, "os.makedirs('data/base'), put('data/base/table', b'old'), sync('data/base/table')"),
            (PAUSED, "(table := os.open('data/base/table', os.O_RDWR))"),
        ]],
        cue: Cue::AtOnce,
        meanwhile: "os.rename('data', 'data.old'), os.mkdir('data'), put('data/state', b'new')",
        fate: Fate::Out { tries: "put('data/state', b'bad'), sync('data/state')", finds: ("cat('data/state')", "new") },
        ..PLAIN
    },
    // The other host is the only one left. Under the volume lease, its rename would count for all held files.
    Case {
        volume: "renamed-elsewhere",
        before: IDLE,
        meanwhile: "os.mkdir('sessions'), os.rename('sessions', 'renamed')",
        fate: Fate::Back("os.pwrite(table, b'!', 3) and cat('table')", "old!"),
        ..PLAIN
    },
    // The holder is live when the other host writes, so both go on.
    Case {
        volume: "second-writer",
        before: &[
            MAKE_TABLE,
            START,
            DU,
            &[(OTHER, OPEN_TABLE), (OTHER, OVERWRITE), (PAUSED, "os.pwrite(table, b'f', 0), os.fsync(table)")],
        ],
        meanwhile: "cat('table')",
        fate: Fate::Back("os.pwrite(table, b'!', 3) and cat('table')", "few!"),
        ..PLAIN
    },
    // A switch restarts, and cuts off both hosts.
    Case { volume: "switch", cue: Cue::AfterOwnOutage, ..PLAIN },
    // An `fcntl` lock needs a descriptor that could write.
    Case {
        volume: "opened",
        before: &[
            MAKE_TABLE,
            START,
            &[(PAUSED, "fcntl.lockf(table, fcntl.LOCK_EX), fcntl.lockf(table, fcntl.LOCK_UN)")],
            DU,
        ],
        meanwhile: "(table := os.open('table', os.O_RDWR)), fcntl.lockf(table, fcntl.LOCK_EX), os.close(table)",
        fate: Fate::Back("os.pwrite(table, b'!', 3) and cat('table')", "old!"),
        ..PLAIN
    },
];

// ---- logs ----

const OPEN_LOG: &str = "(log := os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND))";
const APPEND_A: Line = (PAUSED, "os.write(log, b'a')");
const APPEND_B: Line = (OTHER, "os.write(log, b'b')");
const SHARE_LOG: &[Line] = &[(PAUSED, OPEN_LOG), (OTHER, OPEN_LOG), APPEND_A, APPEND_B, APPEND_A, APPEND_B, APPEND_A];
const RUN_ON_A: &[Line] = &[(PAUSED, OPEN_LOG), APPEND_A, (PAUSED, "os.close(log)")];
const RUN_ON_B: &[Line] = &[(OTHER, OPEN_LOG), APPEND_B, (OTHER, "os.close(log)")];
const SYNC_LOG: Line = (PAUSED, "os.fsync(log)");
const APPEND_LATE: &str = "os.write(log, b'A'), os.fsync(log)";

pub(super) const LOGS: &[Case] = &[
    Case {
        volume: "follower",
        before: &[&[
            (OTHER, OPEN_LOG),
            (PAUSED, "put('config', b'old'), (config := os.open('config', 0))"),
            (OTHER, "os.chmod('config', 0o600)"),
            (PAUSED, "(tail := os.open('log', 0))"),
            (
                PAUSED,
                "(unnamed := new('gone', b'synced')), os.unlink('gone'), os.fsync(unnamed), os.write(unnamed, b'+')",
            ),
        ]],
        meanwhile: "os.write(log, b'line'), put('next', b'new'), os.rename('next', 'config')",
        fate: Fate::Back(
            "[os.pread(file, 9, 0) for file in (tail, config, unnamed)], cat('config')",
            "([b'line', b'old', b'synced+'], 'new')",
        ),
        ..PLAIN
    },
    Case {
        volume: "partner",
        before: &[SHARE_LOG],
        meanwhile: "os.write(log, b'B')",
        fate: Fate::Back("os.write(log, b'A') and cat('log')", "ababaBA"),
        ..PLAIN
    },
    Case {
        volume: "shells",
        before: &[
            SHARE_LOG,
            &[
                (OTHER, "os.close(log), os.mkdir('after-the-close')"),
                (PAUSED, "os.close(log), sync('.')"),
                (PAUSED, OPEN_LOG),
                APPEND_A,
            ],
        ],
        meanwhile: "os.write(os.open('log', os.O_WRONLY | os.O_APPEND), b'B')",
        fate: Fate::Back("''.join(sorted(cat('log')))", "Baaaabb"),
        ..PLAIN
    },
    // However seldom they append, one append after the other host's is enough.
    Case {
        volume: "slow-partner",
        before: &[&[(PAUSED, OPEN_LOG), (OTHER, OPEN_LOG), APPEND_B, APPEND_A]],
        meanwhile: "os.write(log, b'B')",
        fate: Fate::Back("os.write(log, b'A') and cat('log')", "baBA"),
        ..PLAIN
    },
    Case {
        volume: "standby",
        before: &[&[(PAUSED, OPEN_LOG), (OTHER, OPEN_LOG), APPEND_A, APPEND_A, APPEND_A]],
        meanwhile: "os.write(log, b'B')",
        fate: Fate::Out { tries: APPEND_LATE, finds: ("cat('log').lstrip('a')", "B") },
        ..PLAIN
    },
    Case {
        volume: "watching-standby",
        before: &[&[(PAUSED, OPEN_LOG), (OTHER, OPEN_LOG), APPEND_A, APPEND_A, SYNC_LOG, (OTHER, "cat('log')")]],
        cue: Cue::AtOnce,
        meanwhile: "os.write(log, b'B')",
        fate: Fate::Out { tries: APPEND_LATE, finds: ("cat('log')", "aaB") },
        ..PLAIN
    },
    Case {
        volume: "moved",
        before: &[
            RUN_ON_A,
            RUN_ON_B,
            RUN_ON_A,
            RUN_ON_B,
            &[(PAUSED, OPEN_LOG), APPEND_A, SYNC_LOG, (OTHER, "cat('log')")],
        ],
        cue: Cue::AtOnce,
        meanwhile: "os.write(os.open('log', os.O_WRONLY | os.O_APPEND), b'B')",
        fate: Fate::Out { tries: APPEND_LATE, finds: ("cat('log')", "ababaB") },
        ..PLAIN
    },
];

// ---- locks that are names ----

const TAKE_LOCK: &[Line] =
    &[(OTHER, "put('report', b'yesterday'), sync('report')"), (PAUSED, "os.mkdir('lock'), sync('.')")];
const BEGIN_REPORT: &[Line] = &[(PAUSED, "os.fsync(report := new('report.a', b'older'))")];
const OVERTAKE: &str = "os.rmdir('lock'), os.mkdir('lock'), put('report.b', b'newer'), os.rename('report.b', 'report')";
const PUBLISH_LATE: Fate = Fate::Out {
    tries: "put('report.a', b'older'), os.rename('report.a', 'report'), sync('report')",
    finds: ("cat('report')", "newer"),
};
/// A cron job whose lock another host finds stale.
const JOB: Case =
    Case { before: &[TAKE_LOCK, BEGIN_REPORT], cue: Cue::Late, meanwhile: OVERTAKE, fate: PUBLISH_LATE, ..PLAIN };
/// Its lock is a file that the other host rewrites in place, which only `strict_fence` notices.
const STRICT_JOB: Case = Case {
    is_strict: true,
    before: &[&[(OTHER, "put('report', b'yesterday'), put('lock', b'a'), sync('report'), sync('lock')")], BEGIN_REPORT],
    meanwhile: "put('lock', b'b'), put('report.b', b'newer'), os.rename('report.b', 'report'), sync('report')",
    ..JOB
};
/// As git replaces its index.
const GIT_COMMIT: &str = "os.close(os.open('index.lock', os.O_CREAT | os.O_EXCL)), os.rename('index.lock', 'index')";

pub(super) const LOCK_NAMES: &[Case] = &[
    Case { volume: "held", ..JOB },
    Case {
        volume: "finished",
        meanwhile: "os.rmdir('lock'), os.mkdir('lock'), put('report.b', b'newer'), os.rename('report.b', 'report'), \
            os.rmdir('lock')",
        ..JOB
    },
    Case { volume: "nothing-open", before: &[TAKE_LOCK, &[(OTHER, "os.listdir('lock')")]], ..JOB },
    Case { volume: "strict", ..STRICT_JOB },
    Case { volume: "strict-upgraded", is_upgraded: true, ..STRICT_JOB },
    Case {
        volume: "strict-read",
        cue: Cue::AfterFence,
        meanwhile: "cat('lock'), cat('report'), cat('report.a')",
        fate: Fate::Back("os.rename('report.a', 'report') or cat('report')", "older"),
        ..STRICT_JOB
    },
    Case { volume: "broken-lock", cue: Cue::AfterFence, ..JOB },
    Case { volume: "upgraded", is_upgraded: true, ..JOB },
    Case { volume: "early", before: &[TAKE_LOCK, &[(OTHER, "os.listdir('lock')")]], cue: Cue::AtOnce, ..JOB },
    Case {
        volume: "stale-lock",
        before: &[&[(PAUSED, "os.close(os.open('lock', os.O_CREAT | os.O_EXCL)), sync('.')")]],
        meanwhile: "os.unlink('lock'), put('lock', b''), os.unlink('lock')",
        fate: Fate::Out { tries: "put('late', b''), sync('late')", finds: ("os.listdir('.')", "['own']") },
        ..PLAIN
    },
    Case {
        volume: "cleaned",
        before: &[TAKE_LOCK],
        meanwhile: "os.rmdir('lock')",
        fate: Fate::Back("os.path.exists('lock')", "False"),
        ..PLAIN
    },
    Case {
        volume: "git-author",
        before: &[&[(PAUSED, GIT_COMMIT), (PAUSED, "sync('.')")]],
        meanwhile: GIT_COMMIT,
        ..PLAIN
    },
    // A shell's `>` holds no name. The first file is committed at once, and the last one later, under a lease.
    Case {
        volume: "settings-author",
        before: &[&[(PAUSED, "[put(name, b'') for name in 'abcdef'], sync('.')")]],
        meanwhile: "[(put('next', b'edited'), os.rename('next', name)) for name in 'abcdef']",
        fate: Fate::Back("cat('a')", "edited"),
        ..PLAIN
    },
    Case {
        volume: "lease-file",
        before: &[&[(PAUSED, "os.close(os.open('lease', os.O_WRONLY | os.O_CREAT | os.O_EXCL)), sync('.')")]],
        meanwhile: "put('next', b'mine'), os.rename('next', 'lease')",
        fate: Fate::Out { tries: "put('lease', b'late'), sync('lease')", finds: ("cat('lease')", "mine") },
        ..PLAIN
    },
];

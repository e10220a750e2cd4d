//! A host pauses, and another goes on meanwhile. The paused mount comes back with all its data, unless the other host
//! has replaced it. The cases share one pause, each on a volume of its own.

mod cases;
mod postgres;

use crate::resume::SHELL;
use crate::survival::upgrade;
use cases::{Case, Cue, DATABASES, Fate, LOCK_NAMES, LOGS, OTHER, PAUSED};
use holdfast_tests::mount::Wanted;
use holdfast_tests::{Cluster, Options, Told, can_mount};
use rustix::process::Signal;
use std::time::Duration;

/// Longer than the 10 s after which a silent host may be fenced.
const PAUSE: Duration = Duration::from_secs(12);
/// The time between the returns of two hosts from one outage.
const LAG: Duration = Duration::from_secs(1);

/// A case with its mounts.
struct Play {
    case: &'static Case,
    mounts: [usize; 2],
    shells: [Told; 2],
}

impl Play {
    fn mount(cluster: &mut Cluster, case: &'static Case) -> Self {
        cluster.admin(&["volume", "create", case.volume]).expect("made");
        let options = format!("writeback_delay=120,quarantine={}", cluster.folder().join("quarantine").display());
        let mounts = [PAUSED, OTHER].map(|host| {
            let strict = if host == PAUSED && case.is_strict { ",strict_fence" } else { "" };
            let options = &format!("{options}{strict}");
            cluster.prepare_mount_of(&Wanted { volume: case.volume, options, ..Wanted::default() }).expect("prepared")
        });
        let shells = mounts.map(|mount| {
            cluster.mounted(mount).restart().expect("mounted");
            Told::new(SHELL, cluster.mounted(mount).path())
        });
        Self { case, mounts, shells }
    }

    fn begin(&mut self, host: usize, line: &str) {
        self.shells[host].begin(&format!("[{line}] and None"));
    }

    fn run(&mut self, host: usize, line: &str) {
        self.begin(host, line);
        assert_eq!(self.shells[host].answer(), "None", "{}: {line}", self.case.volume);
    }

    fn pause(&mut self, cluster: &mut Cluster) {
        for (host, line) in self.case.before.concat() {
            self.run(host, line);
        }
        if self.case.is_upgraded {
            upgrade(cluster, self.mounts[PAUSED]);
            self.run(PAUSED, "os.statvfs('.')");
        }
        if matches!(self.case.cue, Cue::AfterFence | Cue::AfterOwnOutage) {
            // Reading this file takes a fence.
            self.run(PAUSED, "os.fsync(own := new('own', b'one')), os.write(own, b'two')");
        }
        cluster.mounted(self.mounts[PAUSED]).process().suspend().expect("stopped");
        if self.case.cue == Cue::AfterOwnOutage {
            self.shells[OTHER].begin("cat('own')");
            cluster.mounted(self.mounts[OTHER]).process().suspend().expect("stopped");
        }
    }

    fn wait_for_paused_host(&mut self) {
        match self.case.cue {
            Cue::AtOnce => self.begin(OTHER, self.case.meanwhile),
            Cue::AfterFence => self.shells[OTHER].begin("cat('own')"),
            Cue::Late | Cue::AfterOwnOutage => {}
        }
    }

    fn finish_and_wake(&mut self, cluster: &mut Cluster) {
        let Case { volume, cue, meanwhile, .. } = *self.case;
        match cue {
            Cue::AtOnce => assert_eq!(self.shells[OTHER].answer(), "None", "{volume}: {meanwhile}"),
            Cue::AfterFence => {
                assert_eq!(self.shells[OTHER].answer(), "one", "{volume}");
                self.run(OTHER, meanwhile);
            }
            Cue::Late => self.run(OTHER, meanwhile),
            Cue::AfterOwnOutage => {
                cluster.mounted(self.mounts[OTHER]).process().signal(Signal::CONT).expect("goes on");
                let early = self.shells[OTHER].answers.recv_timeout(LAG);
                assert!(early.is_err(), "{volume}: a host that shared the outage is fenced: {early:?}");
            }
        }
        cluster.mounted(self.mounts[PAUSED]).process().signal(Signal::CONT).expect("goes on");
        if cue == Cue::AfterOwnOutage {
            assert_eq!(self.shells[OTHER].answer(), "onetwo", "{volume}");
        }
    }

    /// Returns the first wrong result, so that one run shows every case that fails.
    fn judge(&mut self, cluster: &mut Cluster) -> Option<String> {
        let (own, mut steps) = match self.case.fate {
            Fate::Back(line, result) => (["None", "onetwo"], vec![(PAUSED, line, result)]),
            Fate::Out { tries, finds } => (["EIO", "one"], vec![(PAUSED, tries, "EIO"), (OTHER, finds.0, finds.1)]),
        };
        if self.case.cue == Cue::AfterFence {
            steps.splice(..0, [(PAUSED, "os.fsync(own)", own[0]), (OTHER, "cat('own')", own[1])]);
        }
        steps.into_iter().find_map(|(host, line, wanted)| {
            let (volume, found) = (self.case.volume, self.shells[host].ask(line));
            let log = cluster.mounted(self.mounts[PAUSED]).process().log_tail();
            (found != wanted).then(|| format!("{volume}: {line} gives {found} instead of {wanted}\n{log}"))
        })
    }
}

#[test]
fn a_paused_mount_comes_back_unless_it_was_replaced() {
    if !can_mount("a_paused_mount_comes_back_unless_it_was_replaced", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let cases = [DATABASES, LOGS, LOCK_NAMES].into_iter().flatten();
    let mut plays: Vec<Play> = cases.map(|case| Play::mount(&mut cluster, case)).collect();
    plays.iter_mut().for_each(|play| play.pause(&mut cluster));
    plays.iter_mut().for_each(Play::wait_for_paused_host);
    // The rule is about a time, and in some cases nothing shows that it has passed.
    std::thread::sleep(PAUSE);
    plays.iter_mut().for_each(|play| play.finish_and_wake(&mut cluster));
    let wrong: Vec<String> = plays.iter_mut().filter_map(|play| play.judge(&mut cluster)).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

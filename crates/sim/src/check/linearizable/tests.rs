use super::*;
use crate::check::register::{Register, RegisterInput, RegisterOutput};
use crate::clock::WorldTime;
use holdfast_types::prng::Prng;

type Registers = History<RegisterInput<u32>, RegisterOutput<u32>>;

/// Parses a timeline with one line per client. A call (`w1`, `r1`) starts at its column and returns at the next `.`, if
/// there is one. `r-` reads no value.
fn history(drawing: &[&str]) -> Registers {
    let mut history = History::new();
    let mut open = vec![None; drawing.len()];
    for column in 0..drawing.iter().map(|line| line.len()).max().unwrap_or(0) {
        for (client, line) in drawing.iter().enumerate() {
            let (Some(letter), digit) = (line.as_bytes().get(column), line.as_bytes().get(column + 1)) else {
                continue;
            };
            let value = digit.and_then(|digit| (*digit as char).to_digit(10));
            let now = WorldTime(column as u64);
            match letter {
                b'w' => {
                    let input = RegisterInput::Write(value.expect("a value"));
                    open[client] = Some((history.invoke(now, client as u32, input), RegisterOutput::Done));
                }
                b'r' => {
                    let call = history.invoke(now, client as u32, RegisterInput::Read);
                    open[client] = Some((call, RegisterOutput::Value(value)));
                }
                b'.' => {
                    let (call, output) = open[client].take().expect("a call is open");
                    history.returned(now, call, output);
                }
                _ => {}
            }
        }
    }
    history
}

fn verdict(drawing: &[&str]) -> Verdict {
    linearizable(&Register::default(), &history(drawing))
}

#[test]
fn textbook_histories_get_the_expected_verdicts() {
    let fine: &[&[&str]] = &[
        &[""],
        &["w1 . r1 . w2 . r2 ."],
        &["w1    .", "  r- ."],
        &["w1    .", "  r1 ."],
        &["w1        .", "  r- . r1 ."],
        &["w1     .", "w2     .", "         r1 ."],
        &["w1     .", "w2     .", "         r2 ."],
        // Never answered: it may have happened late …
        &["w1", "   r- .  r1 ."],
        // … or never.
        &["w1", "   r- .  r- ."],
        &["w1", "w2", "   r- . r2 . r1 ."],
        &["w1 . w2       .", "     r1 . r2 ."],
    ];
    for drawing in fine {
        assert_eq!(verdict(drawing), Verdict::Linearizable, "{drawing:?}");
    }
    let wrong: &[&[&str]] = &[
        &["w1 . r- ."],
        &["r1 ."],
        &["w1 . w2 . r1 ."],
        // The first read sees the write and the second does not. No order explains both.
        &["w1           .", "  r1 . r- ."],
        &["w1     .", "w2     .", "         r1 .  r2 ."],
        &["w1", "   r1 .  r- ."],
        &["w1", "w2", "   r2 . r1 . r2 ."],
        &["w1 . w2       .", "     r2 . r1 ."],
    ];
    for drawing in wrong {
        assert!(matches!(verdict(drawing), Verdict::Violation(_)), "{drawing:?}");
    }
}

#[test]
fn violation_names_the_offending_call() {
    let Verdict::Violation(text) = verdict(&["w1 . w2 . r1 ."]) else { panic!("is a violation") };
    assert!(text.contains("2 of 3 answered calls") && text.contains("Read -> Value(Some(1))"), "{text}");
}

/// The reference checker: tries every order that real time allows.
fn brute_force(history: &Registers) -> bool {
    fn go(model: &Register<u32>, state: Option<u32>, history: &Registers, placed: &mut Vec<usize>) -> bool {
        let calls = history.calls();
        if (0..calls.len()).all(|at| placed.contains(&at) || calls[at].returned.is_none()) {
            return true;
        }
        (0..calls.len()).any(|at| {
            let returned_before = |other: usize| {
                let end = calls[other].returned.as_ref().map_or(u64::MAX, |answer| answer.order);
                !placed.contains(&other) && end < calls[at].invoked
            };
            if placed.contains(&at) || (0..calls.len()).any(returned_before) {
                return false;
            }
            let output = calls[at].returned.as_ref().map(|answer| &answer.output);
            let Some(after) = model.step(&state, &calls[at].input, output) else { return false };
            placed.push(at);
            let found = go(model, after, history, placed);
            placed.pop();
            found
        })
    }
    go(&Register::default(), None, history, &mut Vec::new())
}

/// A random history of a register that answers at random; some of them happen to be linearizable.
fn random_history(prng: &mut Prng) -> Registers {
    let mut history = History::new();
    let mut open: Vec<_> = vec![None; 3];
    for moment in 0..prng.between(4, 14) {
        let client = prng.below(3) as usize;
        match open[client].take() {
            None => {
                let value = prng.below(2) as u32;
                let (input, output) = match prng.below(4) {
                    0 => (RegisterInput::Write(value), RegisterOutput::Done),
                    1 => {
                        let expected = prng.chance(1, 2).then_some(1 - value);
                        let set = RegisterOutput::Set(prng.chance(1, 2));
                        (RegisterInput::CompareAndSet { expected, new: value }, set)
                    }
                    _ => (RegisterInput::Read, RegisterOutput::Value(prng.chance(2, 3).then_some(value))),
                };
                open[client] = Some((history.invoke(WorldTime(moment), client as u32, input), output));
            }
            Some((call, output)) => history.returned(WorldTime(moment), call, output),
        }
    }
    history
}

#[test]
fn search_agrees_with_brute_force() {
    let mut prng = Prng::new(11);
    let mut fine = 0;
    for round in 0..3000 {
        let history = random_history(&mut prng);
        let expected = brute_force(&history);
        fine += u32::from(expected);
        let verdict = linearizable(&Register::default(), &history);
        assert_eq!(verdict == Verdict::Linearizable, expected, "round {round}: {:#?}", history.calls());
    }
    assert!((300..2700).contains(&fine), "{fine} of 3000 were linearizable: the test proves little");
}

#[test]
fn either_unanswered_call_may_take_effect() {
    use RegisterInput::{CompareAndSet, Read, Write};
    let mut history = Registers::new();
    let mut now = 0;
    history.invoke(WorldTime(0), 8, Write(1));
    history.invoke(WorldTime(0), 9, CompareAndSet { expected: None, new: 1 });
    let mut call = |input, output| {
        now += 1;
        let call = history.invoke(WorldTime(now), 0, input);
        history.returned(WorldTime(now), call, output);
    };
    call(Read, RegisterOutput::Value(Some(1)));
    call(Write(2), RegisterOutput::Done);
    // Only the plain write explains this read, so the first read saw the compare-and-set.
    call(Read, RegisterOutput::Value(Some(1)));
    assert_eq!(linearizable(&Register::default(), &history), Verdict::Linearizable);
}

#[test]
fn keys_are_checked_separately_and_quickly() {
    struct Keyed;
    impl Model for Keyed {
        type Input = (u32, RegisterInput<u32>);
        type Output = RegisterOutput<u32>;
        type State = Option<u32>;
        fn initial(&self) -> Option<u32> {
            None
        }
        fn step(&self, state: &Option<u32>, input: &Self::Input, output: Option<&Self::Output>) -> Option<Option<u32>> {
            Register::default().step(state, &input.1, output)
        }
    }
    let run = |last: u32| {
        let mut history = History::new();
        for n in 0..2000 {
            for key in 0..3 {
                // Two overlapping calls per key. Some of the reads never return.
                let write = history.invoke(WorldTime(n), 0, (key, RegisterInput::Write(n as u32)));
                let read = history.invoke(WorldTime(n), 1, (key, RegisterInput::Read));
                history.returned(WorldTime(n), write, RegisterOutput::Done);
                if n % 7 != 0 {
                    history.returned(WorldTime(n), read, RegisterOutput::Value(Some(n as u32)));
                }
            }
        }
        let read = history.invoke(WorldTime(9999), 0, (1, RegisterInput::Read));
        history.returned(WorldTime(9999), read, RegisterOutput::Value(Some(last)));
        linearizable_by_key(&Keyed, &history, |(key, _)| *key)
    };
    assert_eq!(run(1999), Verdict::Linearizable);
    assert!(matches!(run(1998), Verdict::Violation(text) if text.starts_with("1: ")));
}

#[test]
fn step_limit_gives_undecided() {
    let mut history = Registers::new();
    let calls: Vec<_> = (0..12).map(|n| history.invoke(WorldTime(0), n, RegisterInput::Write(n))).collect();
    for call in calls {
        history.returned(WorldTime(1), call, RegisterOutput::Done);
    }
    let read = history.invoke(WorldTime(2), 0, RegisterInput::Read);
    history.returned(WorldTime(3), read, RegisterOutput::Value(Some(99)));
    let calls: Vec<_> = history.calls().iter().collect();
    assert!(matches!(search(&Register::default(), &calls, 5), Verdict::Undecided { .. }));
}

#[test]
fn many_overlapping_reads_and_unanswered_writes_are_decided_quickly() {
    let run = |last| {
        let mut history = Registers::new();
        for n in 0..40 {
            history.invoke(WorldTime(0), n, RegisterInput::Write(n));
        }
        for value in (0..40).rev().chain([last]) {
            let reads: Vec<_> = (0..30).map(|n| history.invoke(WorldTime(1), 100 + n, RegisterInput::Read)).collect();
            for read in reads {
                history.returned(WorldTime(1), read, RegisterOutput::Value(Some(value)));
            }
        }
        search(&Register::default(), &history.calls().iter().collect::<Vec<_>>(), 10_000)
    };
    assert_eq!(run(0), Verdict::Linearizable);
    assert!(matches!(run(1), Verdict::Violation(_)));
}

#[test]
fn the_rules_for_reads_and_writes_change_no_verdict() {
    let mut prng = Prng::new(12);
    let model = Register::default();
    let mut fine = 0;
    for round in 0..5000 {
        let mut history = Registers::new();
        let mut open = [None; 5];
        let mut written = vec![None];
        for moment in (0..prng.between(8, 30)).map(WorldTime) {
            let client = prng.below(5) as usize;
            match open[client].take() {
                // Some calls are never answered.
                Some(_) if prng.chance(1, 10) => {}
                Some((call, true)) => history.returned(moment, call, RegisterOutput::Done),
                Some((call, false)) => {
                    let value = *prng.pick(&written[written.len().saturating_sub(3)..]);
                    history.returned(moment, call, RegisterOutput::Value(value));
                }
                None if prng.chance(1, 2) => {
                    open[client] = Some((history.invoke(moment, client as u32, RegisterInput::Read), false));
                }
                None => {
                    let value = if prng.chance(1, 3) { 0 } else { written.len() as u32 };
                    written.push(Some(value));
                    open[client] = Some((history.invoke(moment, client as u32, RegisterInput::Write(value)), true));
                }
            }
        }
        let calls: Vec<_> = history.calls().iter().collect();
        let [with, without] =
            [true, false].map(|rules| search_with(&model, &calls, STEPS_MAX, rules) == Verdict::Linearizable);
        assert_eq!(with, without, "round {round}: {calls:#?}");
        fine += u32::from(with);
    }
    assert!((500..4500).contains(&fine), "{fine} of 5000 were linearizable: the test proves little");
}

#[test]
fn many_overlapping_answered_writes_are_decided_quickly() {
    let run = |last| {
        let mut history = Registers::new();
        // A third of them write zero, and a third are never read.
        let value = |n: u32| if n.is_multiple_of(3) { 0 } else { n };
        let writes: Vec<_> = (0..60).map(|n| history.invoke(WorldTime(0), n, RegisterInput::Write(value(n)))).collect();
        for value in (0..20).rev().flat_map(|n| [0, 3 * n + 1]).chain([last]) {
            let read = history.invoke(WorldTime(1), 100, RegisterInput::Read);
            history.returned(WorldTime(1), read, RegisterOutput::Value(Some(value)));
        }
        for write in writes {
            history.returned(WorldTime(2), write, RegisterOutput::Done);
        }
        search(&Register::default(), &history.calls().iter().collect::<Vec<_>>(), 100_000)
    };
    assert_eq!(run(1), Verdict::Linearizable);
    assert!(matches!(run(4), Verdict::Violation(_)));
}

//! A link's statistics from seeds: bounds are five standard deviations of what is drawn, so a seed that passes says
//! something.

use super::*;
use crate::table;

const PACKETS: usize = 100_000;
/// Between two packets: far apart, so that no link is ever full.
const STEP: Duration = Duration::from_millis(100);

fn link(words: &str) -> Link {
    let words = if words.is_empty() { Impairment::default() } else { Impairment::parse(words).unwrap() };
    let table = words.distribution.as_deref().map(|_| table::parse(NORMAL).unwrap());
    Link::new(words, table, 7)
}

/// A coarse normal distribution: its quantiles at odd sixteenths, in 8192ths.
const NORMAL: &str = "-15260 -10802 -7267 -4009 -1291 1291 4009 7267 10802 15260";

/// Each packet's fates, sent so far apart.
fn run(link: &mut Link, packets: usize, step: Duration) -> Vec<(Duration, Fate)> {
    let mut under_way: Vec<Duration> = Vec::new();
    let mut fates = Vec::new();
    for number in 0..packets {
        let now = step * u32::try_from(number).unwrap();
        under_way.retain(|at| {
            let waits = *at > now;
            if !waits {
                link.arrived();
            }
            waits
        });
        let (one, two) = link.offer(now, 1_000);
        for fate in std::iter::once(one).chain(two) {
            if let Fate::Arrives { at, .. } = fate {
                under_way.push(at);
            }
            fates.push((now, fate));
        }
    }
    fates
}

fn share(fates: &[(Duration, Fate)], is: impl Fn(&Fate) -> bool) -> f64 {
    ratio(fates.iter().filter(|(_, fate)| is(fate)).count(), fates.len())
}

/// Times on the way, in milliseconds.
fn times(fates: &[(Duration, Fate)]) -> Vec<f64> {
    let took = |(sent, fate): &(Duration, Fate)| match fate {
        Fate::Arrives { at, .. } => Some((*at - *sent).as_secs_f64() * 1e3),
        _ => None,
    };
    fates.iter().filter_map(took).collect()
}

fn mean_and_deviation(values: &[f64]) -> (f64, f64) {
    let count = ratio(values.len(), 1);
    let mean = values.iter().sum::<f64>() / count;
    (mean, (values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / count).sqrt())
}

fn assert_near(what: &str, found: f64, expected: f64, bound: f64) {
    assert!((found - expected).abs() <= bound, "{what}: {found}, expected {expected} within {bound}");
}

#[test]
fn a_clean_link_passes_everything_at_once() {
    let fates = run(&mut link(""), 1_000, STEP);
    let passes = Fate::Arrives { at: Duration::ZERO, flip: None, overtakes: false, is_copy: false };
    assert_eq!(fates[0].1, passes);
    assert!(times(&fates).iter().all(|took| *took == 0.0) && times(&fates).len() == 1_000);
}

#[test]
fn the_same_seed_gives_the_same_fates_and_another_others() {
    let words = Impairment::parse("delay 10ms 5ms loss 10% duplicate 1%").unwrap();
    let fates = |seed| run(&mut Link::new(words.clone(), None, seed), 1_000, STEP);
    assert_eq!(fates(3), fates(3));
    assert_ne!(fates(3), fates(4));
    // Pinned: a change of what is drawn, or in which order, changes all runs that somebody wants to repeat.
    let first: Vec<u128> = fates(3)
        .iter()
        .take(4)
        .map(|(sent, fate)| match fate {
            Fate::Arrives { at, .. } => (*at - *sent).as_micros(),
            _ => 0,
        })
        .collect();
    assert_eq!(first, PINNED);
}

/// Microseconds on the way of the first four packets of seed 3.
const PINNED: [u128; 4] = [7_405, 11_425, 10_218, 14_179];

#[test]
fn independent_loss_is_as_large_as_asked_for() {
    for percent in [1.0, 10.0, 30.0] {
        let fates = run(&mut link(&format!("loss {percent}%")), PACKETS, STEP);
        let share_lost = percent / 100.0;
        let deviation = (share_lost * (1.0 - share_lost) / ratio(PACKETS, 1)).sqrt();
        assert_near("lost", share(&fates, |fate| *fate == Fate::Lost), share_lost, 5.0 * deviation);
    }
}

#[test]
fn losses_of_the_model_come_in_bursts_of_the_length_asked_for() {
    let fates = run(&mut link("loss gemodel 1% 10% 70% 0.1%"), PACKETS, STEP);
    // One of eleven packets meets the bad state.
    assert_near("lost", share(&fates, |fate| *fate == Fate::Lost), 0.7 / 11.0 + 0.001 * 10.0 / 11.0, 0.008);
    let pairs = fates.windows(2).filter(|pair| pair[0].1 == Fate::Lost).collect::<Vec<_>>();
    let after = ratio(pairs.iter().filter(|pair| pair[1].1 == Fate::Lost).count(), pairs.len());
    // After a loss the state is bad still in nine of ten cases, and loses seven of ten.
    assert_near("lost after a loss", after, 0.9 * 0.7, 0.06);
}

#[test]
fn uniform_jitter_is_uniform() {
    let took = times(&run(&mut link("delay 50ms 10ms"), PACKETS, STEP));
    let (mean, deviation) = mean_and_deviation(&took);
    assert_near("mean", mean, 50.0, 0.1);
    assert_near("deviation", deviation, 10.0 / 3_f64.sqrt(), 0.1);
    assert!(took.iter().all(|took| (40.0..=60.0).contains(took)));
}

#[test]
fn jitter_by_a_table_follows_the_table() {
    let took = times(&run(&mut link("delay 50ms 10ms distribution normal"), PACKETS, STEP));
    let (mean, deviation) = mean_and_deviation(&took);
    assert_near("mean", mean, 50.0, 0.2);
    let numbers: Vec<f64> = table::parse(NORMAL).unwrap().iter().copied().collect();
    assert_near("deviation", deviation, 10.0 * mean_and_deviation(&numbers).1, 0.2);
}

#[test]
fn correlated_delays_resemble_their_predecessors() {
    let took = times(&run(&mut link("delay 50ms 10ms 80%"), PACKETS, STEP));
    let steps: Vec<f64> = took.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let (_, of_steps) = mean_and_deviation(&steps);
    let (_, free) = mean_and_deviation(&times(&run(&mut link("delay 50ms 10ms"), PACKETS, STEP)));
    assert!(of_steps < free / 2.0, "steps of {of_steps} ms, where free ones have {free} ms");
}

#[test]
fn duplicates_and_flips_are_as_many_as_asked_for() {
    let fates = run(&mut link("duplicate 5% corrupt 3%"), PACKETS, STEP);
    let copies = share(&fates, |fate| matches!(fate, Fate::Arrives { is_copy: true, .. }));
    assert_near("copies", copies, 0.05 / 1.05, 0.004);
    let flipped = share(&fates, |fate| matches!(fate, Fate::Arrives { flip: Some(_), .. }));
    assert_near("flipped", flipped, 0.03, 0.003);
}

#[test]
fn reordered_packets_skip_the_delay_and_keep_their_gap() {
    let fates = run(&mut link("delay 10ms reorder 25% gap 5"), PACKETS, Duration::from_millis(1));
    let overtakes = |fate: &Fate| matches!(fate, Fate::Arrives { overtakes: true, .. });
    // Four that wait for their turn, and then each with a quarter: one in 4 + 4.
    assert_near("overtaking", share(&fates, overtakes), 1.0 / 8.0, 0.01);
    let places: Vec<usize> = fates.iter().enumerate().filter(|(_, one)| overtakes(&one.1)).map(|(at, _)| at).collect();
    assert!(places.windows(2).all(|pair| pair[1] - pair[0] >= 5));
    assert!(fates.iter().all(|(sent, fate)| match fate {
        Fate::Arrives { at, overtakes, .. } => (*at == *sent) == *overtakes,
        _ => false,
    }));
}

#[test]
fn a_rate_spreads_packets_and_a_limit_drops_what_finds_no_room() {
    // 1014 bytes at 1 Mbit/s take 8.112 ms, and come every 4 ms.
    let fates = run(&mut link("rate 1mbit limit 50"), 2_000, Duration::from_millis(4));
    let arrived: Vec<Duration> = fates
        .iter()
        .filter_map(|(_, fate)| match fate {
            Fate::Arrives { at, .. } => Some(*at),
            _ => None,
        })
        .collect();
    let gaps: Vec<f64> = arrived.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64() * 1e3).collect();
    assert!(gaps.iter().all(|gap| (gap - 8.112).abs() < 0.001), "{gaps:?}");
    let full = share(&fates, |fate| *fate == Fate::Full);
    assert_near("full", full, 1.0 - 4.0 / 8.112, 0.03);
    let longest = times(&fates).into_iter().fold(0.0, f64::max);
    assert_near("the longest wait", longest, 50.0 * 8.112, 9.0);
}

#[test]
fn a_delay_beside_a_rate_is_shared_by_the_packets_of_a_queue() {
    let fates = run(&mut link("delay 50ms rate 1mbit"), 100, Duration::from_millis(4));
    let took = times(&fates);
    assert_near("the first", took[0], 58.112, 0.001);
    // Behind the first each adds its own time on the line, and none the delay again.
    assert_near("the second", took[1], 58.112 + 8.112 - 4.0, 0.001);
}

#[test]
fn places_are_drawn_evenly_and_reach_both_ends() {
    let mut counts = [0; 7];
    for step in 0..70_000 {
        counts[place(ratio(step, 70_000), 7)] += 1;
    }
    assert!(counts.iter().all(|count: &i32| (count - 10_000).abs() <= 2), "{counts:?}");
    assert_eq!((place(0.0, 1), place(0.999, 1)), (0, 0));
}

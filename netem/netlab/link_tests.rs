//! Statistical tests of the link model with fixed seeds. Tolerances are five standard deviations, so the results do not
//! depend on a lucky seed.

use super::*;
use crate::distribution;

const PACKETS: usize = 100_000;
/// Time between packets, long enough that the queue never fills.
const STEP: Duration = Duration::from_millis(100);

fn link(spec: &str) -> Link {
    let spec = if spec.is_empty() { Impairment::default() } else { Impairment::parse(spec).unwrap() };
    let table = spec.distribution.as_deref().map(|_| distribution::parse(NORMAL).unwrap());
    Link::new(spec, table, 7)
}

/// A coarse table of the normal distribution, in units of 1/8192 standard deviations.
const NORMAL: &str = "-15260 -10802 -7267 -4009 -1291 1291 4009 7267 10802 15260";

/// Sends packets at intervals of `step`, and returns the send time and fate of each copy.
fn run(link: &mut Link, packets: usize, step: Duration) -> Vec<(Duration, Fate)> {
    let mut in_flight: Vec<Duration> = Vec::new();
    let mut fates = Vec::new();
    for number in 0..packets {
        let now = step * u32::try_from(number).unwrap();
        in_flight.retain(|at| {
            let waits = *at > now;
            if !waits {
                link.arrived();
            }
            waits
        });
        let (one, two) = link.offer(now, Packet { length: 1_000, is_ecn_capable: true });
        for fate in std::iter::once(one).chain(two) {
            if let Fate::Arrives { at, .. } = fate {
                in_flight.push(at);
            }
            fates.push((now, fate));
        }
    }
    fates
}

fn share(fates: &[(Duration, Fate)], predicate: impl Fn(&Fate) -> bool) -> f64 {
    ratio(fates.iter().filter(|(_, fate)| predicate(fate)).count(), fates.len())
}

/// Returns the latencies of the delivered packets, in milliseconds.
fn latencies(fates: &[(Duration, Fate)]) -> Vec<f64> {
    let latency_ms = |(sent, fate): &(Duration, Fate)| match fate {
        Fate::Arrives { at, .. } => Some((*at - *sent).as_secs_f64() * 1e3),
        _ => None,
    };
    fates.iter().filter_map(latency_ms).collect()
}

fn mean_and_deviation(values: &[f64]) -> (f64, f64) {
    let count = ratio(values.len(), 1);
    let mean = values.iter().sum::<f64>() / count;
    (mean, (values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / count).sqrt())
}

fn assert_near(label: &str, actual: f64, expected: f64, bound: f64) {
    assert!((actual - expected).abs() <= bound, "{label}: {actual}, expected {expected} within {bound}");
}

#[test]
fn unimpaired_link_delivers_immediately() {
    let fates = run(&mut link(""), 1_000, STEP);
    let passes = Fate::Arrives { at: Duration::ZERO, flip: None, overtakes: false, is_copy: false, is_marked: false };
    assert_eq!(fates[0].1, passes);
    assert!(latencies(&fates).iter().all(|latency_ms| *latency_ms == 0.0) && latencies(&fates).len() == 1_000);
}

#[test]
fn seed_determines_fates() {
    let impairment = Impairment::parse("delay 10ms 5ms loss 10% duplicate 1%").unwrap();
    let fates = |seed| run(&mut Link::new(impairment.clone(), None, seed), 1_000, STEP);
    assert_eq!(fates(3), fates(3));
    assert_ne!(fates(3), fates(4));
    // A seed must keep producing the same results, so that earlier runs can be reproduced. This check fails if a change
    // alters the random numbers that the model draws, or their order.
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

/// Latencies of the first four packets with seed 3, in microseconds.
const PINNED: [u128; 4] = [7_405, 11_425, 10_218, 14_179];

#[test]
fn random_loss_matches_configured_rate() {
    for percent in [1.0, 10.0, 30.0] {
        let fates = run(&mut link(&format!("loss {percent}%")), PACKETS, STEP);
        let share_lost = percent / 100.0;
        let deviation = (share_lost * (1.0 - share_lost) / ratio(PACKETS, 1)).sqrt();
        assert_near("lost", share(&fates, |fate| *fate == Fate::Lost), share_lost, 5.0 * deviation);
    }
}

#[test]
fn gemodel_loss_is_bursty() {
    let fates = run(&mut link("loss gemodel 1% 10% 70% 0.1%"), PACKETS, STEP);
    // One in eleven packets is sent in the bad state.
    assert_near("lost", share(&fates, |fate| *fate == Fate::Lost), 0.7 / 11.0 + 0.001 * 10.0 / 11.0, 0.008);
    let pairs = fates.windows(2).filter(|pair| pair[0].1 == Fate::Lost).collect::<Vec<_>>();
    let after = ratio(pairs.iter().filter(|pair| pair[1].1 == Fate::Lost).count(), pairs.len());
    // After a loss, the state remains bad with probability 0.9, and then loses a packet with probability 0.7.
    assert_near("lost after a loss", after, 0.9 * 0.7, 0.06);
}

#[test]
fn uniform_jitter_is_uniform() {
    let latencies_ms = latencies(&run(&mut link("delay 50ms 10ms"), PACKETS, STEP));
    let (mean, deviation) = mean_and_deviation(&latencies_ms);
    assert_near("mean", mean, 50.0, 0.1);
    assert_near("deviation", deviation, 10.0 / 3_f64.sqrt(), 0.1);
    assert!(latencies_ms.iter().all(|latency| (40.0..=60.0).contains(latency)));
}

#[test]
fn jitter_follows_distribution_table() {
    let latencies_ms = latencies(&run(&mut link("delay 50ms 10ms distribution normal"), PACKETS, STEP));
    let (mean, deviation) = mean_and_deviation(&latencies_ms);
    assert_near("mean", mean, 50.0, 0.2);
    let numbers: Vec<f64> = distribution::parse(NORMAL).unwrap().iter().copied().collect();
    assert_near("deviation", deviation, 10.0 * mean_and_deviation(&numbers).1, 0.2);
}

#[test]
fn correlated_delays_resemble_their_predecessors() {
    let latencies_ms = latencies(&run(&mut link("delay 50ms 10ms 80%"), PACKETS, STEP));
    let steps: Vec<f64> = latencies_ms.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let (_, step_deviation) = mean_and_deviation(&steps);
    let (_, uncorrelated_deviation) = mean_and_deviation(&latencies(&run(&mut link("delay 50ms 10ms"), PACKETS, STEP)));
    assert!(
        step_deviation < uncorrelated_deviation / 2.0,
        "consecutive delays differ by {step_deviation} ms, and uncorrelated delays vary by {uncorrelated_deviation} ms"
    );
}

#[test]
fn duplication_and_corruption_match_configured_rates() {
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
    // After each reordered packet, `gap 5` keeps the next four packets in order. Each further packet is reordered with
    // a probability of 25%, so on average the fourth of these is the next to be reordered. One packet in eight is
    // therefore reordered.
    assert_near("overtaking", share(&fates, overtakes), 1.0 / 8.0, 0.01);
    let positions: Vec<usize> =
        fates.iter().enumerate().filter(|(_, one)| overtakes(&one.1)).map(|(position, _)| position).collect();
    assert!(positions.windows(2).all(|pair| pair[1] - pair[0] >= 5));
    assert!(fates.iter().all(|(sent, fate)| match fate {
        Fate::Arrives { at, overtakes, .. } => (*at == *sent) == *overtakes,
        _ => false,
    }));
}

#[test]
fn rate_spaces_packets_and_limit_drops_overflow() {
    // A 1014-byte frame takes 8.112 ms at 1 Mbit/s, and one is sent every 4 ms.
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
    let longest = latencies(&fates).into_iter().fold(0.0, f64::max);
    assert_near("the longest wait", longest, 50.0 * 8.112, 9.0);
}

#[test]
fn queued_packets_incur_the_delay_once() {
    let fates = run(&mut link("delay 50ms rate 1mbit"), 100, Duration::from_millis(4));
    let latencies_ms = latencies(&fates);
    assert_near("the first", latencies_ms[0], 58.112, 0.001);
    // A packet that queues behind another packet is delayed by its own transmission time, but not by another 50 ms.
    assert_near("the second", latencies_ms[1], 58.112 + 8.112 - 4.0, 0.001);
}

#[test]
fn table_index_is_uniform() {
    let mut counts = [0; 7];
    for step in 0..70_000 {
        counts[table_index(ratio(step, 70_000), 7)] += 1;
    }
    assert!(counts.iter().all(|count: &i32| (count - 10_000).abs() <= 2), "{counts:?}");
    assert_eq!((table_index(0.0, 1), table_index(0.999, 1)), (0, 0));
}

#[test]
fn bursts_last_their_time_at_any_packet_rate() {
    for step_us in [100, 400] {
        let step = Duration::from_micros(step_us);
        let fates = run(&mut link("loss 10% burst 10ms"), 10 * PACKETS, step);
        let runs = fates.chunk_by(|(_, one), (_, other)| (*one == Fate::Lost) == (*other == Fate::Lost));
        let bursts = runs.filter(|run| run[0].1 == Fate::Lost);
        let lengths: Vec<f64> = bursts.map(|burst| ratio(burst.len(), 1) * step.as_secs_f64() * 1e3).collect();
        assert_near("lost", share(&fates, |fate| *fate == Fate::Lost), 0.1, 0.02);
        assert_near("burst length", mean_and_deviation(&lengths).0, 10.0, 1.7);
    }
    assert!(latencies(&run(&mut link("loss 100% burst 10ms"), 100, Duration::ZERO)).is_empty());
}

// The link needs 8.1 ms for each packet.
#[test]
fn codel_drops_or_marks_only_above_the_rate() {
    let send = |queue: &str, step_us: u64| {
        run(&mut link(&format!("delay 20ms rate 1mbit {queue}")), 3_000, Duration::from_micros(step_us))
    };
    let is_marked = |fate: &Fate| matches!(fate, Fate::Arrives { is_marked: true, .. });
    let final_latency = |fates: &[(Duration, Fate)]| mean_and_deviation(&latencies(&fates[2_000..])).0;
    assert_eq!(send("codel", 9_000), send("", 9_000));

    let dropping = send("codel", 7_500);
    assert_near("dropped", share(&dropping, |fate| *fate == Fate::Congested), 0.075, 0.01);
    assert!(final_latency(&dropping) < 60.0 && final_latency(&send("", 7_500)) > 1_000.0);

    // This sender ignores the marks, so its queue keeps growing.
    let marking = send("codel ecn", 7_500);
    assert_eq!(latencies(&marking), latencies(&send("", 7_500)));
    assert!(share(&marking, is_marked) > 0.5 && share(&dropping, is_marked) == 0.0);
}

//! Parses link impairments from tc-netem(8) parameters.
//!
//! A subset of the parameters is supported, each with the same meaning as in tc. All other parameters are rejected, to
//! ensure that a line means the same with the kernel's netem as with the lab's user-space emulator. Only the emulator has
//! the additional parameters `burst` and `codel`.

use std::time::Duration;

/// The default queue limit in packets, as in the kernel.
const DEFAULT_LIMIT: usize = 1_000;
/// Maximum queue limit, which bounds the emulator's memory per link.
const LIMIT_MAX: usize = 1_000_000;
/// Maximum delay and jitter.
const DELAY_MAX: Duration = Duration::from_secs(60);
/// Minimum and maximum rate in bits per second. The kernel backend sends every link through a token bucket filter with
/// a rate of `RATE_MAX`, so no link can be faster.
const RATE_MIN: f64 = 1e3;
const RATE_MAX: f64 = 1e9;
/// Maximum reordering gap, in packets.
const GAP_MAX: u32 = 100_000;

/// A packet loss model.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(crate) enum Loss {
    /// No loss.
    #[default]
    None,
    /// Each packet is lost independently with this probability.
    Random(f64),
    /// The link loses all packets during bursts, which have a random duration and do not depend on the traffic.
    Bursts {
        /// The share of the time that the bursts take.
        share: f64,
        /// The mean duration of a burst.
        length: Duration,
    },
    /// The Gilbert-Elliott model, which may switch between a good and a bad state on each packet.
    Gemodel {
        /// Probability of switching from the good to the bad state.
        to_bad: f64,
        /// Probability of switching from the bad to the good state.
        to_good: f64,
        /// Loss probability in the bad state.
        bad: f64,
        /// Loss probability in the good state.
        good: f64,
    },
}

/// The management of the queue in front of a rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queue {
    /// Packets are dropped only if the queue is full.
    TailDrop,
    /// CoDel drops packets. With `ecn`, it marks them instead if their sender understands marks.
    Codel { ecn: bool },
}

/// The impairment of one link direction.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Impairment {
    pub(crate) delay: Duration,
    pub(crate) jitter: Duration,
    /// Correlation between consecutive delays, from 0 to 1.
    pub(crate) delay_correlation: f64,
    /// The name of the jitter distribution, or `None` for uniform.
    pub(crate) distribution: Option<String>,
    pub(crate) loss: Loss,
    /// Probabilities from 0 to 1.
    pub(crate) duplicate: f64,
    pub(crate) corrupt: f64,
    pub(crate) reorder: f64,
    pub(crate) reorder_correlation: f64,
    /// Minimum distance between reordered packets, or 0 if reordering is disabled.
    pub(crate) gap: u32,
    /// Bits per second, or `None` if unlimited.
    pub(crate) rate: Option<f64>,
    /// Maximum number of packets in flight.
    pub(crate) limit: usize,
    pub(crate) queue: Queue,
}

impl Default for Impairment {
    fn default() -> Self {
        Self {
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            delay_correlation: 0.0,
            distribution: None,
            loss: Loss::None,
            duplicate: 0.0,
            corrupt: 0.0,
            reorder: 0.0,
            reorder_correlation: 0.0,
            gap: 0,
            rate: None,
            limit: DEFAULT_LIMIT,
            queue: Queue::TailDrop,
        }
    }
}

/// A cursor over the whitespace-separated tokens.
struct Tokens<'a> {
    tokens: Vec<&'a str>,
    position: usize,
}

impl<'a> Tokens<'a> {
    fn next(&mut self) -> Option<&'a str> {
        let word = self.tokens.get(self.position).copied();
        self.position += 1;
        word
    }

    /// Parses the required value of a parameter.
    fn value<T>(&mut self, parameter: &str, parse: impl Fn(&str) -> Option<T>, example: &str) -> Result<T, String> {
        let word = self.next().ok_or_else(|| format!("{parameter} takes a value, such as {example}"))?;
        parse(word).ok_or_else(|| format!("invalid {parameter} {word}: expected a value such as {example}"))
    }

    /// Consumes the next token if it parses as an optional value.
    fn optional<T>(&mut self, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let found = parse(self.tokens.get(self.position)?)?;
        self.position += 1;
        Some(found)
    }

    /// Consumes the next token if it is this word.
    fn keyword(&mut self, keyword: &str) -> bool {
        self.optional(|word| (word == keyword).then_some(())).is_some()
    }
}

impl Impairment {
    /// Parses parameters such as `delay 50ms 5ms distribution normal loss 1%`.
    ///
    /// # Errors
    /// Returns a message that names the first invalid parameter.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut tokens = Tokens { tokens: text.split_whitespace().collect(), position: 0 };
        let mut link = Self::default();
        let mut seen: Vec<&str> = Vec::new();
        while let Some(word) = tokens.next() {
            if seen.contains(&word) {
                return Err(format!("{word} is given twice"));
            }
            seen.push(word);
            link.parse_parameter(word, &mut tokens)?;
        }
        link.check(&seen)?;
        Ok(link)
    }

    /// Checks whether the kernel's netem lacks one of the parameters.
    pub(crate) fn needs_emulator(&self) -> bool {
        self.queue != Queue::TailDrop || matches!(self.loss, Loss::Bursts { .. })
    }

    fn parse_parameter(&mut self, word: &str, tokens: &mut Tokens<'_>) -> Result<(), String> {
        match word {
            "delay" => self.parse_delay(tokens)?,
            "distribution" => {
                let name = tokens.value(word, distribution, "uniform, normal, pareto or paretonormal")?;
                // The uniform distribution needs no table.
                self.distribution = Some(name).filter(|name| name != "uniform");
            }
            "loss" => self.loss = loss(tokens)?,
            "duplicate" => self.duplicate = parse_probability(word, tokens)?,
            "corrupt" => self.corrupt = parse_probability(word, tokens)?,
            "reorder" => self.parse_reorder(tokens)?,
            "rate" => self.rate = Some(tokens.value(word, rate, "10mbit, from 1kbit to 1gbit")?),
            "limit" => {
                let parse = |text: &str| text.parse().ok().filter(|limit| (1..=LIMIT_MAX).contains(limit));
                self.limit = tokens.value(word, parse, "1000 packets")?;
            }
            "codel" => self.queue = Queue::Codel { ecn: tokens.keyword("ecn") },
            "ecn" | "slot" | "seed" | "trace" => {
                return Err(format!("the tc-netem parameter {word} is not supported"));
            }
            other => return Err(format!("unknown or misplaced netem parameter {other}")),
        }
        Ok(())
    }

    fn parse_delay(&mut self, tokens: &mut Tokens<'_>) -> Result<(), String> {
        self.delay = tokens.value("delay", duration, "50ms, with a unit")?;
        let jitter = tokens.optional(duration);
        self.jitter = jitter.unwrap_or_default();
        match tokens.optional(percent) {
            Some(correlation) if jitter.is_some() => self.delay_correlation = correlation,
            Some(_) => return Err("a delay correlation needs a jitter: delay 50ms 5ms 25%".to_owned()),
            None => {}
        }
        Ok(())
    }

    fn parse_reorder(&mut self, tokens: &mut Tokens<'_>) -> Result<(), String> {
        self.reorder = tokens.value("reorder", percent, "25%, a percentage")?;
        self.reorder_correlation = tokens.optional(percent).unwrap_or(0.0);
        self.gap = 1;
        if tokens.keyword("gap") {
            let parse = |text: &str| text.parse().ok().filter(|gap| (1..=GAP_MAX).contains(gap));
            self.gap = tokens.value("gap", parse, "5 packets")?;
        }
        Ok(())
    }

    fn check(&self, seen: &[&str]) -> Result<(), String> {
        if seen.is_empty() {
            return Err("a link needs parameters, such as delay 50ms loss 1%".to_owned());
        }
        if seen.contains(&"distribution") && self.jitter.is_zero() {
            return Err("distribution needs a jitter: delay 50ms 5ms distribution normal".to_owned());
        }
        if self.reorder > 0.0 && self.delay.is_zero() {
            return Err("reorder needs a delay, which the reordered packets skip".to_owned());
        }
        if seen.contains(&"codel") && self.rate.is_none() {
            return Err("codel needs a rate, whose queue it manages: rate 1mbit codel".to_owned());
        }
        Ok(())
    }
}

fn loss(tokens: &mut Tokens<'_>) -> Result<Loss, String> {
    const EXAMPLE: &str = "1%, a percentage, or gemodel 1% 10% 70% 0.1%";
    let first = tokens.next().ok_or_else(|| format!("loss takes a value, such as {EXAMPLE}"))?;
    let probability = match first {
        "random" => tokens.value("loss random", percent, "1%, a percentage")?,
        "gemodel" => {
            let to_bad = tokens.value("loss gemodel", percent, "1%")?;
            let to_good = tokens.optional(percent).unwrap_or(1.0 - to_bad);
            let bad = tokens.optional(percent).unwrap_or(1.0);
            let good = tokens.optional(percent).unwrap_or(0.0);
            return Ok(Loss::Gemodel { to_bad, to_good, bad, good });
        }
        "state" => return Err("the state loss model is not supported: use gemodel".to_owned()),
        share => percent(share).ok_or_else(|| format!("invalid loss {share}: expected a value such as {EXAMPLE}"))?,
    };
    if tokens.optional(percent).is_some() {
        // Measured with the kernel's netem, `loss 20% 75%` drops only 0.08% of packets.
        return Err(
            "correlated loss drops far fewer packets than it states, in the kernel too: use gemodel for bursts"
                .to_owned(),
        );
    }
    let mut loss = Loss::Random(probability);
    if tokens.keyword("burst") {
        let parse = |text: &str| duration(text).filter(|length| !length.is_zero());
        loss = Loss::Bursts { share: probability, length: tokens.value("burst", parse, "10ms, with a unit")? };
    }
    Ok(if probability > 0.0 { loss } else { Loss::None })
}

fn parse_probability(parameter: &str, tokens: &mut Tokens<'_>) -> Result<f64, String> {
    let probability = tokens.value(parameter, percent, "1%, a percentage")?;
    match tokens.optional(percent) {
        Some(_) => Err(format!("a correlation makes {parameter} far rarer than it states: omit the correlation")),
        None => Ok(probability),
    }
}

/// Splits a token into a number and its unit.
fn number(text: &str) -> Option<(f64, &str)> {
    let digits = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    Some((number.parse().ok()?, unit))
}

/// Parses a percentage such as `0.5%` into a probability.
fn percent(text: &str) -> Option<f64> {
    match number(text)? {
        (share, "%") if share <= 100.0 => Some(share / 100.0),
        _ => None,
    }
}

/// Parses a duration such as `50ms`. The unit is required, because tc would read a bare number as microseconds.
fn duration(text: &str) -> Option<Duration> {
    humantime::parse_duration(text).ok().filter(|duration| *duration <= DELAY_MAX)
}

/// Parses a rate such as `10mbit` into bits per second.
fn rate(text: &str) -> Option<f64> {
    let (number, unit) = number(text)?;
    let scale = match unit {
        "bit" => 1.0,
        "kbit" => 1e3,
        "mbit" => 1e6,
        "gbit" => 1e9,
        _ => return None,
    };
    Some(number * scale).filter(|rate| (RATE_MIN..=RATE_MAX).contains(rate))
}

fn distribution(text: &str) -> Option<String> {
    ["uniform", "normal", "pareto", "paretonormal"].contains(&text).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_parameter() {
        let link = Impairment::parse(
            "delay 50ms 5ms 25% distribution pareto loss 0.5% duplicate 1% corrupt 2% reorder 25% 50% gap 5 rate 10mbit \
             limit 200",
        );
        let expected = Impairment {
            delay: Duration::from_millis(50),
            jitter: Duration::from_millis(5),
            delay_correlation: 0.25,
            distribution: Some("pareto".into()),
            loss: Loss::Random(0.005),
            duplicate: 0.01,
            corrupt: 0.02,
            reorder: 0.25,
            reorder_correlation: 0.5,
            gap: 5,
            rate: Some(1e7),
            limit: 200,
            queue: Queue::TailDrop,
        };
        assert_eq!(link, Ok(expected));
        assert_eq!(Impairment::parse("loss 0%"), Ok(Impairment::default()));
    }

    #[test]
    fn units_are_those_of_tc() {
        let rate_of = |text: &str| Impairment::parse(&format!("rate {text}")).unwrap().rate;
        assert_eq!((rate_of("1kbit"), rate_of("1.5mbit"), rate_of("1gbit")), (Some(1e3), Some(1.5e6), Some(1e9)));
        let delay_of = |text: &str| Impairment::parse(&format!("delay {text}")).unwrap().delay;
        assert_eq!(delay_of("1.5s"), Duration::from_millis(1_500));
        assert_eq!(delay_of("100us"), Duration::from_micros(100));
    }

    #[test]
    fn gemodel_takes_one_to_four_probabilities() {
        let of = |text: &str| Impairment::parse(text).unwrap().loss;
        let model = |to_bad, to_good, bad, good| Loss::Gemodel { to_bad, to_good, bad, good };
        assert_eq!(of("loss gemodel 1%"), model(0.01, 0.99, 1.0, 0.0));
        assert_eq!(of("loss gemodel 1% 10%"), model(0.01, 0.1, 1.0, 0.0));
        assert_eq!(of("loss gemodel 1% 10% 70% 0.1%"), model(0.01, 0.1, 0.7, 0.001));
        assert_eq!(of("loss random 3%"), Loss::Random(0.03));
    }

    #[test]
    fn shared_examples_parse_as_expected() {
        let examples = include_str!("../test/words.tsv").lines().filter(|line| !line.starts_with('#'));
        let mut count = 0;
        for line in examples {
            let [text, verdict, rest] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line:?}") };
            match (Impairment::parse(text), verdict) {
                // The normalized parameters that tc receives must have the same meaning.
                (Ok(link), "ok") => assert_eq!(Impairment::parse(rest), Ok(link), "{text}"),
                (Err(reason), "refused") => assert!(reason.contains(rest), "{text}: {reason} does not name {rest}"),
                (other, _) => panic!("{text}: expected {verdict}, got {other:?}"),
            }
            count += 1;
        }
        assert!(count > 30, "only {count} examples were read");
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        for (text, named) in [
            ("rate 1mbit 20", "20"),
            ("delay 61s", "delay 61s"),
            ("delay 5ms 1ms distribution ../x", "distribution ../x"),
            ("reorder 25% gap 0 delay 5ms", "gap 0"),
            ("lag 5ms", "lag"),
            ("codel", "needs a rate"),
            ("loss 1% burst 0ms", "burst 0ms"),
            ("burst 10ms", "misplaced netem parameter burst"),
        ] {
            let error = Impairment::parse(text).expect_err(text);
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}

//! The longest common subsequence of two strings.

use bytes::Bytes;

use crate::common::limits;
use crate::resp::commands::strings::string;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::words::{integer, is};

/// What is asked for in place of the subsequence itself.
#[derive(Debug, Default)]
struct Wanted {
    length: bool,
    places: bool,
    /// With each place, how long it is.
    with_lengths: bool,
    /// Shorter places are left out.
    least: usize,
}

impl Wanted {
    fn read(mut words: &[Bytes]) -> Result<Self, Refusal> {
        let mut wanted = Self::default();
        while let [word, rest @ ..] = words {
            words = rest;
            match rest {
                _ if is(word, "len") => wanted.length = true,
                _ if is(word, "idx") => wanted.places = true,
                _ if is(word, "withmatchlen") => wanted.with_lengths = true,
                [least, rest @ ..] if is(word, "minmatchlen") => {
                    wanted.least = usize::try_from(integer(least)?).unwrap_or(0);
                    words = rest;
                }
                _ => return Err(Refusal::SYNTAX),
            }
        }

        if wanted.length && wanted.places {
            return Err(Refusal::of("ERR If you want both the length and indexes, please just use IDX."));
        }
        Ok(wanted)
    }
}

/// Bytes that follow each other in both strings: where they begin in each, and how many they are.
type Run = (usize, usize, usize);

/// The runs that the subsequence consists of, the last one first.
fn runs(one: &[u8], other: &[u8]) -> Result<Vec<Run>, Refusal> {
    // For all beginnings of the two, how much they have in common.
    let width = other.len() + 1;
    let cells = (one.len() + 1).saturating_mul(width);
    if cells.saturating_mul(size_of::<u32>()) > limits::VALUE_MAX {
        return Err(Refusal::of("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"));
    }

    let mut common = vec![0_u32; cells];
    for (row, byte) in (1..).zip(one) {
        for (column, other) in (1..).zip(other) {
            let at = row * width + column;
            common[at] =
                if byte == other { common[at - width - 1] + 1 } else { common[at - width].max(common[at - 1]) };
        }
    }

    let mut row = one.len();
    let mut column = other.len();
    let mut length = 0;
    let mut runs = Vec::new();

    while row > 0 && column > 0 {
        if one[row - 1] == other[column - 1] {
            (row, column, length) = (row - 1, column - 1, length + 1);
            continue;
        }
        if length > 0 {
            runs.push((row, column, length));
            length = 0;
        }
        let at = row * width + column;
        if common[at - width] > common[at - 1] { row -= 1 } else { column -= 1 }
    }

    if length > 0 {
        runs.push((row, column, length));
    }
    Ok(runs)
}

async fn read(scope: &CommandScope, key: &Bytes) -> Result<Bytes, Refusal> {
    let found = string(scope.read(key).await?.value);
    found.map(Option::unwrap_or_default).map_err(|_| Refusal::of("ERR The specified keys must contain string values"))
}

pub(in crate::resp) async fn lcs(scope: CommandScope, words: Words) -> Answer {
    let (one, other) = (read(&scope, &words[1]).await?, read(&scope, &words[2]).await?);
    let wanted = Wanted::read(&words[3..])?;
    let runs = runs(&one, &other)?;
    let length = Reply::count(runs.iter().map(|(.., length)| length).sum());

    if wanted.length {
        return Ok(length);
    }
    if !wanted.places {
        let parts: Vec<&[u8]> = runs.iter().rev().map(|(at, _, length)| &one[*at..at + length]).collect();
        return Ok(Reply::Bulk(parts.concat().into()));
    }

    let place = |(at, other, length): &Run| {
        let ends = |at: usize| Reply::Array(vec![Reply::count(at), Reply::count(at + length - 1)]);
        let mut place = vec![ends(*at), ends(*other)];
        place.extend(wanted.with_lengths.then(|| Reply::count(*length)));
        Reply::Array(place)
    };
    let places = runs.iter().filter(|(.., length)| *length >= wanted.least).map(place).collect();
    Ok(Reply::Map(vec![(Reply::word("matches"), Reply::Array(places)), (Reply::word("len"), length)]))
}

//! What a key holds as bytes that can be kept elsewhere and written back. They are this project's own: Redis reads none
//! of them.

use ring::digest;

use crate::model::collection::Value;
use crate::resp::commands::expiry::Span;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::scope::CommandScope;
use crate::resp::words::{integer, is};
use crate::wire::command::Expiry;

/// Bytes of the hash that stands behind the stored form.
const SEAL: usize = 8;

fn seal(stored: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, stored).as_ref()[..SEAL].to_vec()
}

pub(in crate::resp) async fn dump(scope: CommandScope, words: Words) -> Answer {
    let Some(value) = scope.read(&words[1]).await?.value else { return Ok(Reply::Null) };
    let stored = value.read().encode()?;
    Ok(Reply::Bulk([&stored[..], &seal(&stored)].concat().into()))
}

pub(in crate::resp) async fn restore(scope: CommandScope, words: Words) -> Answer {
    let mut replaces = false;
    let mut span = Span::Millis;
    let mut rest = &words[4..];
    while let [word, more @ ..] = rest {
        rest = match more {
            more if is(word, "replace") => {
                replaces = true;
                more
            }
            more if is(word, "absttl") => {
                span = Span::MillisAt;
                more
            }
            // How lately and how often a key was used is not known here.
            [number, more @ ..] if is(word, "idletime") || is(word, "freq") => {
                integer(number)?;
                more
            }
            _ => return Err(Refusal::SYNTAX),
        };
    }

    let expiry = match integer(&words[2])? {
        0 => Expiry::Never,
        1.. => span.expiry(scope.now_ms(), &words[2], "restore")?,
        _ => return Err(Refusal::of("ERR Invalid TTL value, must be >= 0")),
    };

    let stored = words[3].slice(..words[3].len().saturating_sub(SEAL));
    if seal(&stored) != words[3][stored.len()..] {
        return Err(Refusal::of("ERR DUMP payload version or checksum are wrong"));
    }
    let value = Value::decode(&stored)?;

    if replaces {
        scope.set(&words[1], value, expiry).await?;
    } else if !scope.create(&words[1], value, expiry).await? {
        return Err(Refusal::of("BUSYKEY Target key name already exists."));
    }
    Ok(Reply::OK)
}

//! The commands on strings that can often do without a read-modify-write at an owner.

use std::collections::BTreeMap;

use dynamomini_collections::Value;
use dynamomini_commands::args::Args;
use dynamomini_commands::reply::{CommandResult, Reply};
use dynamomini_commands::sketch::Sketch;
use dynamomini_commands::table::MERGE_SKETCH;
use dynamomini_commands::types::strings::{OnlyIf, SetOptions};
use dynamomini_commands::types::{hyperloglog, strings};
use dynamomini_wire::command::Expiry;

use crate::handlers::reject_several_keys;
use crate::scope::{CommandScope, KeyWrite};

/// Runs `SET`. If the outcome does not depend on the current value, the key is written without being read first.
pub(crate) async fn set(scope: CommandScope, args: Args) -> CommandResult {
    let key = &args[1];
    let value = Value::String(args[2].clone());
    let options = SetOptions::parse(&args[3..])?;
    let expiry = match options.has_ttl() {
        true => options.expiry(scope.time_bounds().await?.latest_ms)?,
        false => Expiry::NamespaceDefault,
    };

    match options {
        SetOptions { only_if: None, returns_old: false, keeps_ttl: false, .. } => {
            scope.set(key, value, expiry).await?;
            Ok(Reply::OK)
        }
        SetOptions { only_if: Some(OnlyIf::Absent), returns_old: false, keeps_ttl: false, .. } => {
            Ok(if scope.create(key, value, expiry).await? { Reply::OK } else { Reply::Null })
        }
        _ => scope.update(key, &args).await,
    }
}

/// Runs `GETEX`, which is a plain read if it has no options.
pub(crate) async fn getex(scope: CommandScope, args: Args) -> CommandResult {
    if args.len() == 2 {
        let current = scope.read(&args[1]).await?;
        return strings::get(&args, scope.context(), current);
    }
    strings::getex(&args).map(drop)?;
    scope.update(&args[1], &args).await
}

pub(crate) async fn mset(scope: CommandScope, args: Args) -> CommandResult {
    // If a key is listed twice, its last value wins.
    let mut pairs = BTreeMap::new();
    for [key, value] in strings::pairs(&args, "mset")? {
        pairs.insert(key.clone(), Some(Value::String(value.clone()).encode()?));
    }
    scope.write_all(pairs.into_iter().map(|(key, value)| KeyWrite { key, value }).collect()).await?;
    Ok(Reply::OK)
}

pub(crate) async fn msetnx(scope: CommandScope, args: Args) -> CommandResult {
    if strings::pairs(&args, "msetnx")?.iter().any(|[key, _]| *key != args[1]) {
        return Err(reject_several_keys(&scope, &args[0]));
    }

    // If the key is listed twice, its last value wins.
    let value = Value::String(args[args.len() - 1].clone());
    Ok(Reply::boolean(scope.create(&args[1], value, Expiry::NamespaceDefault).await?))
}

/// Runs `PFMERGE`. An owner adds the union of the sources to the destination, so that a concurrent `PFADD` is not lost.
pub(crate) async fn pfmerge(scope: CommandScope, args: Args) -> CommandResult {
    let destination = &args[1];
    let mut keys = vec![destination.clone()];
    keys.extend(args[2..].iter().filter(|key| *key != destination).cloned());
    if keys.len() == 1 {
        return scope.update(destination, &args[..2]).await;
    }

    let mut states = scope.read_all(&keys).await?;
    // As in Redis, an invalid destination is reported before an invalid source.
    hyperloglog::decode(states.remove(0))?;
    let union = hyperloglog::merge_all(Sketch::default(), states)?.encode();
    scope.update(destination, &[MERGE_SKETCH.name.into(), destination.clone(), union]).await
}

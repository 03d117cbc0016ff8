//! Opening the Redis engine: validates the server and the database's owner, and decides on the epoch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use dynamomini_common::disk_wait::DiskWait;
use dynamomini_common::env::Env;
use dynamomini_model::hash::ClusterHash;
use parking_lot::Mutex;
use rand::RngExt;

use crate::epoch::{SavedPosition, StoragePosition};
use crate::health::HealthMonitor;
use crate::position_file::{PositionFile, PositionFileState};
use crate::redis::failure::Failure;
use crate::redis::link::{Dialer, Link, ReconnectState};
use crate::redis::memory::ServerMemory;
use crate::redis::scripts::{Meta, Scripts};
use crate::redis::sentinel::Sentinel;
use crate::redis::server::ServerInfo;
use crate::redis::{disk, durability, link};
use crate::{OpenError, RedisConfig, StoreIdentity, Warning, epoch, limits};

/// The maximum length of the key prefix.
const PREFIX_MAX: usize = 64;

/// Opens the node's database.
pub(super) async fn open(
    config: &RedisConfig,
    identity: &StoreIdentity,
    env: &Env,
) -> Result<(Link, Vec<Warning>), OpenError> {
    if config.key_prefix.is_empty() || config.key_prefix.len() > PREFIX_MAX {
        return Err(OpenError::Config(format!("the key prefix for Redis must have 1 to {PREFIX_MAX} bytes")));
    }

    let dialer = Dialer::new(config)?;
    let scripts = Scripts::new(&config.key_prefix, identity.buckets);
    let name = dialer.name.clone();
    let (mut connection, server) = dialer.dial().await?;
    let mut warnings = Vec::new();
    if ServerMemory::of(&server).limit.is_none() {
        let finding = format!("{name} has no maxmemory, so nothing keeps it from running out of memory");
        warnings.push(Warning::new(finding, "set maxmemory to about a third of the host's memory"));
    }

    let open_error = |failure: Failure| OpenError::Unreachable {
        what: name.clone(),
        reason: failure.error.to_string(),
        remedy: "check that the server accepts writes, and that the node's user may run @read, @write and @scripting \
             commands on its keys"
            .to_owned(),
    };

    let meta = link::query_meta(&mut connection, &scripts).await.map_err(open_error)?;
    let found = stored_sentinel(&meta, identity, &name)?;
    if found.is_none() && server.database_keys > 0 {
        let finding = format!("{name} contains {} keys that do not belong to this node", server.database_keys);
        warnings.push(Warning::new(finding, "give each node its own database, or preferably its own server"));
    }

    let hash = ClusterHash::new(&identity.cluster);
    let position_file = PositionFile::new(&config.state_file);
    let file = position_file.clone();
    let state = env.blocking(move || file.load(&hash)).await.ok_or(OpenError::Stopping)?;
    let state = state.map_err(|error| OpenError::File { path: config.state_file.clone(), error })?;

    let (sentinel, renewed) = next_sentinel(found.as_ref(), &meta, &state, &server, identity, env);
    warnings.extend(renewed);
    if let Some((_, space)) =
        disk::locate(dialer.is_local, &server, env).await.filter(|(_, space)| space.is_exhausted())
    {
        let reason = space.failure().error.to_string();
        return Err(OpenError::Unreachable { what: name, reason, remedy: "free some space on that disk".to_owned() });
    }
    let commits =
        link::claim(&mut connection, &scripts, &meta, &sentinel, saved_commits(&state)).await.map_err(open_error)?;

    let epoch = AtomicU64::new(sentinel.epoch.0);
    let highest_commits = Arc::new(AtomicU64::new(commits));
    let connection_state =
        ReconnectState { sentinel, highest_commits, server, backoff: limits::REDIS_BACKOFF_MIN, retry_at: None };
    let link = Link {
        dialer,
        scripts,
        monitor: HealthMonitor::default(),
        position_file,
        hash,
        env: env.clone(),
        epoch,
        closed: AtomicBool::new(false),
        had_unclean_shutdown: matches!(&state, PositionFileState::Valid(saved) if !saved.clean),
        session: Mutex::new(None),
        memory: Mutex::default(),
        disk: Mutex::default(),
        local_disk: DiskWait::default(),
        unsaved_since: Arc::default(),
        write_lock: tokio::sync::Mutex::new(()),
        batches: AtomicU64::new(0),
        reads_since_miss: AtomicU64::new(0),
        server_changes: AtomicU64::new(0),
        cache_bytes: config.cache_bytes,
        state: tokio::sync::Mutex::new(connection_state),
    };

    let saved = link.save_position(&*link.state.lock().await, false).await;
    saved.map_err(|error| OpenError::File { path: config.state_file.clone(), error })?;
    // The handshake audits the buckets. Its new epoch must be known before the node decides whether to trust the store.
    link.session().await.map_err(|error| open_error(Failure { error, fault: None, disconnects: true }))?;
    Ok((link, warnings))
}

/// Returns the stored sentinel, if any. Fails if it belongs to another node.
fn stored_sentinel(meta: &Meta, identity: &StoreIdentity, name: &str) -> Result<Option<Sentinel>, OpenError> {
    let Some(text) = &meta.sentinel else { return Ok(None) };
    let found = Sentinel::parse(text);
    if let Some(found) = &found
        && found.identity == Sentinel::identity_of(identity)
    {
        return Ok(Some(found.clone()));
    }

    Err(OpenError::Foreign {
        what: name.to_owned(),
        found: found.map_or_else(|| "another version of DynamoMini".to_owned(), |found| found.describe()),
        expected: identity.to_string(),
    })
}

/// Returns the sentinel for the new session, and a warning if an existing epoch was renewed.
fn next_sentinel(
    found: Option<&Sentinel>,
    meta: &Meta,
    state: &PositionFileState,
    server: &ServerInfo,
    identity: &StoreIdentity,
    env: &Env,
) -> (Sentinel, Option<Warning>) {
    let saved = if let PositionFileState::Valid(saved) = state { Some(saved) } else { None };
    let position = found.map(|found| StoragePosition { epoch: found.epoch, opens: found.opens, commits: meta.commits });

    // After a clean close, the position file has the exact number of writes, so comparing the positions reveals any loss.
    // After a crash, that number is up to ten seconds old. The later writes are then certain to exist only if the server
    // has been the primary ever since, or if it has merely restarted from its own synced files. A standby may have
    // replaced it unless both the old and the new server rule that out.
    let same_history = |saved: &SavedPosition| !saved.run_id.is_empty() && saved.run_id == server.history_id();
    let only_restarted = |saved: &SavedPosition| saved.synced && durability::restarts_without_loss(server);
    let is_complete = saved.is_some_and(|saved| saved.clean || same_history(saved) || only_restarted(saved));
    let (next, decision) = epoch::next_position(env, position, saved, is_complete);
    let warning = decision.warning().filter(|_| found.is_some() || *state != PositionFileState::Missing);

    let sentinel = Sentinel {
        identity: Sentinel::identity_of(identity),
        epoch: next.epoch,
        opens: next.opens,
        instance_id: env.rng("store.owner").random(),
        fencing_token: 1,
    };
    (sentinel, warning)
}

fn saved_commits(state: &PositionFileState) -> u64 {
    if let PositionFileState::Valid(saved) = state { saved.position.commits } else { 0 }
}

//! Commands about the connection itself: who the client is, how it wants to be answered, which database it works in.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::common::limits;
use crate::model::types::Consistency;
use crate::node::Party;
use crate::resp::parse::Words;
use crate::resp::reply::{Answer, Refusal, Reply};
use crate::resp::server::Server;
use crate::resp::standing::{Answers, Standing};
use crate::resp::words::{fits, integer, is};
use crate::resp::{refusals, users};

/// The version of Redis whose answers these are.
pub(super) const REDIS_VERSION: &str = "7.0.15";

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) server: Arc<Server>,
    /// Replaced, not changed, so that commands under way keep theirs.
    pub(super) standing: Arc<Standing>,
    /// Who it was when it came, by its address and certificate.
    pub(super) came_as: Option<Party>,
    /// Whether the connection ends with the next answer.
    pub(super) closes: bool,
}

impl Session {
    fn standing(&mut self) -> &mut Standing {
        Arc::make_mut(&mut self.standing)
    }

    /// Takes a client for the user that it says it is.
    fn authenticate(&mut self, name: &[u8], password: &[u8]) -> Result<(), Refusal> {
        let Some(users) = &self.server.settings.users else {
            return Err(Refusal::of(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            ));
        };

        let identity = std::str::from_utf8(name).ok().and_then(|name| users.identify(name, password)).cloned();
        let identity = identity.ok_or(Refusal::of("WRONGPASS invalid username-password pair or user is disabled."))?;
        let party = Party::new(identity, self.standing.address);
        self.standing().party = Some(party);
        Ok(())
    }
}

pub(super) fn auth(session: &mut Session, words: &Words) -> Answer {
    match &words[1..] {
        [password] => session.authenticate(users::DEFAULT.as_bytes(), password)?,
        [name, password] => session.authenticate(name, password)?,
        _ => return Err(Refusal::SYNTAX),
    }
    Ok(Reply::OK)
}

pub(super) fn hello(session: &mut Session, words: &Words) -> Answer {
    let mut resp3 = session.standing.resp3;
    let mut rest = &words[1..];
    if let [version, options @ ..] = rest {
        let version =
            integer(version).map_err(|_| Refusal::of("ERR Protocol version is not an integer or out of range"))?;
        if !(2..=3).contains(&version) {
            return Err(Refusal::of("NOPROTO unsupported protocol version"));
        }
        resp3 = version == 3;
        rest = options;
    }

    let mut login = None;
    let mut name = None;
    while !rest.is_empty() {
        rest = match rest {
            [word, user, password, rest @ ..] if is(word, "auth") => {
                login = Some((user, password));
                rest
            }
            [word, given, rest @ ..] if is(word, "setname") => {
                name = Some(checked_name(given)?);
                rest
            }
            [word, ..] => {
                let word = String::from_utf8_lossy(word);
                return Err(Refusal::err(format!("Syntax error in HELLO option '{word}'")));
            }
            [] => break,
        };
    }

    if let Some((user, password)) = login {
        session.authenticate(user, password)?;
    }
    if session.standing.party.is_none() {
        return Err(Refusal::of(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
        ));
    }

    let standing = session.standing();
    standing.resp3 = resp3;
    if let Some(name) = name {
        standing.name = name;
    }

    Ok(Reply::Map(vec![
        (Reply::word("server"), Reply::word("redis")),
        (Reply::word("version"), Reply::word(REDIS_VERSION)),
        (Reply::word("proto"), Reply::Integer(if resp3 { 3 } else { 2 })),
        (Reply::word("id"), Reply::Integer(i64::try_from(session.standing.id).unwrap_or(i64::MAX))),
        (Reply::word("mode"), Reply::word("cluster")),
        (Reply::word("role"), Reply::word("master")),
        (Reply::word("modules"), Reply::Array(Vec::new())),
    ]))
}

pub(super) fn ping(_: &mut Session, words: &Words) -> Answer {
    match &words[1..] {
        [] => Ok(Reply::Simple("PONG")),
        [word] => Ok(Reply::Bulk(word.clone())),
        _ => Err(Refusal::of("ERR wrong number of arguments for 'ping' command")),
    }
}

pub(super) fn echo(_: &mut Session, words: &Words) -> Answer {
    Ok(Reply::Bulk(words[1].clone()))
}

pub(super) fn select(session: &mut Session, words: &Words) -> Answer {
    let number = integer(&words[1]).map_err(|_| Refusal::of("ERR value is not an integer or out of range"))?;
    let number = usize::try_from(number).ok().filter(|number| *number < session.server.settings.databases.len());
    session.standing().database = number.ok_or(Refusal::of("ERR DB index is out of range"))?;
    Ok(Reply::OK)
}

pub(super) fn quit(session: &mut Session, _: &Words) -> Answer {
    session.closes = true;
    Ok(Reply::OK)
}

pub(super) fn reset(session: &mut Session, _: &Words) -> Answer {
    let party = session.came_as.clone();
    let standing = session.standing();
    standing.party = party;
    standing.resp3 = false;
    standing.database = 0;
    standing.r = None;
    standing.w = None;
    standing.answers = Answers::All;
    standing.name = Bytes::new();
    Ok(Reply::Simple("RESET"))
}

/// For clients of clusters, which say so before they read: every node answers reads here.
pub(super) fn ok(_: &mut Session, _: &Words) -> Answer {
    Ok(Reply::OK)
}

pub(super) fn time(session: &mut Session, _: &Words) -> Answer {
    let now = session.server.env.wall_ms();
    Ok(Reply::Array(vec![Reply::word(&(now / 1_000).to_string()), Reply::word(&(now % 1_000 * 1_000).to_string())]))
}

/// How many replicas answer the reads and hold the writes of this connection: `CONSISTENCY [READ level] [WRITE level]`,
/// where `default` is what the namespace says.
pub(super) fn consistency(session: &mut Session, words: &Words) -> Answer {
    let mut rest = &words[1..];
    while let [which, level, more @ ..] = rest {
        let text = String::from_utf8_lossy(level).to_ascii_lowercase();
        let level = match &*text {
            "default" => None,
            text => Some(text.parse::<Consistency>().map_err(Refusal::err)?),
        };
        match () {
            () if is(which, "read") => session.standing().r = level,
            () if is(which, "write") => session.standing().w = level,
            () => return Err(Refusal::SYNTAX),
        }
        rest = more;
    }

    if !rest.is_empty() {
        return Err(Refusal::SYNTAX);
    }

    let show = |level: Option<Consistency>| Reply::word(&level.map_or("default".to_owned(), |level| level.to_string()));
    let standing = &session.standing;
    Ok(Reply::Map(vec![(Reply::word("read"), show(standing.r)), (Reply::word("write"), show(standing.w))]))
}

fn checked_name(name: &Bytes) -> Result<Bytes, Refusal> {
    let fits = name.iter().all(|byte| (b'!'..=b'~').contains(byte));
    let refusal = Refusal::of("ERR Client names cannot contain spaces, newlines or special characters.");
    if fits { Ok(name.clone()) } else { Err(refusal) }
}

pub(super) fn client(session: &mut Session, words: &Words) -> Answer {
    let rest = &words[2..];
    let word = |word: &str| is(&words[1], word);
    match rest {
        [] if word("id") => Ok(Reply::Integer(i64::try_from(session.standing.id).unwrap_or(i64::MAX))),
        [] if word("getname") => {
            let name = &session.standing.name;
            Ok(if name.is_empty() { Reply::Null } else { Reply::Bulk(name.clone()) })
        }
        [name] if word("setname") => {
            session.standing().name = checked_name(name)?;
            Ok(Reply::OK)
        }
        [what, text] if word("setinfo") => {
            let at = match () {
                () if is(what, "lib-name") => 0,
                () if is(what, "lib-ver") => 1,
                () => return Err(Refusal::err(format!("Unrecognized option '{}'", String::from_utf8_lossy(what)))),
            };
            session.standing().library[at] = checked_name(text)?;
            Ok(Reply::OK)
        }
        [] if word("info") => Ok(Reply::Text(about(session))),
        // Others are nobody's business, and what they do shows in metrics.
        _ if word("list") => Ok(Reply::Text(about(session))),
        [_] if word("no-evict") || word("no-touch") => Ok(Reply::OK),
        [how] if word("reply") => {
            session.standing().answers = match () {
                () if is(how, "on") => Answers::All,
                () if is(how, "off") => Answers::None,
                () if is(how, "skip") && session.standing.answers == Answers::None => Answers::None,
                // Its own answer and that of the next.
                () if is(how, "skip") => Answers::AllBut(2),
                () => return Err(Refusal::SYNTAX),
            };
            Ok(Reply::OK)
        }
        _ => Err(Refusal::err(format!(
            "CLIENT {} is not known here: there are ID, GETNAME, SETNAME, SETINFO, INFO, LIST, REPLY, NO-EVICT and NO-TOUCH",
            String::from_utf8_lossy(&words[1]).to_uppercase()
        ))),
    }
}

fn about(session: &Session) -> String {
    let Standing { id, address, name, since, database, resp3, library, party, .. } = &*session.standing;
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let user = party.as_ref().map_or("(none)", |party| party.identity.name());
    format!(
        "id={id} addr={address} name={} age={} db={database} user={user} resp={} lib-name={} lib-ver={}\n",
        text(name),
        since.elapsed().as_secs(),
        if *resp3 { 3 } else { 2 },
        text(&library[0]),
        text(&library[1])
    )
}

/// There are none, so nothing is left to do where they are to be forgotten, as clients ask before they begin.
pub(super) fn scripts(_: &mut Session, words: &Words) -> Answer {
    match &words[1..] {
        [what, ..] if is(what, "flush") => Ok(Reply::OK),
        [what] if is(what, "list") => Ok(Reply::Array(Vec::new())),
        [what, names @ ..] if is(what, "exists") => Ok(Reply::Array(names.iter().map(|_| Reply::yes(false)).collect())),
        _ => {
            let name = String::from_utf8_lossy(&words[0]).to_uppercase();
            let why = refusals::find(b"eval");
            Err(Refusal::err(format!("{name} cannot be had here: {}", why.unwrap_or_default())))
        }
    }
}

/// By these Redis chooses how it keeps values in memory. Clients may set them, which changes nothing here.
const FORMS: [(&str, &str); 14] = [
    ("hash-max-listpack-entries", "512"),
    ("hash-max-listpack-value", "64"),
    ("hash-max-ziplist-entries", "512"),
    ("hash-max-ziplist-value", "64"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("list-max-ziplist-size", "-2"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
    ("zset-max-ziplist-entries", "128"),
    ("zset-max-ziplist-value", "64"),
];

pub(super) fn config(session: &mut Session, words: &Words) -> Answer {
    let settings = settings(session);
    match &words[1..] {
        [what, patterns @ ..] if is(what, "get") && !patterns.is_empty() => {
            let wanted =
                |name: &str| patterns.iter().any(|pattern| fits(&pattern.to_ascii_lowercase(), name.as_bytes()));
            let found = settings.iter().filter(|(name, _)| wanted(name));
            Ok(Reply::Map(found.map(|(name, value)| (Reply::word(name), Reply::word(value))).collect()))
        }
        [what, pairs @ ..] if is(what, "set") && !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
            let is_so = |name: &Bytes, value: &Bytes| {
                let known = settings.iter().find(|(known, _)| is(name, known));
                known.is_some_and(|(_, now)| is(value, now)) || FORMS.iter().any(|(form, _)| is(name, form))
            };
            if pairs.chunks(2).all(|pair| is_so(&pair[0], &pair[1])) {
                return Ok(Reply::OK);
            }
            Err(Refusal::of(
                "ERR a node is configured by its file, flags and environment: CONFIG SET changes nothing here",
            ))
        }
        _ => Err(Refusal::of("ERR only CONFIG GET and SET are known here")),
    }
}

fn settings(session: &Session) -> Vec<(&'static str, String)> {
    let databases = session.server.settings.databases.len().to_string();
    let mut settings = vec![
        ("appendonly", "yes".to_owned()),
        ("databases", databases),
        ("maxclients", limits::REDIS_CONNECTIONS_MAX.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("port", session.server.port.to_string()),
        ("proto-max-bulk-len", limits::VALUE_MAX.to_string()),
        ("save", String::new()),
        ("timeout", "0".to_owned()),
    ];
    settings.extend(FORMS.map(|(name, value)| (name, value.to_owned())));
    settings
}

pub(super) fn info(session: &mut Session, words: &Words) -> Answer {
    let server = &session.server;
    let view = server.local.view();
    let uptime = server.started.elapsed().as_secs();

    let sections = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\r\ndynamomini_version:{}\r\nredis_mode:cluster\r\ntcp_port:{}\r\nuptime_in_seconds:{uptime}\r\n",
                env!("CARGO_PKG_VERSION"),
                server.port
            ),
        ),
        ("Clients", format!("connected_clients:{}\r\n", server.connections.get())),
        ("Persistence", "loading:0\r\n".to_owned()),
        (
            "Stats",
            format!(
                "total_connections_received:{}\r\ntotal_commands_processed:{}\r\n",
                server.accepted.load(Ordering::Relaxed),
                server.commands.load(Ordering::Relaxed)
            ),
        ),
        ("Replication", "role:master\r\nconnected_slaves:0\r\n".to_owned()),
        (
            "Cluster",
            format!(
                "cluster_enabled:1\r\ndynamomini_node:{}\r\ndynamomini_cluster:{}\r\n",
                view.info().node,
                view.info().cluster
            ),
        ),
    ];

    let is_wanted = |name: &str| {
        let every = ["all", "default", "everything"];
        words.len() == 1 || words[1..].iter().any(|word| is(word, name) || every.iter().any(|every| is(word, every)))
    };
    let shown = sections.iter().filter(|(name, _)| is_wanted(name));
    let text: Vec<String> = shown.map(|(name, text)| format!("# {name}\r\n{text}")).collect();
    Ok(Reply::Text(text.join("\r\n")))
}
